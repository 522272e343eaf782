# The entry point for building, testing and trying Haltgate. Run `make help` to list the targets.
# On Debian or Ubuntu with rustup, every target installs the tools that it needs.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory --no-builtin-rules

CACHE := $(HOME)/.cache/haltgate
export CARGO_TARGET_DIR ?= $(CACHE)/target
export PATH := $(CACHE)/venv/bin:$(CACHE)/node/bin:$(HOME)/.cargo/bin:$(PATH)
export UV_PYTHON_DOWNLOADS := never
# Python caches its bytecode, and does so outside the work tree.
unexport PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX := $(CACHE)/pycache

# scripts/cargo runs Cargo with ccache, and with the RocksDB library that suits the profile.
CARGO := scripts/cargo
STEP := scripts/run-timed
SUITES := scripts/run-suites
# An example activates the features of the dev-dependencies, so the tests can reuse this build.
BUILD := $(CARGO) build --locked --workspace --bin haltgate --example embedded
# Selecting both packages lets the load generators reuse the dependencies of the binary.
RELEASE := $(STEP) release \
  $(CARGO) build --locked --release --package haltgate --package haltgate-bench --features jemalloc
export NEXT_FEATURES := haltgate-state-machine/next-version,haltgate-store/fault-injection
PREFIX := $(HOME)/.local
PROTO_BASELINE := baseline.binpb

.PHONY: help
help:
	@awk -F ':.*## ' 'sub(/^##@ /, "\n"); /^[a-z-]+:.*## / { printf "  %-20s%s\n", $$1, $$2 }' $(MAKEFILE_LIST)

##@ Build

.PHONY: demo
demo: build ## Stop an agent at its LLM budget and with the kill switch, on a three-node cluster.
	@$(CARGO_TARGET_DIR)/debug/haltgate demo

.PHONY: demo-console
demo-console: build ## Open the web console with two weeks of simulated history.
	@$(CARGO_TARGET_DIR)/debug/haltgate demo --console

.PHONY: build
build: setup-build ## Build the haltgate binary for development.
	@$(STEP) build $(BUILD)

.PHONY: release
release: setup-release ## Build the optimized binary.
	@$(RELEASE) --bin haltgate

.PHONY: install
install: release ## Install the optimized binary in ~/.local/bin, or in PREFIX/bin.
	@scripts/release/install-files $(CARGO_TARGET_DIR)/release/haltgate $(PREFIX)
	@echo 'Installed $(PREFIX)/bin/haltgate'
	@[ "$$(command -v haltgate)" -ef $(PREFIX)/bin/haltgate ] \
	  || echo 'To use it, run this and add it to your shell profile: export PATH=$(PREFIX)/bin:"$$PATH"'

.PHONY: dist
dist: setup-dist ## Build the archive, .deb, wheels, npm packages, chart and image in dist/.
	@$(STEP) dist $(CARGO) build --locked --profile dist --package haltgate --features jemalloc
	@scripts/release/build-packages

.PHONY: docs
docs: setup-docs ## Build the documentation site in target/book.
	@mdbook build docs

.PHONY: screenshots
screenshots: build setup-screenshots ## Update docs/images; with ALL=DIR, capture every console page there.
	@HALTGATE_BIN=$(CARGO_TARGET_DIR)/debug/haltgate \
	  uv run --quiet --script scripts/generate/screenshots $(if $(ALL),--all $(ALL))
	@$(if $(ALL),,HALTGATE_BIN=$(CARGO_TARGET_DIR)/debug/haltgate scripts/generate/readme-picture)

##@ Check (tests/suites.toml defines the suites; SUITE=list lists them)

.PHONY: lint
lint: setup-runner ## Run the linters, or those in SUITE.
	@$(SUITES) lint $(SUITE)

.PHONY: test
test: setup-runner ## Run the quick test suites, or those in SUITE.
	@$(SUITES) test $(SUITE)

.PHONY: test-more
test-more: setup-runner ## Run the other test suites that every change must pass.
	@$(SUITES) more

.PHONY: test-all
test-all: setup-runner ## Run or resume the linters and all test suites, except those in SKIP.
	@$(SUITES) all

.PHONY: bench
bench: setup-runner ## Run the benchmarks in SUITE.
	@$(SUITES) bench $(SUITE)

##@ Update files

.PHONY: fmt
fmt: setup-test ## Format the Rust, protobuf, Python and TypeScript sources.
	@cargo fmt --all
	@cd proto && buf format -w
	@ruff format --quiet . $$(git grep -l '^#!.*python' scripts)
	@scripts/test/typescript format

.PHONY: dashboards
dashboards: ## Regenerate the Grafana dashboards after a change to deploy/grafana.
	@scripts/test/monitoring generate

.PHONY: proto-baseline
proto-baseline: setup-test ## Update the protobuf baseline after a change to proto/.
	@cd proto && buf lint && buf build --exclude-source-info -o $(PROTO_BASELINE)

##@ Long searches

.PHONY: simulate
simulate: setup-release ## Run SEEDS simulation seeds (default 1000), starting from a random one.
	@scripts/test/simulate more $(or $(SEEDS),1000)

.PHONY: chaos
chaos: setup-test build-chaos ## Inject faults for an hour from a random seed; RUN sets the arguments.
	@scripts/test/chaos more $(or $(RUN),--seeds 12 --minutes 5)

.PHONY: fuzz
fuzz: setup-build setup-test ## Fuzz for hours from random seeds; RUNS and TARGETS limit the work.
	@scripts/test/fuzz $(if $(RUNS),--runs $(RUNS)) $(TARGETS)

# The remaining targets are steps of the targets above and of the suites.

setup-%:
	@scripts/setup $*

.PHONY: build-tests
build-tests: setup-build setup-test
	@$(STEP) build $(CARGO) build --locked --workspace --bins --tests --examples

.PHONY: build-load-generators
build-load-generators: setup-release
	@$(RELEASE) --bin haltgate-bench

.PHONY: build-chaos
build-chaos: setup-build
	@$(STEP) build $(BUILD) --bin chaos

# Builds a second binary that has failpoints, injected bugs and one more state machine version.
# It shares the compiled dependencies with the normal build.
.PHONY: build-next
build-next: setup-build
	@CARGO_BUILD_BUILD_DIR=$(CARGO_TARGET_DIR) $(STEP) build-next \
	  $(CARGO) build --locked --workspace --bins \
	  --features $(NEXT_FEATURES) --target-dir $(CARGO_TARGET_DIR)/next

# The baseline is committed because a shallow clone has no earlier commit to compare with.
.PHONY: lint-proto
lint-proto:
	@cd proto && buf lint && buf format -d --exit-code && buf breaking --against $(PROTO_BASELINE)
	@cd proto && buf build --exclude-source-info -o - | cmp -s - $(PROTO_BASELINE) \
	  || { echo 'proto/$(PROTO_BASELINE) is out of date; run `make proto-baseline`' >&2; exit 1; }

# rustdoc needs the metadata of every crate. With the two variables that `cargo clippy` sets, Cargo
# reuses Clippy's metadata instead of checking the workspace again. `--examples` selects the same
# features as in Clippy's run.
.PHONY: lint-rustdoc
lint-rustdoc:
	@RUSTC_WORKSPACE_WRAPPER=$$(rustc --print sysroot)/bin/clippy-driver \
	  CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__ \
	  RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps --keep-going \
	  --lib --bin haltgate --bin haltgate-bench --examples
