# Runs `make lint test` for every change. The weekly run finds new security advisories.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1-bookworm
      # The tests trace processes, and they need an init process that reaps orphans.
      options: --init --privileged
    env:
      CARGO_INCREMENTAL: "0"
      HALTGATE_ADVISORIES: required
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Trust the checkout, which belongs to the runner's user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install micromamba, which provides RocksDB and actionlint
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Read the compiler version
        id: rust
        run: echo "version=$RUST_VERSION" >> "$GITHUB_OUTPUT"
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/haltgate
            /usr/local/cargo/bin/cargo-nextest
            /usr/local/cargo/registry
          key: ci-${{ steps.rust.outputs.version }}-${{ hashFiles('Cargo.lock', 'scripts/setup') }}
      - run: .ci/run
