# Each target calls one script. CONTRIBUTING.md describes the test tiers.

.PHONY: help run check lint fmt test test-slow console drills sim-quick compat extended sim chaos soak bench docs release

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-10s %s\n", $$1, $$2 }' Makefile

run: ## Install what is missing, build, and start a three-node cluster with its data in ./data
	@scripts/run.sh

check: ## Check formatting, lints and API documentation without running tests
	@scripts/test.sh check

lint: ## Run only the part of `make check` for the languages other than Rust
	@scripts/lint.sh

fmt: ## Format the Rust code, and the Python, JavaScript and Go files that `make lint` checks
	cargo fmt --all
	@scripts/lint.sh format

test: ## Run the Rust tests, apart from the slow process tests
	@scripts/test.sh fast

test-slow: ## Run the slow process tests and the memory tests
	@scripts/test.sh slow

console: ## Load every page of the web console in a browser; installs Chromium
	@broker/console/tests/load-pages.sh

drills: ## Run four failure drills
	@scripts/setup.sh gcc
	@chaos-tests/run.sh suite smoke --jobs 4 --allow-missing

sim-quick: ## Run a few seeds of the simulation
	@scripts/setup.sh gcc
	@chaos-tests/simulation/run.sh quick

compat: ## Test the official RocketMQ clients; installs Java, Go, Node.js and Python
	@scripts/compat.sh

extended: ## Run slow tests: SUITE=name or JOB=name, optionally with PART=k/n, or neither to list them
	@scripts/extended.sh

sim: ## Run the deterministic simulation: SEEDS=1..200, optionally with PLAN=swarm
	@scripts/setup.sh gcc
	@chaos-tests/simulation/run.sh seeds $(or $(SEEDS),1..200) $(PLAN)

chaos: ## Run one failure drill: DRILL=kill-leader SEED=1, or no DRILL to list the drills
	@scripts/setup.sh gcc
	@chaos-tests/run.sh $(if $(DRILL),drill $(DRILL) --seed $(or $(SEED),1),list)

soak: ## Run three broker groups under load, moves and failures: BINARY=path/to/raftmq MINUTES=60 SEED=1
	@scripts/setup.sh java gcc
	@$(if $(BINARY),SERVER_BINARY='$(abspath $(BINARY))') chaos-tests/run.sh soak --minutes $(or $(MINUTES),60) --seed $(or $(SEED),1)

bench: ## Compare RaftMQ with other brokers on an idle machine; SUITE=list lists the other suites
	@benchmarks/run.sh $(SUITE)

docs: ## Build the documentation site into target/site, and check its links
	@scripts/docs.sh

release: ## Build the archives, Debian packages, images and chart in target/release-VERSION
	@deploy/release.sh
