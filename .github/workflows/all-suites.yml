# Runs the linters and every test suite in tests/suites.toml, weekly and before a release. A suite
# that cannot run fails, unless SKIP lists it.
name: All suites

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  # This job also fills the build cache for the suites.
  ci:
    uses: ./.github/workflows/ci.yml

  list:
    runs-on: ubuntu-24.04
    env:
      # GitHub's runners have neither the conformance data nor cgroup v1, and there is no previous
      # release yet. See "Releases" in CONTRIBUTING.md.
      SKIP: vectors recordings kubernetes packaged-chart previous-release
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: |
          suites=$(scripts/run-suites names)
          echo "suites=$suites" >> "$GITHUB_OUTPUT"
          echo "::warning::These suites are not run: $SKIP"

  suite:
    needs: [ci, list]
    if: ${{ !cancelled() }}
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      options: --init --privileged
    env:
      CARGO_INCREMENTAL: "0"
      STORAGE_DRIVER: vfs
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: make test SUITE=${{ matrix.suite }}
