# Runs the linters and the test suites that every change must pass, and the demonstration on macOS.
name: CI

on:
  push:
    branches: [main]
  pull_request:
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
      image: rust:1.100-bookworm
      # The tests trace processes, and they need an init process that reaps orphans.
      options: --init --privileged
    env:
      CARGO_INCREMENTAL: "0"
      STRICT: "1"
      # The conformance data is not in the repository.
      SKIP: vectors
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - name: Run the demonstration with the system's own Bash and Make
        run: PATH=/usr/bin:/bin make demo
