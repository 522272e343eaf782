# The entry point for building, testing and trying Haltgate. Run `make help` to list the targets.
# On a Debian machine with rustup, every target installs the tools that it needs.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory --no-builtin-rules

CACHE := $(HOME)/.cache/haltgate
export CARGO_TARGET_DIR ?= $(CACHE)/target
export PATH := $(CACHE)/venv/bin:$(CACHE)/node/bin:$(HOME)/.cargo/bin:$(PATH)

# scripts/cargo runs Cargo with ccache, and with the prebuilt RocksDB if that is installed.
CARGO := scripts/cargo
STEP := scripts/run-timed
NEXT_FEATURES := --features haltgate-state-machine/next-version,haltgate-store/fault-injection
PROTO_BASELINE := baseline.binpb

.PHONY: help
help:
	@sed -nE 's/^##@ (.*)/\n\1/p; s/^([a-z-]+):.*## (.*)/  \1\t\2/p' $(MAKEFILE_LIST) | expand -t 22

##@ Build

.PHONY: demo
demo: build ## Stop an agent at its LLM budget and with the kill switch, on a three-node cluster.
	@$(CARGO_TARGET_DIR)/debug/haltgate demo

.PHONY: demo-console
demo-console: build ## Open the web console with a week of simulated history.
	@$(CARGO_TARGET_DIR)/debug/haltgate demo --console

.PHONY: build
build: setup-build ## Build the haltgate binary for development.
	@$(STEP) build $(CARGO) build --locked --package haltgate

.PHONY: release
release: setup-compiler ## Build fully optimized binaries, with RocksDB compiled from source.
	@HALTGATE_ROCKSDB=source $(STEP) release \
	  $(CARGO) build --locked --release --package haltgate --package haltgate-bench

.PHONY: dist
dist: setup-dist release ## Build the archive, .deb, wheels, chart and image in dist/.
	@scripts/release/build-packages

.PHONY: docs
docs: setup-docs ## Build the documentation site in target/book.
	@mdbook build docs

.PHONY: screenshots
screenshots: build setup-screenshots ## Update docs/images; with ALL=DIR, capture every console page there.
	@HALTGATE_BIN=$(CARGO_TARGET_DIR)/debug/haltgate UV_PYTHON_DOWNLOADS=never \
	  uv run --quiet --script scripts/generate/screenshots $(if $(ALL),--all $(ALL))

##@ Check (CI runs `make lint test`)

.PHONY: lint
lint: setup-build setup-test setup-lint ## Check formatting, lints, doc comments, licenses, alerts and the chart.
	@$(STEP) rustfmt    cargo fmt --all -- --check
	@$(STEP) protobuf   $(MAKE) lint-proto
	@$(STEP) shellcheck shellcheck --external-sources $$(git grep -lE '^(#!.*sh$$|# shellcheck shell)')
	@$(STEP) workflows  $(MAKE) lint-workflows
	@$(STEP) ruff       ruff check --quiet . $$(git grep -l '^#!.*python' scripts)
	@$(STEP) typescript scripts/test/typescript lint
	@$(STEP) reference  scripts/generate/guard-reference --check
	@$(STEP) licenses   scripts/release/check-dependencies
	@$(STEP) monitoring scripts/test/monitoring
	@$(STEP) chart      scripts/test/helm-chart
	@$(STEP) clippy     $(CARGO) clippy --locked --workspace --all-targets -- -D warnings
	@RUSTDOCFLAGS="-D warnings" $(STEP) rustdoc $(CARGO) doc --locked --workspace --no-deps --quiet

.PHONY: test
test: build-tests ## Run the unit, integration and SDK tests and a short simulation.
	@$(STEP) tests      scripts/test/rust
	@$(STEP) doctests   $(CARGO) test --locked --workspace --doc --quiet
	@$(STEP) presets    scripts/test/presets
	@$(STEP) simulation scripts/test/simulate 0..20
	@$(STEP) sdk        scripts/test/python
	@$(STEP) typescript scripts/test/typescript

.PHONY: fmt
fmt: setup-test ## Format the Rust and protobuf sources.
	@cargo fmt --all
	@cd proto && buf format -w

.PHONY: dashboards
dashboards: ## Regenerate the Grafana dashboards after a change to deploy/grafana.
	@scripts/test/monitoring generate

.PHONY: proto-baseline
proto-baseline: setup-test ## Update the protobuf baseline after a change to proto/.
	@cd proto && buf lint && buf build --exclude-source-info -o $(PROTO_BASELINE)

##@ Slow test suites (most need root)

.PHONY: test-all
test-all: ## Run the linters, `make test` and the next eight suites.
	@$(MAKE) lint test test-processes test-simulation test-chaos test-injected-bugs test-fuzz \
	  test-frameworks test-typescript test-proxy

.PHONY: test-processes
test-processes: build-tests build-next ## Run all tests on real processes, including crashes and upgrades.
	@$(STEP) processes $(CARGO) nextest run --locked --workspace --profile processes

.PHONY: test-simulation
test-simulation: build-tests build-next ## Run 200 seeds of the simulation, including upgrades.
	@$(STEP) versions $(CARGO) test --locked --workspace --test cross_version $(NEXT_FEATURES)
	@$(STEP) simulation scripts/test/simulate upgrades 0..200

.PHONY: test-chaos
test-chaos: build-tests ## Run real nodes under network, disk and process faults.
	@$(STEP) chaos scripts/test/chaos

.PHONY: test-injected-bugs
test-injected-bugs: build-tests build-next ## Check that the simulation and chaos tests find injected bugs.
	@$(STEP) simulation-bugs scripts/test/simulate bugs
	@$(STEP) chaos-bugs scripts/test/chaos bugs

.PHONY: test-fuzz
test-fuzz: setup-build setup-test ## Fuzz the parsers and inspectors briefly.
	@$(STEP) fuzz scripts/test/fuzz --smoke

.PHONY: test-frameworks
test-frameworks: build-tests ## Test three Python adapters; FRAMEWORKS=all tests every integration.
	@$(STEP) frameworks scripts/test/python $(or $(FRAMEWORKS),pinned)

.PHONY: test-typescript
test-typescript: build-tests ## Test the four TypeScript adapters with the real frameworks.
	@$(STEP) typescript scripts/test/typescript adapters

.PHONY: test-proxy
test-proxy: build-tests ## Test the LLM proxy's prices, and its budgets under load and failures.
	@$(STEP) proxy scripts/test/model-calls proxy

.PHONY: test-clients
test-clients: build-tests ## Run the providers' SDKs and five coding agents through the proxy.
	@$(STEP) clients scripts/test/model-calls clients

.PHONY: test-coding-agents
test-coding-agents: build-tests ## Run five coding agents with the hooks and the MCP proxy.
	@$(STEP) coding-agents scripts/test/model-calls agents

.PHONY: test-shell-parser
test-shell-parser: setup-build setup-test ## Compare the shell inspector with shfmt and Bash.
	@$(STEP) shell-parser $(CARGO) nextest run --locked --workspace --profile shell-parser --run-ignored only

.PHONY: test-mcp
test-mcp: build-tests ## Run the official MCP clients and the conformance tool through the MCP proxy.
	@$(STEP) mcp scripts/test/mcp clients

.PHONY: test-llama
test-llama: build-tests ## Compare recorded tokens with those of llama-server. Needs micromamba.
	@$(STEP) llama scripts/test/model-calls llama

.PHONY: test-console
test-console: build-tests ## Test the web console in Chromium.
	@$(STEP) console scripts/test/console

.PHONY: test-dashboards
test-dashboards: build-tests ## Run every dashboard query on a live Prometheus, and check the spend.
	@$(STEP) dashboards scripts/test/monitoring dashboards

.PHONY: test-monitoring
test-monitoring: build-tests ## Trigger every alert on real nodes and follow its runbook (an hour).
	@$(STEP) thresholds scripts/test/monitoring thresholds
	@$(STEP) alerts scripts/test/monitoring all

.PHONY: test-kubernetes
test-kubernetes: setup-test $(if $(HALTGATE_BIN),,build) ## Test the Helm chart on a real Kubernetes; SCENARIOS=NAME selects tests.
	@$(STEP) chart scripts/test/helm-chart all
	@$(STEP) kubernetes scripts/test/kubernetes $(if $(SCENARIOS),-k '$(SCENARIOS)')

.PHONY: test-packages
test-packages: setup-test dist ## Install and run each package on a minimal Debian system.
	@$(STEP) packages scripts/test/packages

.PHONY: test-load
test-load: build-tests ## Test mass expiry and noisy neighbors. Needs an idle machine.
	@$(STEP) load $(CARGO) nextest run --locked --workspace --profile load --run-ignored only --no-capture

##@ Long searches and benchmarks

.PHONY: simulate
simulate: build-tests ## Run SEEDS new simulation seeds (default 1000) and log the results.
	@scripts/test/simulate more $(or $(SEEDS),1000)

.PHONY: chaos
chaos: build-tests ## Run new chaos seeds for an hour and log the results; RUN sets the arguments.
	@scripts/test/chaos more $(or $(RUN),--seeds 12 --minutes 5)

.PHONY: fuzz
fuzz: setup-build setup-test ## Fuzz for hours and log the results; RUNS and TARGETS limit the work.
	@scripts/test/fuzz $(if $(RUNS),--runs $(RUNS)) $(TARGETS)

.PHONY: bench
bench: release setup-bench ## Compare with Redis, etcd and the binary that BEFORE names; LOADS selects loads.
	@scripts/bench/cluster --repeats $(or $(REPEATS),5) $(if $(LOADS),--loads $(LOADS))

.PHONY: bench-report
bench-report: ## Produce the tables and the chart of the last `make bench` from its saved results.
	@scripts/bench/cluster --report

.PHONY: score-presets
score-presets: build ## Measure the error rates of the presets; CASES names another data directory.
	@scripts/bench/presets $(CARGO_TARGET_DIR)/debug/haltgate $(CASES)

.PHONY: bench-commands
bench-commands: setup-build ## Search for a tenant's slowest command; DURATION replaces 600 seconds.
	@$(CARGO) test --locked --release --package haltgate-state-machine --test command_cost -- \
	  --ignored --nocapture

.PHONY: bench-flood
bench-flood: release setup-test ## Time the kill switch while a tenant floods a cluster with expensive calls.
	@HALTGATE_BIN=$(CARGO_TARGET_DIR)/release/haltgate UV_PYTHON_DOWNLOADS=never \
	  uv run --quiet --no-project --with './sdk/python[test]' \
	  python -B -m pytest -qs sdk/python/tests/integration/benchmark_flood.py

.PHONY: bench-embedded
bench-embedded: setup-build ## Measure the time of a verdict in the embedded Rust library.
	@$(CARGO) bench --locked --package haltgate-embedded --bench verdict

.PHONY: bench-usage
bench-usage: setup-test ## Measure usage queries, and count the instructions per verdict.
	@$(CARGO) nextest run --locked --workspace --run-ignored all --no-capture \
	  measure_usage_queries instructions_and_allocations_stay_within_the_baseline

.PHONY: bench-inspection
bench-inspection: setup-build ## Measure the time to inspect a shell command.
	@$(CARGO) bench --locked --package haltgate-inspect --bench inspection

.PHONY: bench-search
bench-search: setup-build ## Measure audit log searches; ENTRIES replaces the default of 5 million.
	@ENTRIES=$(ENTRIES) $(CARGO) bench --locked --package haltgate-search --bench audit_search

.PHONY: bench-simulation
bench-simulation: release setup-test ## Check and time the policy simulation of 20,000 calls, or CALLS.
	@HALTGATE_BIN=$(CARGO_TARGET_DIR)/release/haltgate SIMULATED_CALLS=$(or $(CALLS),20000) \
	  UV_PYTHON_DOWNLOADS=never uv run --quiet --no-project --with './sdk/python[test]' \
	  python -B -m pytest -qs sdk/python/tests/test_policy_simulation.py -k equal_real_verdicts

.PHONY: bench-retention
bench-retention: release ## Check disk use, memory and archive size; CALLS and NODES replace 3 million and 3.
	@$(CARGO) test --locked --release --package chaos --test process_tests -- \
	  --ignored --nocapture measure_retention

.PHONY: bench-console
bench-console: setup-build setup-test ## Time console pages on a node with 5 million audit entries, or ENTRIES.
	@ENTRIES=$(ENTRIES) $(CARGO) nextest run --locked --workspace --test node --run-ignored only \
	  $(foreach name,server console http-api,--config profile.dev.package.haltgate-$(name).opt-level=1) \
	  --no-capture measure_console_pages

.PHONY: bench-proxy
bench-proxy: release setup-test ## Compare the LLM proxy with the LiteLLM proxy.
	@HALTGATE_BIN=$(CARGO_TARGET_DIR)/release/haltgate scripts/test/model-calls bench

.PHONY: bench-mcp
bench-mcp: release setup-test ## Measure the latency and memory of the MCP proxy.
	@HALTGATE_BIN=$(CARGO_TARGET_DIR)/release/haltgate scripts/test/mcp bench

.PHONY: bench-local
bench-local: release setup-test ## Measure the startup, call latency and memory of local mode.
	@scripts/test/typescript build
	@HALTGATE_BIN=$(CARGO_TARGET_DIR)/release/haltgate UV_PYTHON_DOWNLOADS=never \
	  uv run --quiet --no-project --with ./sdk/python python -B scripts/bench/local

# The remaining targets are steps of the targets above.

setup-%:
	@scripts/setup $*

.PHONY: build-tests
build-tests: setup-build setup-test
	@$(STEP) build $(CARGO) build --locked --workspace --all-targets

# Builds a second binary that has failpoints, injected bugs and one more state machine version.
# It shares the compiled dependencies with the normal build.
.PHONY: build-next
build-next: setup-build
	@CARGO_BUILD_BUILD_DIR=$(CARGO_TARGET_DIR) $(STEP) build-next \
	  $(CARGO) build --locked --workspace --bins --test simulation \
	  $(NEXT_FEATURES) --target-dir $(CARGO_TARGET_DIR)/next

# The baseline is committed because a shallow clone has no earlier commit to compare with.
.PHONY: lint-proto
lint-proto:
	@cd proto && buf lint && buf format -d --exit-code && buf breaking --against $(PROTO_BASELINE)
	@cd proto && buf build --exclude-source-info -o - | cmp -s - $(PROTO_BASELINE) \
	  || { echo 'proto/$(PROTO_BASELINE) is out of date; run `make proto-baseline`' >&2; exit 1; }

.PHONY: lint-workflows
lint-workflows:
	@if command -v actionlint >/dev/null; then actionlint; \
	  else echo 'workflows: SKIPPED; install actionlint or micromamba to check them'; fi
