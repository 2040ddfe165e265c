# The commands of this repository. The Rust toolchain is the only thing a person brings; .ci/prepare installs the rest.

.PHONY: check demo deb rpm tarball test test-versions test-drivers lint bench bench-idle bench-calm bench-proxy bench-switchover bench-upgrade chaos chaos-sim prepare

# Three nodes on this machine, a live table, and the pids to kill. Ctrl-C stops everything.
demo: prepare
	@[ -x target/demo/matriarch ] || echo "The first build takes about four minutes on two cores. Then a cluster starts in ten seconds."
	cargo build --profile demo --locked --bin matriarch
	@exec target/demo/matriarch demo

# The quick check before a commit: format, lints, unit tests and a short simulation.
check: prepare
	cargo fmt --all -- --check
	cargo clippy --workspace --all-targets --locked -- -D warnings
	cargo test --workspace --locked --lib --test architecture
	cargo run --locked -p matriarch-chaos --bin simulator -- --runs 30

# Everything. The integration tests run target/debug/matriarch, so it is built first; those of major upgrades need a newer PostgreSQL.
test: prepare
	@.ci/prepare drivers || true
	@.ci/versions 18 >/dev/null || true
	cargo build --workspace --locked
	@.ci/test

# The life of a cluster on every major version of PostgreSQL that is installed or can be fetched. ONLY=slots:: for fewer tests.
test-versions: prepare
	cargo build --workspace --locked
	@set -e; for bin in $$(.ci/versions); do \
	  echo "=== $$($$bin/postgres --version)"; \
	  PG_BIN=$$bin PATH=$$bin:$$PATH cargo test -p matriarch-chaos --test cluster --locked -- $(ONLY); \
	done

# Sessions of every driver that is known here, through a switchover and a killed server; then random streams of statements, directly
# and through a proxy that moves them (10 minutes). STREAMS=500 for fewer.
STREAMS ?= 10000
test-drivers: prepare
	@.ci/prepare all-drivers || true
	cargo build --workspace --locked
	cargo build --manifest-path chaos-tests/drivers/rust/Cargo.toml --locked
	cargo test -p matriarch-chaos --test drivers --locked -- --nocapture
	STREAMS=$(STREAMS) cargo test -p matriarch-chaos --test differential --locked -- --nocapture

# A package in target/package, with unit, manual page, completions and examples, for every Linux with glibc 2.28 or newer.
deb rpm tarball:
	@.ci/package $@

# Format, lints, the rules of architecture in chaos-tests/tests/architecture.rs, licences and advisories.
lint:
	cargo fmt --all -- --check
	cargo clippy --workspace --all-targets --locked -- -D warnings
	cargo test -p matriarch-chaos --test architecture --locked
	@if ! cargo deny --version >/dev/null 2>&1; then \
	  echo "cargo-deny is not installed: licences and advisories are not checked (cargo install cargo-deny)."; \
	elif cargo deny fetch db; then cargo deny --locked check; \
	else echo "The advisories cannot be fetched."; cargo deny --locked check bans licenses sources; fi

# Gaps, losses and floors as a Markdown table. TRIALS=20 for more trials, MODE=off for asynchronous replication.
# PEERS=1: Patroni with etcd and HAProxy beside Matriarch, in one table; fetches their packages; TRIALS=2 takes 8 minutes.
TRIALS ?= 10
MODE ?= quorum
bench: prepare
	$(if $(PEERS),@.ci/prepare chaos)
	cargo build --release --bin matriarch
	cargo build --release -p matriarch-chaos --bin bench
	target/release/bench --trials $(TRIALS) --mode $(MODE) $(if $(PEERS),--peers)

# Planned switchovers under pgbench that comes through the proxies.
bench-switchover: prepare
	cargo build --release --bin matriarch
	cargo build --release -p matriarch-chaos --bin bench
	target/release/bench --switchover --trials $(TRIALS) --mode $(MODE)

# One saturated processor, and a healthy cluster on it: 70 and 300 busy queries, then as many processes and a disk writer, five
# minutes each; then the primary's node is killed as well. LOAD=30 for half a minute each.
LOAD ?= 300
bench-calm: prepare
	cargo build --release --bin matriarch
	cargo build --release -p matriarch-chaos --bin bench
	target/release/bench --calm --mode $(MODE) --load-seconds $(LOAD)

# Another major version takes over under load, and the old one again; then the same in place. TO=18
TO ?= 18
bench-upgrade: prepare
	@.ci/versions $(TO)
	cargo build --release --bin matriarch
	cargo build --release -p matriarch-chaos --bin bench
	target/release/bench --upgrade $(TO) --trials $(TRIALS) --mode $(MODE)

# What an idle cluster costs: memory, processor time, log entries.
bench-idle: prepare
	cargo build --release --bin matriarch
	cargo build --release -p matriarch-chaos --bin bench
	target/release/bench --idle

# What stands between a client and its server costs: the built-in proxy, HAProxy, pgBouncer, side by side (8 minutes).
# QUICK=1 takes three; with DUEL=30 ours and HAProxy alone, in 30 pairs (10 minutes). VISITS=1000000 for more sessions that
# come and go. TLS=1: clients and servers encrypt.
VISITS ?= 100000
bench-proxy: prepare
	@.ci/prepare chaos
	cargo build --release --bin matriarch
	cargo build --release -p matriarch-chaos --bin bench
	target/release/bench --proxy --visits $(VISITS) $(if $(QUICK),--quick) $(if $(TLS),--tls) $(if $(DUEL),--duel $(DUEL)) $(if $(ONLY),--only "$(ONLY)")

# Seeded lives of a cluster in a modelled world. SEEDS=100 for fewer.
SEEDS ?= 10000
chaos-sim:
	cargo build --release -p matriarch-chaos --bin simulator
	target/release/simulator --runs $(SEEDS)
	target/release/simulator --runs $(SEEDS) --scenario upgradestep
	target/release/simulator --runs $(SEEDS) --scenario upgrademix
	target/release/simulator --runs $(SEEDS) --scenario proceduremix

# Random faults and operator commands on a production-like cluster in its own network, then an audit of every copy. Needs root.
# SEED=7 repeats a schedule, MODE=async|on|quorum, ONLY=kill-primary,cut-primary or EXCEPT=... (target/release/chaos --list).
# PG=18: that version of PostgreSQL. SITES=2 adds a standby cluster. PROFILE=bare: three nodes and nothing else.
# UPGRADE=18: meanwhile an operator upgrades to that version, and takes a new backup; with PROFILE=bare, goes back and forth.
MINUTES ?= 2
chaos: prepare
	$(if $(UPGRADE),@.ci/versions $(UPGRADE))
	@.ci/prepare chaos
	cargo build --release --bin matriarch
	cargo build --release -p matriarch-chaos --bin chaos
	@set -e; $(if $(PG),PG_BIN=$$(.ci/versions $(PG)); test -n "$$PG_BIN"; PGBACKREST=$${PGBACKREST:-$$(.ci/pgbackrest $(PG))}; \
	  export PG_BIN PGBACKREST PATH="$$PG_BIN:$$PATH";) \
	$(if $(UPGRADE),$(if $(filter bare,$(PROFILE)),,PGBACKREST=$$(.ci/pgbackrest $(UPGRADE)); export PGBACKREST;)) \
	target/release/chaos --minutes $(MINUTES) --mode $(MODE) $(if $(SEED),--seed $(SEED)) $(if $(ONLY),--only $(ONLY)) \
	  $(if $(EXCEPT),--except $(EXCEPT)) $(if $(SITES),--sites $(SITES)) $(if $(PROFILE),--profile $(PROFILE)) \
	  $(if $(UPGRADE),--upgrade $(UPGRADE))

prepare:
	@.ci/prepare
