# Runs the linters and the test suites that every change must pass.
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
      image: rust:1.95-bookworm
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
