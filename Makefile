# Development commands. Only the Rust toolchain is required; .ci/prepare installs the other dependencies.

.PHONY: help demo test test-damage test-full test-long test-versions test-compat test-drivers test-watchdog test-ansible check lint release deb rpm tarball
.PHONY: bench bench-all bench-sites chaos chaos-sim soak harness prepare

# MATRIARCH_BIN=/absolute/path runs the long tests and the benchmarks on that binary, such as a packaged one. Otherwise they build the
# daemon with the profile that is the argument of these two functions.
build_daemon = $(if $(MATRIARCH_BIN),$(MATRIARCH_BIN) --version,cargo build --profile $(1) --workspace --locked --bin matriarch)
daemon = MATRIARCH_BIN=$(or $(MATRIARCH_BIN),$(CURDIR)/target/$(1)/matriarch)

## List the targets.
help:
	@awk '/^## / { text = text "    " substr($$0, 4) "\n" } /^[a-z][^=]*:/ && text { sub(/:.*/, ""); sub(/%/, "NAME"); printf "make %s\n%s", $$0, text; text = "" }' Makefile

## Run a three-node cluster on this machine, with a live status table and the PIDs to kill. Ctrl-C stops everything.
demo: prepare
	@[ -x target/debug/matriarch ] || echo "The first build takes four to eight minutes on two cores. Startup then takes ten seconds."
	cargo build --workspace --locked --bin matriarch
	@exec target/debug/matriarch demo

## Run the unit tests, a short simulation, and each guarantee and procedure once on real PostgreSQL.
## ONLY="PART ..." selects tests by parts of their names.
test: prepare
	@.ci/versions 18 >/dev/null || true
	@.ci/test short $(ONLY)
	@echo 'The remaining tests take about 55 minutes on two cores: make test-full'

## Run the remaining tests, with an optimized daemon. ONLY=cluster/quorum:: selects some.
test-full: prepare
	@.ci/prepare drivers || true
	@.ci/versions 13 18 >/dev/null || true
	@.ci/seaweedfs || true
	@.ci/pgbouncer >/dev/null || true
	$(if $(MATRIARCH_BIN),,cargo build --profile integration --workspace --locked --bin matriarch --bin simulator)
	@$(if $(ONLY)$(MATRIARCH_BIN),true,.ci/idle target/integration/simulator --check) & simulator=$$!; \
	trap 'kill $$simulator 2>/dev/null' EXIT; trap exit INT TERM; \
	$(call daemon,integration) .ci/test full $(ONLY) && wait $$simulator

## Before a commit: make lint, and the unit tests.
check: lint
	@.ci/test short matriarch

## Run the cluster tests on every PostgreSQL major version that is installed or can be downloaded. ONLY=slots:: selects a subset.
## VERSIONS="13 18" selects the versions; each takes 15 to 30 minutes.
test-versions: prepare
	$(call build_daemon,integration)
	@set -e; for bin in $$(.ci/versions $(VERSIONS)); do \
	  echo "=== $$($$bin/postgres --version)"; \
	  pgbackrest=$$(.ci/pgbackrest $$(basename $${bin%/bin})); \
	  [ "$$pgbackrest" = "$$(command -v pgbackrest)" ] || PATH=$${pgbackrest%/*}:$$PATH; \
	  PGBACKREST=$$pgbackrest PG_BIN=$$bin PATH=$$bin:$$PATH $(call daemon,integration) .ci/test full cluster/$(ONLY); \
	done

## Build the commit FROM, update a loaded cluster from it to the working tree node by node, and downgrade it again. While the versions are
## mixed, each fails over to the other and sends it a Raft snapshot.
test-compat: prepare
	@.ci/prepare chaos || true
	@set -e; previous=$$(.ci/compat "$(FROM)"); set -x; \
	$(call build_daemon,integration); \
	PREVIOUS_BIN=$$previous $(call daemon,integration) \
	  cargo test --workspace --test cluster --locked -- --ignored --nocapture update::

## Run the tests of upgrades, restores and unusual installations that take minutes each (55 minutes in total).
## ONLY=upgrade or ONLY=restore_ selects one kind.
## RESTORE_MODE=--in-place restores in place, and TO=19 sets the target version.
## DUMP=file instead loads that output of pg_dumpall, and compares dumps across a cutover and a rollback.
test-long: prepare
	@.ci/versions 17 18 $(TO)
	$(call build_daemon,integration)
	$(call daemon,integration) TO=$(TO) $(if $(DUMP),DUMP=$(abspath $(DUMP))) cargo test --workspace --test cluster --locked -- \
	  --ignored --nocapture --test-threads 1 $(if $(DUMP),a_dump_is,$(or $(ONLY),upgrade restore_) --skip a_dump_is)
	$(if $(ONLY)$(DUMP),,.ci/prepare chaos && $(call daemon,integration) cargo test --workspace --test system --locked -- \
	  --ignored --test-threads 1 documentation::)

## Damage running clusters at random, and compare the verdict of the rehearsals with what reboots and a failover then show (100 minutes).
## SEED_RANGE="7 20" selects the first and the last seed. Requires root.
test-damage: prepare
	$(call build_daemon,integration)
	$(call daemon,integration) .ci/damage $(or $(SEED_RANGE),1 300)

## Test the sessions of each client driver across a switchover and a server crash. Then compare random statement streams run directly and
## through a proxy that moves the session (10 minutes). STREAMS=500 runs fewer streams.
STREAMS ?= 10000
test-drivers: prepare
	@.ci/prepare all-drivers || true
	cargo build --workspace --locked
	cargo build --manifest-path chaos-tests/drivers/rust/Cargo.toml --locked
	cargo test --workspace --test system --locked -- drivers:: --nocapture
	STREAMS=$(STREAMS) cargo test --workspace --test system --locked -- differential:: --nocapture

## Test the kernel's watchdog drivers softdog and i6300esb under QEMU: a node is reset if its daemon and guard are frozen, but not after a
## clean stop. Requires Debian on x86-64 and the package qemu-system-x86. ONLY=softdog selects one driver.
test-watchdog: prepare
	$(call build_daemon,integration)
	$(call daemon,integration) chaos-tests/watchdog/run $(ONLY)

## Test the role in configs/ansible on three containers with systemd: installation, updates under load, refusals and a reboot. Requires root,
## Debian, and the packages ansible-core, systemd-container and debootstrap. ONLY=cluster, witness or maintenance selects one scenario.
## The last one fails if writes pause for longer than MAX_PAUSE_MS (default 1000); raise that on a slow machine.
test-ansible: prepare
	$(call build_daemon,integration)
	$(call daemon,integration) chaos-tests/ansible/run $(ONLY)

## Build all three packages of the checked-out commit, and their checksums, in target/release-VERSION.
release:
	@.ci/release

## Build a package in target/package for Linux with glibc 2.28 or later, including the systemd unit, manual page, shell completions and
## examples.
deb rpm tarball:
	@.ci/package $@

## Check formatting, lints, the architecture rules in chaos-tests/tests/architecture.rs, licenses and security advisories.
lint:
	cargo fmt --all -- --check
	cargo clippy --workspace --all-targets --all-features --locked -- -D warnings
	cargo test --workspace --test architecture --locked
	.ci/lint-scripts
	@if ! cargo deny --version >/dev/null 2>&1; then \
	  echo "cargo-deny is not installed: skipping the license and advisory checks. Hint: cargo install cargo-deny"; \
	elif cargo deny fetch db; then cargo deny --locked check; \
	else echo "Could not fetch the advisory database; skipping advisories."; cargo deny --locked check bans licenses sources; fi

## Measure the write pauses of switchovers and failovers, idle and under load with 2 GB of data (16 GB of memory and of disk). SCALE=0
## omits the load; TRIALS=20 runs more trials; MODE=off uses asynchronous replication.
## PEERS=1 instead compares with Patroni, etcd and HAProxy, and downloads their packages. As root, it then measures the slowest client.
TRIALS ?= 5
MODE ?= quorum
SCALE ?= 137
bench: harness
	$(if $(PEERS),@.ci/prepare chaos)
	$(HARNESS)/bench --trials $(TRIALS) --mode $(MODE) $(if $(PEERS),--peers,--scale $(SCALE))
	@if [ "$$(id -u)" -eq 0 ]; then $(MAKE) bench-slowest; else echo 'Measuring the slowest client requires root.'; fi

## Run all measurements of docs/benchmarks.md, and write the results to target/bench (100 minutes). Requires root.
## ONLY="pauses idle" selects benchmarks.
bench-all: DAEMON_PROFILE = dist
bench-all: harness
	@.ci/prepare chaos
	@.ci/versions 18
	@.ci/seaweedfs || true
	@.ci/benchmarks $(ONLY)

## Run one of these measurements:
##   backlog     a bulk load that outruns the standbys for LOAD=300 seconds, with and without flow control (up to 60 GB of disk)
##   calm        a healthy cluster on one saturated CPU, with four loads of LOAD=300 seconds, and a failover at the end
##   clone       a delta restore of a standby beside pg_basebackup; SCALE=683 uses 10 GB of data (60 GB of disk)
##   growth      switchovers and crashes with a replay backlog, a bulk load, 20,000 tables, 10 GB and more, beside a script (60 GB of disk)
##   idle        the memory, CPU time and log entries of an idle cluster
##   partial     a hung disk, a lost link and other partial failures, beside Patroni (7 minutes per trial). Requires root.
##   proxy       the overhead of the built-in proxy, HAProxy and PgBouncer (25 minutes; less with QUICK=1). DUEL=30 makes paired runs
##               against HAProxy only, VISITS=1000000 runs more short sessions, and TLS=1 encrypts all connections.
##   restore     restores of 2 GB beside plain pgBackRest, their cutovers, and failovers while the repository hangs (15 GB of disk)
##   slowest     the slowest client of three drivers at the virtual IP; with PEERS=1 beside Patroni and keepalived. Requires root.
##   switchover  switchovers while pgbench runs through the proxies
##   upgrade     an upgrade to TO=18 and its rollback under load, and one in place; MANY=1 uses 20 databases with 10,000 tables
LOAD ?= 300
TO ?= 18
RESTORES ?= 3
VISITS ?= 100000
options_backlog = --load-seconds $(LOAD) $(if $(ONLY),--only "$(ONLY)")
options_calm = --mode $(MODE) --load-seconds $(LOAD)
options_clone = --scale $(SCALE) --trials $(RESTORES)
options_growth = --trials $(TRIALS) $(if $(ONLY),--only "$(ONLY)")
options_partial = --trials $(TRIALS)
options_proxy = --visits $(VISITS) $(if $(QUICK),--quick) $(if $(TLS),--tls) $(if $(DUEL),--duel $(DUEL)) $(if $(ONLY),--only "$(ONLY)")
options_restore = --scale 137 --trials $(RESTORES)
options_slowest = --trials $(TRIALS) $(if $(PEERS),--peers) $(if $(ONLY),--only "$(ONLY)")
options_switchover = --trials $(TRIALS) --mode $(MODE)
options_upgrade = $(TO) $(options_switchover) $(if $(MANY),--databases 20 --tables 10000 --scale 10 --quick)
setup_proxy = .ci/prepare chaos; PGBOUNCER=$$(.ci/pgbouncer); export PGBOUNCER;
setup_growth = .ci/prepare drivers;
setup_partial = $(setup_proxy)
setup_restore = .ci/seaweedfs || true;
setup_slowest = .ci/prepare chaos; .ci/prepare all-drivers;
setup_upgrade = .ci/versions $(TO);
bench-%: harness
	set -e; $(setup_$*) $(HARNESS)/bench --$* $(options_$*)

## Measure commit latency and failover time for several layouts of sites. Requires root.
bench-sites: prepare
	@.ci/prepare chaos
	$(call build_daemon,integration)
	$(call daemon,integration) cargo test --workspace --test system --locked -- sites:: --ignored --nocapture

## Run seeded cluster simulations. SEEDS=100 runs fewer seeds.
SEEDS ?= 10000
chaos-sim:
	cargo build --release -p matriarch-simulator
	target/release/simulator --runs $(SEEDS)
	target/release/simulator --runs $(SEEDS) --scenario impaired
	target/release/simulator --runs $(SEEDS) --scenario impairedmix
	target/release/simulator --runs $(SEEDS) --scenario upgradestep
	target/release/simulator --runs $(SEEDS) --scenario upgrademix
	target/release/simulator --runs $(SEEDS) --scenario proceduremix

## Run random faults and operator commands against a production-like cluster in its own network, then audit every copy of the data.
## Requires root. SEED=7 repeats a schedule; MODE=async|on|quorum sets the replication mode.
## ROUND_TRIP=30 uses two data sites and a witness that are that many milliseconds apart.
## SITE_SWITCHES=22 instead switches that many times between two clusters, each time with a fault.
## ONLY=kill-primary,cut-primary or EXCEPT=... selects faults (see target/harness/chaos --list).
## PGBOUNCER=path names the nodes' PgBouncer, version 1.22 or later; by default one is downloaded from Debian.
## PG=18 selects the PostgreSQL version. SITES=2 adds a standby cluster. PROFILE=bare runs only the three nodes.
## VIP=primary gives the virtual IP to the primary, instead of a proxy.
## UPGRADE=18 upgrades to that version during the run and takes a new backup; with PROFILE=bare, it upgrades and rolls back repeatedly.
MINUTES ?= 2
chaos: harness
	$(if $(UPGRADE),@.ci/versions $(UPGRADE))
	@.ci/prepare chaos
	$(if $(PGBOUNCER)$(filter bare,$(PROFILE)),,@.ci/pgbouncer >/dev/null)
	@set -e; $(if $(PG),PG_BIN=$$(.ci/versions $(PG)); test -n "$$PG_BIN"; PGBACKREST=$${PGBACKREST:-$$(.ci/pgbackrest $(PG))}; \
	  export PG_BIN PGBACKREST PATH="$$PG_BIN:$$PATH";) \
	$(if $(UPGRADE),$(if $(filter bare,$(PROFILE)),,PGBACKREST=$$(.ci/pgbackrest $(UPGRADE)); export PGBACKREST;)) \
	$(HARNESS)/chaos --minutes $(MINUTES) --mode $(MODE) $(if $(SEED),--seed $(SEED)) $(if $(ONLY),--only $(ONLY)) \
	  $(if $(filter primary,$(VIP)),--vip-at-primary) \
	  $(if $(EXCEPT),--except $(EXCEPT)) $(if $(SITES),--sites $(SITES)) $(if $(PROFILE),--profile $(PROFILE)) \
	  $(if $(UPGRADE),--upgrade $(UPGRADE)) $(if $(ROUND_TRIP),--round-trip $(ROUND_TRIP)) $(if $(SITE_SWITCHES),--site-switches $(SITE_SWITCHES))

## Run the production profile with backups for 90 minutes, with faults, every procedure and the audit. Requires root. The last
## 10 minutes are site switches, which need a second cluster. The report and a chart are written to target/soak. SOAK_MINUTES=15 is shorter.
SOAK_MINUTES ?= 80
soak: harness
	@.ci/prepare chaos
	$(if $(PGBOUNCER),,@.ci/pgbouncer >/dev/null)
	@.ci/versions $(TO)
	@set -e; mkdir -p target/soak; PGBACKREST=$$(.ci/pgbackrest $(TO)); export PGBACKREST; \
	options="--mode $(MODE) --backups $(if $(SEED),--seed $(SEED))"; set -x; \
	$(HARNESS)/chaos $$options --soak --minutes $(SOAK_MINUTES) --upgrade $(TO) --report target/soak/soak.html; \
	$(HARNESS)/chaos $$options --site-switches 22 --report target/soak/sites.html

# Build the programs `bench` and `chaos`, and the release binary that they run.
DAEMON_PROFILE = release
HARNESS = $(call daemon,$(DAEMON_PROFILE)) target/harness
harness: prepare
	$(call build_daemon,$(DAEMON_PROFILE))
	cargo build --profile harness --locked -p matriarch-chaos --features tools --bin bench --bin chaos

prepare:
	@.ci/prepare
