# Everything that is built, tested or shown starts here. On a Debian machine with rustup,
# `make demo` and `make test` need nothing done before them.
#
# One profile (dev) and one target folder for demo, tests and tools: RocksDB is compiled once.
# The variables below are part of cargo's fingerprint. Builds outside make use `eval "$(make -s env)"`.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-print-directory --no-builtin-rules

CACHE := $(HOME)/.cache/haltgate
VENV := $(CACHE)/venv

export CC := ccache gcc
export CXX := ccache g++
export CCACHE_DIR ?= $(HOME)/.cache/ccache
export CARGO_TARGET_DIR ?= $(CACHE)/target
export PATH := $(VENV)/bin:$(HOME)/.cargo/bin:$(PATH)

STEP := scripts/step
BASELINE := baseline.binpb

# Cargo resolves features over the packages it is given. All of them every time, or the demo, the
# tests and the tools would each compile their own tokio.
BUILD := cargo build --locked --workspace --bins
# The same with one made-up version of the rules more, for tests of rolling upgrades: `machine` and what is above it are
# compiled once more, beside the others, and the binary has a folder of its own. `scripts/simulate bugs` uses the same crates.
NEXT := env CARGO_BUILD_BUILD_DIR=$(CARGO_TARGET_DIR) $(BUILD) --features machine/made-up-version,store/planted-bugs \
  --target-dir $(CARGO_TARGET_DIR)/next
CLIPPY := cargo clippy --locked --workspace --all-targets -- -D warnings
# Every link in a doc comment leads somewhere.
DOC := env RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --quiet

.PHONY: help
help: ## this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 18

.PHONY: env
env: ## the variables of a build, for `eval "$(make -s env)"`
	@printf 'export CC=%q CXX=%q CCACHE_DIR=%q CARGO_TARGET_DIR=%q PATH=%q\n' \
	  "$$CC" "$$CXX" "$$CCACHE_DIR" "$$CARGO_TARGET_DIR" "$$PATH"

# --- set-up -----------------------------------------------------------------------------------------

.PHONY: setup
setup: ## install what building and testing need; quick when it is there
	@scripts/setup build test

.PHONY: setup-build
setup-build:
	@scripts/setup build

# --- build and show ---------------------------------------------------------------------------------

.PHONY: build
build: setup-build ## the binary `haltgate`
	@$(STEP) build $(BUILD)

.PHONY: build-next
build-next: setup-build ## the binary of a made-up next release, for tests of two builds in one cluster
	@$(STEP) build-next $(NEXT)

# RocksDB is the one that `build` has made. The cargo that is asked for it must not see ROCKSDB_STATIC: it would build all anew.
.PHONY: release
release: build ## the same optimized as a whole, in a folder of its own; a quarter of an hour
	@ROCKSDB_LIB_DIR=$$($(BUILD) -q --message-format json | grep -oP '"out_dir":"\K[^"]*/librocksdb-sys-[^"]*') \
	  ROCKSDB_STATIC=1 $(STEP) release $(BUILD) --release

.PHONY: demo
demo: build ## three nodes stop a runaway agent, lose their leader, and prove what they decided
	@$(CARGO_TARGET_DIR)/debug/haltgate demo

.PHONY: bench
bench: release ## the tables of docs/internals/performance.md, beside Redis and etcd: medians of REPEATS=5, BEFORE=binary compares
	@scripts/setup bench
	@scripts/bench $(or $(REPEATS),5)

.PHONY: figures
figures: ## lines, circles, lengths, places per setting and RPC; REF=commit, PLACES=1 to name them
	@scripts/code-metrics $(if $(PLACES),--places) $(REF)

.PHONY: dist
dist dist-check: export HALTGATE_BIN := $(CARGO_TARGET_DIR)/release/haltgate
dist: setup release ## what people install, in dist/: tar, .deb, wheels, chart, image where buildah is
	@scripts/dist

.PHONY: dist-check
dist-check: dist ## each of them installed where no compiler is, and tried; minutes, as root
	@scripts/dist-check

# --- checks -----------------------------------------------------------------------------------------

.PHONY: test
test: setup ## everything that CI checks, cheapest first
	@$(STEP) format   cargo fmt --all -- --check
	@$(STEP) protobuf $(MAKE) proto
	@$(STEP) deny     scripts/deny
	@$(STEP) operate  scripts/monitoring
	@$(STEP) chart    scripts/chart
	@$(STEP) clippy   $(CLIPPY)
	@$(STEP) doc      $(DOC)
	@$(STEP) build    $(BUILD)
	@$(STEP) build-next $(NEXT)
	@$(STEP) tests    scripts/tests
	@$(STEP) simulation scripts/simulate 0..200
	@$(STEP) planted  scripts/simulate bugs
	@$(STEP) chaos    scripts/chaos
	@$(STEP) fuzz     scripts/fuzz --smoke
	@$(STEP) doctests cargo test --locked --workspace --doc -q
	@$(STEP) surface  scripts/integration

.PHONY: simulate
simulate: setup ## SEEDS=1000 seeds of the simulation that tests/simulation-results.log does not have yet; a second each
	@scripts/simulate more $(or $(SEEDS),1000)

.PHONY: chaos
chaos: setup build ## real nodes under faults, going on from chaos/results.log; an hour, as root; RUN="--all" or other arguments
	@scripts/chaos more $(or $(RUN),--seeds 12 --minutes 5)

.PHONY: fuzz
fuzz: setup ## every parser and inspector under libFuzzer, going on from its ledger; hours; RUNS=n, TARGETS="shell sql"
	@scripts/fuzz $(if $(RUNS),--runs $(RUNS)) $(TARGETS)

.PHONY: storm
storm: build ## 400,000 sessions due at once, on three real nodes; some minutes
	@cargo nextest run --locked --workspace --run-ignored only --no-capture -E 'test(/(^|::)storm_/)'

.PHONY: room
room: build ## what others feel of a hostile identity at each door; minutes, quiet machine; ATTACK=watches for one
	@cargo nextest run --locked --workspace --run-ignored only --no-capture -E 'binary(proc) & test(/^room::$(ATTACK)/)'

.PHONY: operate
operate: setup build ## all that people touch, for real: alerts, runbooks, dashboards, console, chart, packages; an hour, as root
	@$(STEP) rules    scripts/monitoring
	@$(MAKE) --jobs=2 --keep-going operate-waits operate-works

# What waits for alerts leaves the processors to the rest.
.PHONY: operate-waits operate-works
operate-waits:
	@$(STEP) alerts   scripts/monitoring all

operate-works: build-next
	@$(STEP) thresholds scripts/monitoring thresholds
	@$(STEP) console  scripts/console
	@$(STEP) chart    scripts/chart all
	@$(STEP) dist     scripts/dist
	@$(STEP) packages scripts/dist-check

.PHONY: chart
chart: setup build ## the image, and the Helm chart's pods through their life, under podman; minutes, as root
	@scripts/chart all

.PHONY: surface
surface: setup build ## the Python SDK with every framework, and real clients, in their newest versions; half an hour
	@scripts/integration all

.PHONY: console-check
console-check: setup build ## the console in a real browser, on three real nodes; minutes
	@scripts/console

.PHONY: fmt
fmt: ## format the sources
	@cargo fmt --all
	@cd proto && buf format -w

.PHONY: lint
lint: setup ## format, protobuf, clippy and doc comments only
	@$(STEP) format   cargo fmt --all -- --check
	@$(STEP) protobuf $(MAKE) proto
	@$(STEP) clippy   $(CLIPPY)
	@$(STEP) doc      $(DOC)

.PHONY: deny
deny: setup ## licences, sources and known flaws of what we depend on
	@scripts/deny

# The image is kept in the repository because a shallow clone has no earlier commit to compare with.
# The last line makes every new field part of it, so that it is protected from its first commit on.
.PHONY: proto
proto:
	@cd proto && buf lint && buf format -d --exit-code && buf breaking --against $(BASELINE)
	@cd proto && buf build --exclude-source-info -o - | cmp -s - $(BASELINE) \
	  || { echo 'proto/$(BASELINE) is behind the .proto files: run `make proto-baseline`' >&2; exit 1; }

.PHONY: proto-baseline
proto-baseline: setup ## take additions into the image that breaking changes are checked against
	@cd proto && buf lint && buf breaking --against $(BASELINE)
	@cd proto && buf build --exclude-source-info -o $(BASELINE)
