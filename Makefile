# Development commands. Only the Rust toolchain is required; .ci/prepare installs the other dependencies.

.PHONY: check demo release deb rpm tarball test test-long test-compat test-versions test-upgrade test-drivers lint bench bench-all bench-idle bench-calm bench-proxy bench-switchover bench-upgrade bench-restore bench-sites chaos chaos-restore chaos-sim soak harness prepare

# MATRIARCH_BIN=/absolute/path runs the long tests and the benchmarks on that binary, such as a packaged one. Otherwise they build the
# daemon with the profile that is the argument of these two functions.
build_daemon = $(if $(MATRIARCH_BIN),$(MATRIARCH_BIN) --version,cargo build --profile $(1) --locked --bin matriarch)
daemon = MATRIARCH_BIN=$(or $(MATRIARCH_BIN),$(CURDIR)/target/$(1)/matriarch)

# Run a three-node cluster on this machine, with a live status table and the PIDs to kill. Ctrl-C stops everything.
demo: prepare
	@[ -x target/demo/matriarch ] || echo "The first build takes four to eight minutes on two cores. Startup then takes ten seconds."
	cargo build --profile demo --locked --bin matriarch
	@exec target/demo/matriarch demo

# Quick pre-commit check: formatting, lints, unit tests and a short simulation.
check: prepare
	cargo fmt --all -- --check
	cargo clippy --workspace --all-targets --locked -- -D warnings
	cargo test --workspace --locked --lib --test architecture
	cargo run --locked -p matriarch-simulator -- --runs 30

LONG_TESTS = $(shell cat .ci/long-tests)

# Run all tests but the long ones. The integration tests use target/integration/matriarch, so it is built first. Major upgrade tests need a
# newer PostgreSQL.
test: prepare
	@.ci/prepare drivers || true
	@.ci/versions 18 >/dev/null || true
	@.ci/seaweedfs || true
	@.ci/pgbouncer >/dev/null || true
	cargo build --workspace --all-targets --locked
	cargo build --profile integration --locked -p matriarch -p matriarch-simulator
	target/integration/simulator --check
	@.ci/test -- $(addprefix --skip ,$(LONG_TESTS))
	@echo "Left to make test-long:"; printf '  %s\n' $(LONG_TESTS)

# Run further tests of restores, upgrades and sites, which take over a minute each.
test-long: prepare
	@.ci/versions 13 18 >/dev/null || true
	@.ci/seaweedfs || true
	$(call build_daemon,integration)
	@.ci/test --test cluster --test sites -- $(LONG_TESTS)

# Run the cluster tests on every PostgreSQL major version that is installed or can be downloaded. ONLY=slots:: selects a subset.
# VERSIONS="13 18" selects the versions; each takes 15 to 30 minutes.
test-versions: prepare
	$(call build_daemon,integration)
	@set -e; for bin in $$(.ci/versions $(VERSIONS)); do \
	  echo "=== $$($$bin/postgres --version)"; \
	  pgbackrest=$$(.ci/pgbackrest $$(basename $${bin%/bin})); \
	  [ "$$pgbackrest" = "$$(command -v pgbackrest)" ] || PATH=$${pgbackrest%/*}:$$PATH; \
	  PGBACKREST=$$pgbackrest PG_BIN=$$bin PATH=$$bin:$$PATH .ci/test --test cluster -- $(ONLY); \
	done

# Build the commit FROM, update a loaded cluster from it to the working tree node by node, and downgrade it again. While the versions are
# mixed, each fails over to the other and sends it a Raft snapshot.
test-compat: prepare
	@.ci/prepare chaos || true
	@set -e; previous=$$(.ci/compat "$(FROM)"); set -x; \
	$(call build_daemon,integration); \
	PREVIOUS_BIN=$$previous $(call daemon,integration) \
	  cargo test --workspace --test cluster --locked -- --ignored --nocapture update::

# Run the long upgrade tests: awkward schemas in ten databases, a hundred databases, and an upgrade in place on several volumes.
# With DUMP=file, a file of pg_dumpall, compare its dumps across a cutover and a rollback instead. TO=19 sets the target version.
test-upgrade: prepare
	@.ci/versions 17 18 $(TO)
	$(call build_daemon,integration)
	$(call daemon,integration) TO=$(TO) $(if $(DUMP),DUMP=$(abspath $(DUMP))) \
	  cargo test --workspace --test cluster --locked -- --ignored --nocapture $(if $(DUMP),a_dump_is,upgrade_ --skip a_dump_is)

# Test the sessions of each client driver across a switchover and a server crash. Then compare random statement streams run directly and
# through a proxy that moves the session (10 minutes). STREAMS=500 runs fewer streams.
STREAMS ?= 10000
test-drivers: prepare
	@.ci/prepare all-drivers || true
	cargo build --workspace --locked
	cargo build --manifest-path chaos-tests/drivers/rust/Cargo.toml --locked
	cargo test --workspace --test drivers --locked -- --nocapture
	STREAMS=$(STREAMS) cargo test --workspace --test differential --locked -- --nocapture

# Build all three packages of the checked-out commit, and their checksums, in target/release-VERSION.
release:
	@.ci/release

# Build a package in target/package for Linux with glibc 2.28 or later, including the systemd unit, manual page, shell completions and
# examples.
deb rpm tarball:
	@.ci/package $@

# Check formatting, lints, the architecture rules in chaos-tests/tests/architecture.rs, licenses and security advisories.
lint:
	cargo fmt --all -- --check
	cargo clippy --workspace --all-targets --locked -- -D warnings
	cargo test --workspace --test architecture --locked
	@if ! cargo deny --version >/dev/null 2>&1; then \
	  echo "cargo-deny is not installed: skipping the license and advisory checks. Hint: cargo install cargo-deny"; \
	elif cargo deny fetch db; then cargo deny --locked check; \
	else echo "Could not fetch the advisory database; skipping advisories."; cargo deny --locked check bans licenses sources; fi

# Measure the write pauses of switchovers and failovers, idle and under load with 2 GB of data (16 GB of memory and of disk). SCALE=0
# omits the load; TRIALS=20 runs more trials; MODE=off uses asynchronous replication.
# PEERS=1 instead compares with Patroni, etcd and HAProxy, and downloads their packages.
TRIALS ?= 5
MODE ?= quorum
SCALE ?= 137
bench: harness
	$(if $(PEERS),@.ci/prepare chaos)
	$(HARNESS)/bench --trials $(TRIALS) --mode $(MODE) $(if $(PEERS),--peers,--scale $(SCALE))

# Run all measurements of docs/benchmarks.md, and write the results to target/bench (100 minutes). Requires root.
# ONLY="pauses idle" selects benchmarks.
bench-all: harness
	@.ci/prepare chaos
	@.ci/versions 18
	@.ci/seaweedfs || true
	@.ci/benchmarks $(ONLY)

# Measure planned switchovers while pgbench runs through the proxies.
bench-switchover: harness
	$(HARNESS)/bench --switchover --trials $(TRIALS) --mode $(MODE)

# Run a healthy cluster on one saturated CPU: 70 and 300 busy queries, then the same numbers of processes plus a disk writer, for five
# minutes each. Finally, the primary's node is killed as well. LOAD=30 shortens each phase to 30 seconds.
LOAD ?= 300
bench-calm: harness
	$(HARNESS)/bench --calm --mode $(MODE) --load-seconds $(LOAD)

# Measure a major upgrade and its rollback under load, an in-place upgrade, and a cluster with 20 databases and 10,000 tables.
# TO=18 sets the target version.
TO ?= 18
bench-upgrade: harness
	@.ci/versions $(TO)
	$(HARNESS)/bench --upgrade $(TO) --trials $(TRIALS) --mode $(MODE)
	$(HARNESS)/bench --upgrade $(TO) --trials 2 --mode $(MODE) --databases 20 --tables 10000 --scale 10 --quick

# Measure restores of a 2 GB database beside plain pgBackRest, their cutovers, and failovers while the repository hangs (15 GB of disk).
RESTORES ?= 3
bench-restore: harness
	@.ci/seaweedfs || true
	$(HARNESS)/bench --restore --scale 137 --trials $(RESTORES)

# Measure commit latency and failover time for several layouts of sites. Requires root.
bench-sites: prepare
	@.ci/prepare chaos
	$(call build_daemon,integration)
	$(call daemon,integration) cargo test --workspace --test sites --locked -- --ignored --nocapture

# Measure the resource usage of an idle cluster: memory, CPU time and log entries.
bench-idle: harness
	$(HARNESS)/bench --idle

# Compare the overhead of the built-in proxy, HAProxy and PgBouncer (25 minutes; less with QUICK=1).
# DUEL=30 compares only the built-in proxy and HAProxy, in 30 paired runs (10 minutes).
# VISITS=1000000 runs more short-lived sessions. TLS=1 encrypts client and server connections.
VISITS ?= 100000
bench-proxy: harness
	@.ci/prepare chaos
	PGBOUNCER=$$(.ci/pgbouncer) $(HARNESS)/bench --proxy --visits $(VISITS) $(if $(QUICK),--quick) $(if $(TLS),--tls) $(if $(DUEL),--duel $(DUEL)) $(if $(ONLY),--only "$(ONLY)")

# Run seeded cluster simulations. SEEDS=100 runs fewer seeds.
SEEDS ?= 10000
chaos-sim:
	cargo build --release -p matriarch-simulator
	target/release/simulator --runs $(SEEDS)
	target/release/simulator --runs $(SEEDS) --scenario upgradestep
	target/release/simulator --runs $(SEEDS) --scenario upgrademix
	target/release/simulator --runs $(SEEDS) --scenario proceduremix

# Restore to 20 random moments of a run with failovers and a restore, and kill every node in every phase of a restore (15 minutes).
# RESTORE_MODE=--in-place restores in place.
chaos-restore: prepare
	cargo build --workspace --locked
	cargo test --workspace --test cluster --locked -- --ignored --nocapture --test-threads 1 restore_cluster::

# Run random faults and operator commands against a production-like cluster in its own network, then audit every copy of the data.
# Requires root. SEED=7 repeats a schedule; MODE=async|on|quorum sets the replication mode.
# ROUND_TRIP=30 uses two data sites and a witness that are so many milliseconds apart.
# SITE_SWITCHES=22 instead switches so many times between two clusters, each time with a fault.
# ONLY=kill-primary,cut-primary or EXCEPT=... selects faults (see target/harness/chaos --list).
# PGBOUNCER=path names the nodes' PgBouncer, version 1.21 or later; by default one is downloaded from Debian.
# PG=18 selects the PostgreSQL version. SITES=2 adds a standby cluster. PROFILE=bare runs only the three nodes.
# UPGRADE=18 upgrades to that version during the run and takes a new backup; with PROFILE=bare, it upgrades and rolls back repeatedly.
MINUTES ?= 2
chaos: harness
	$(if $(UPGRADE),@.ci/versions $(UPGRADE))
	@.ci/prepare chaos
	$(if $(PGBOUNCER)$(filter bare,$(PROFILE)),,@.ci/pgbouncer >/dev/null)
	@set -e; $(if $(PG),PG_BIN=$$(.ci/versions $(PG)); test -n "$$PG_BIN"; PGBACKREST=$${PGBACKREST:-$$(.ci/pgbackrest $(PG))}; \
	  export PG_BIN PGBACKREST PATH="$$PG_BIN:$$PATH";) \
	$(if $(UPGRADE),$(if $(filter bare,$(PROFILE)),,PGBACKREST=$$(.ci/pgbackrest $(UPGRADE)); export PGBACKREST;)) \
	$(HARNESS)/chaos --minutes $(MINUTES) --mode $(MODE) $(if $(SEED),--seed $(SEED)) $(if $(ONLY),--only $(ONLY)) \
	  $(if $(EXCEPT),--except $(EXCEPT)) $(if $(SITES),--sites $(SITES)) $(if $(PROFILE),--profile $(PROFILE)) \
	  $(if $(UPGRADE),--upgrade $(UPGRADE)) $(if $(ROUND_TRIP),--round-trip $(ROUND_TRIP)) $(if $(SITE_SWITCHES),--site-switches $(SITE_SWITCHES))

# Run the production profile with backups for 90 minutes, with faults, every procedure and the audit. Requires root. The last
# 10 minutes are site switches, which need a second cluster. The report and a chart are written to target/soak. SOAK_MINUTES=15 is shorter.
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
HARNESS = $(call daemon,release) target/harness
harness: prepare
	$(call build_daemon,release)
	cargo build --profile harness --locked -p matriarch-chaos --bins

prepare:
	@.ci/prepare
