# make run        install what is missing, build in release mode, start a three-node cluster here
# make check      while you work: whether it compiles, without making programs
# make test       what every change must pass; .ci/run calls it
# make nightly    also what takes hours: failover times, most failure drills, planted bugs; needs root
# make fuzz       decoders of what comes from outside, with any bytes: FUZZ_S=60 each
# make deny       licences and sources of all crates, and known vulnerabilities
# make compare    the same process faults for Apache RocketMQ, side by side (downloads; half an hour)
# make sim        deterministic simulation: SEEDS=1..200
# make console    every page of the console in a browser, with screenshots; PARTS="pages users" runs some
# make bench      measure, and write the table in docs/performance.md; with OLD=path/to/raftmq compare the two, in turns
# make bench-scale  the same under background load, all of it or ROWS="topics backlog"
# make bench-peers  sends to and reads from RaftMQ and Apache RocketMQ, side by side (downloads; 20 minutes)
# make object-store  backups and tiered storage against MinIO, with figures; RAFTMQ=path/to/raftmq builds nothing
# make k8s-test   the chart in a real Kubernetes, under load; PARTS="install scale" runs some (needs root, helm, K8S_LAB)
# make upgrade    go back to the version in OLD=path/to/raftmq and up again, under load (needs Java, Maven and Go)
# make release    archives of this version in target/release-VERSION (docs/upgrades.md)

SHELL := /bin/bash
# Never shared between checkouts: cargo takes the crates of one for those of the other.
export CARGO_TARGET_DIR := $(CURDIR)/target
# Panics show where they come from. Errors need not: the harness makes thousands while brokers are away.
export RUST_LIB_BACKTRACE := 0
CARGO := cargo
BIN := $(CARGO_TARGET_DIR)/debug
# Always the whole workspace: with another selection cargo gives dependencies other features, and compiles
# the broker again.
WORKSPACE := $(CARGO) test --workspace --locked
# Clippy compiles, so that its lints take no pass of their own: that would be a fifth of `make test`. Cargo keeps apart what
# was compiled with and without it.
TEST := RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings $(WORKSPACE)
CHAOS := $(BIN)/chaos --runs $(CARGO_TARGET_DIR)/chaos
SIM := $(BIN)/sim --directory $(CARGO_TARGET_DIR)/sim-runs

# Test programs are files, or folders with a main.rs.
tests = $(basename $(notdir $(wildcard $(1:%=%/tests/*.rs)) $(patsubst %/main.rs,%,$(wildcard $(1:%=%/tests/*/main.rs)))))
UNIT := $(call tests,proto listener raft-store broker namesrv cli)
CLIENTS := clients sign_in slow_disks
HARNESS := $(filter-out failover $(CLIENTS),$(call tests,chaos-tests))

PLANTED_PATCH := chaos-tests/planted-bugs.patch
PLANTED := $(CARGO_TARGET_DIR)/planted
IN_PLANTED := cd $(PLANTED)/tree && CARGO_TARGET_DIR=$(PLANTED)/target

# Subcommands of cargo that only some targets need.
TOOLS := $(CARGO_TARGET_DIR)/tools
export PATH := $(TOOLS)/bin:$(PATH)
install = CARGO_TARGET_DIR=$(TOOLS)/target $(CARGO) install --quiet --locked --root $(TOOLS) $(1)

SEED ?= 1
SEEDS ?= 1..200
BACKUP_GB ?= 10
FUZZ_S ?= 60

.PHONY: run test nightly setup format check build build-release build-sim build-clients unit clients chaos manifests dashboards \
	sim-quick sim-plans failover harness planted planted-patch chaos-ci chaos-messages selftest sim-selftest sim compare bench bench-scale \
	k8s-test bench-peers backup-large object-store upgrade release released-data fuzz deny chart console memory

setup:
	@./setup

run: build-release
	$(CARGO_TARGET_DIR)/release/raftmq dev --data-dir ./data

# One step after the other: side by side they make each other slow.
test: format build build-sim build-clients unit clients chaos dashboards manifests sim-quick

# One after the other, since some measure; all of them, even if one fails. Here limits of speed count, so the machine must
# have no other work, and tests run one at a time.
nightly:
	@JUDGE_SPEED=1 RUST_TEST_THREADS=1 $(MAKE) --no-print-directory --keep-going \
		test sim-plans failover harness chaos-ci chaos-messages selftest sim-selftest backup-large object-store fuzz deny chart \
		console memory

format:
	$(CARGO) fmt --all --check
	git apply --check $(PLANTED_PATCH)

# For work in progress: whether it compiles, without making programs.
check: setup format
	$(CARGO) clippy --workspace --all-targets --locked -- -D warnings

# Every test program, raftmq and chaos.
build: setup
	$(TEST) --no-run

build-release: setup
	$(CARGO) build --release --locked -p raftmq

# The product in a simulated world, and our own code at speed: Clippy would leave out optimizations.
build-sim: setup
	$(WORKSPACE) --no-run --config simulation/fast.toml --features raftmq-simulation/simulated --test seeds

# A driver for each official client.
build-clients:
	set -e; for client in $(patsubst chaos-tests/clients/%/,%,$(wildcard chaos-tests/clients/*/)); do \
		DRIVER_OUT=$(CARGO_TARGET_DIR)/clients/$$client chaos-tests/clients/driver.sh build $$client; done

# Brokers of many tests share a process, so it may need more open files than a shell allows by default.
unit: build
	ulimit -Sn hard; $(TEST) --no-fail-fast --lib --bin raftmq $(UNIT:%=--test %)

# Official clients and slow disks, with three real processes.
clients: build build-clients
	$(TEST) --no-fail-fast $(CLIENTS:%=--test %)

# Failure drills with real processes: the quick ones.
chaos: build
	rm -rf $(CARGO_TARGET_DIR)/chaos/smoke
	$(CHAOS)/smoke suite smoke --jobs 3 --budget 20 --allow-missing

manifests:
	deploy/check.sh

# The same with all that the chart renders: builds a helm where there is none.
chart:
	command -v $${HELM:-helm} > /dev/null || GOBIN=$(TOOLS)/bin go install helm.sh/helm/v4/cmd/helm@latest
	deploy/check.sh

dashboards: build
	./setup prometheus
	RAFTMQ=$(BIN)/raftmq grafana/check.sh

# Seeds run twice, one seed of each directed plan that is not open, seeds that once failed, and more for the rest of a minute.
sim-quick: build-sim
	$(SIM) twice --seeds 1..3
	set -o pipefail; $(SIM) plans | awk '$$2 != "open" { print $$1 }' | xargs -t -n 1 -P 2 $(SIM) run --seeds 1 --plan
	$(SIM) run --budget-s 20 \
		--seeds $$(sed -n 's/^\([0-9][0-9]*\).*/\1/p' simulation/seeds.txt | paste -sd,),1..60

# Ten seeds of each directed plan. Those that are open pass with these seeds, too.
sim-plans: build-sim
	set -o pipefail; $(SIM) plans | awk '{ print $$1 }' | xargs -t -n 1 $(SIM) run --seeds 1..10 --plan

# Ten leaders killed under official clients; prints the time without a send. It measures, so the brokers are those of
# a release build.
failover: build build-release
	RAFTMQ_BIN=$(CARGO_TARGET_DIR)/release/raftmq $(TEST) --test failover -- --nocapture --test-threads 1
	RAFTMQ_BIN=$(CARGO_TARGET_DIR)/release/raftmq $(TEST) --test clients -- --ignored --nocapture

# A full disk, migration from Apache RocketMQ, the example for Spring Boot.
harness: build
	$(TEST) --no-fail-fast $(HARNESS:%=--test %)

# chaos-ci: most failure drills, once. chaos-messages: each fault with every kind of message. Brokers of a release
# build use half the processor time.
chaos-ci chaos-messages: chaos-%: build build-release
	rm -rf $(CARGO_TARGET_DIR)/chaos/$*
	RAFTMQ_BIN=$(CARGO_TARGET_DIR)/release/raftmq $(CHAOS)/$* suite $* --jobs 2 --budget 90 --seed $(SEED)

# A copy of the source with bugs (docs/planted-bugs.md). planted-patch writes back what was changed there.
planted:
	rm -rf $(PLANTED)/tree
	mkdir -p $(PLANTED)/tree
	git ls-files -z | tar --create --null --files-from=- | tar --extract --touch --directory=$(PLANTED)/tree
	cd $(PLANTED)/tree && git init --quiet && git add --all && git apply --reject $(PLANTED_PATCH)

planted-patch:
	find $(PLANTED)/tree -name '*.rej' -delete
	git -C $(PLANTED)/tree add --intent-to-add --all
	git -C $(PLANTED)/tree diff > $(PLANTED_PATCH)

# Shows that each planted bug is caught by its drill. The smallest test of cli brings its program along, with the features
# that dependencies have in sim-selftest.
selftest: export JUDGE_SPEED := 1
selftest: build planted
	$(IN_PLANTED) $(WORKSPACE) --no-run --test docs
	rm -rf $(CARGO_TARGET_DIR)/chaos/selftest
	RAFTMQ_BIN=$(PLANTED)/target/debug/raftmq $(CHAOS)/selftest selftest --jobs 3

# The first seed that finds each planted bug.
sim-selftest: planted
	$(IN_PLANTED) $(MAKE) --no-print-directory build-sim CARGO_TARGET_DIR=$(PLANTED)/target
	$(PLANTED)/target/debug/sim --directory $(CARGO_TARGET_DIR)/sim-runs selftest

# Whole groups in virtual time under seeded faults: the first seed that fails, and where its trace is.
sim: build-sim
	$(SIM) run --seeds $(SEEDS)

# Server by server from this version to OLD and back. Meanwhile the group has the feature level of OLD, or a lower one with
# RAFTMQ_FEATURE_LEVEL=N; at the end it gets that of this version.
upgrade: build
	$(if $(OLD),,$(error name the program of the last release: OLD=path/to/raftmq))
	set -o pipefail && level=$$($(abspath $(OLD)) broker --print-config | sed -n 's/^feature_level = //p') && \
		RAFTMQ_OLD=$(abspath $(OLD)) RAFTMQ_FEATURE_LEVEL=$${level:-0} $(CHAOS)/upgrade drill upgrade --seed $(SEED)

release: setup
	deploy/release.sh

# Keeps a small data directory of this version: every later one must be able to open it.
released-data: build
	$(TEST) --test apply -- --ignored keep_data_of_this_version

# Backs up, verifies and restores BACKUP_GB of messages. Needs four times the disk space.
backup-large: build
	BACKUP_GB=$(BACKUP_GB) $(TEST) --test processes -- a_large_group_comes_back_whole --nocapture

# Backups and tiered storage in object stores: a feature with many crates that nothing else needs, so in a target of its
# own. Where there is no MinIO, micromamba installs one.
object-store: export CARGO_TARGET_DIR := $(CARGO_TARGET_DIR)/object-store
object-store: export PATH := $(PATH):$(TOOLS)/minio/bin
object-store: setup
	command -v $${MINIO:-minio} > /dev/null || micromamba create --quiet --yes -p $(TOOLS)/minio -c conda-forge minio-server
ifndef RAFTMQ
	$(CARGO) test --locked -p raftmq --features object-store --bin raftmq -- backup
	$(CARGO) test --locked -p raftmq-raft-store --features object-store --lib -- objects
	$(CARGO) build --release --locked -p raftmq --features object-store
endif
	python3 docs/bench_object_store.py $(or $(RAFTMQ),$(CARGO_TARGET_DIR)/release/raftmq)

# Neither a panic, nor much memory, nor much time, whatever the bytes are. What breaks one is kept in fuzz/artifacts.
# cargo-fuzz adds fuzz/corpus/TARGET after the directory named here, which alone gets new inputs.
# -malloc_limit_mb needs the allocator of a sanitizer; that for leaks is the one that adds nothing to the compiled code.
# RUSTC_BOOTSTRAP: sanitizers are not stable. cargo-fuzz itself is built without it.
FUZZ = RUSTC_BOOTSTRAP=1 $(CARGO) fuzz $(1) --sanitizer leak --no-cfg-fuzzing --codegen-units 16
fuzz: export CARGO_TARGET_DIR := $(CARGO_TARGET_DIR)/fuzz
fuzz: setup
	$(call install,cargo-fuzz@0.13.1)
	cp Cargo.lock fuzz/Cargo.lock
	$(call FUZZ,build)
	failed=; for target in $(notdir $(wildcard fuzz/corpus/*)); do \
		mkdir -p $$CARGO_TARGET_DIR/corpus/$$target; \
		$(call FUZZ,run) $$target -- -max_total_time=$(FUZZ_S) -timeout=5 -malloc_limit_mb=32 \
			$$CARGO_TARGET_DIR/corpus/$$target || failed="$$failed $$target"; done; \
		[ -z "$$failed" ] || { echo "failed:$$failed"; exit 1; }

# Known vulnerabilities are looked for where their database can be fetched.
deny:
	$(call install,cargo-deny@0.20.2)
	$(CARGO) deny check bans licenses sources
	if $(CARGO) deny fetch db; then $(CARGO) deny check advisories; \
		else echo "known vulnerabilities were not looked for: their database cannot be fetched"; fi

# Uses every page and action of the console in a browser, and leaves screenshots in target/console. It takes times, so it
# needs the release build.
console: build-release
	./setup chromium chromium-driver python3-selenium fonts-wqy-microhei
	npm install --silent --no-save --prefix $(CARGO_TARGET_DIR)/console axe-core@4
	/usr/bin/python3 broker/console/check.py $(CARGO_TARGET_DIR)/release/raftmq \
		$(CARGO_TARGET_DIR)/console/node_modules/axe-core/axe.min.js $(CARGO_TARGET_DIR)/console $(PARTS)

# RaftMQ beside Apache RocketMQ, whose released servers are fetched from Maven's repository. Needs Java 17
# and Maven.
compare: setup
	$(CARGO) build --release --locked -p raftmq -p raftmq-chaos-tests
	rm -rf $(CARGO_TARGET_DIR)/chaos/compare
	$(CARGO_TARGET_DIR)/release/chaos --runs $(CARGO_TARGET_DIR)/chaos/compare compare --seed $(SEED)

bench: build-release
	docs/bench.sh

# The memory of brokers levels off.
memory: build-release
	docs/memory.sh

bench-scale: build-release
	python3 docs/bench_scale.py $(ROWS)

# Needs Java 17 and Maven, as make compare does.
bench-peers: build build-release build-clients
	python3 docs/bench_peers.py
	JUDGE_SPEED=1 RAFTMQ_BIN=$(CARGO_TARGET_DIR)/release/raftmq RUST_LOG=info $(TEST) --test migrate -- --ignored --nocapture

k8s-test: build-release build-clients
	deploy/k8s-test.sh
