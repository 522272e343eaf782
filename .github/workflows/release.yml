# Builds the packages for a tag such as v1.0.0-rc.2 and attaches them to a draft release. A manual run
# builds the packages without creating a release. See "Releases" in CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag matches the version in Cargo.toml
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml

  test:
    needs: version
    uses: ./.github/workflows/all-suites.yml

  linux:
    needs: version
    strategy:
      fail-fast: false
      matrix:
        include:
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    container:
      # Buildah needs the privileges.
      image: rust:1.100-bookworm
      options: --init --privileged
    env:
      STORAGE_DRIVER: vfs
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Trust the checkout, which belongs to the runner's user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install micromamba, which provides a compiler for an older glibc
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: apt-get update && apt-get install -y --no-install-recommends buildah
      - run: make dist
      - name: Install the package and run the demonstration
        run: apt-get install -y ./dist/*.deb && haltgate demo
      - name: Collect the packages for this architecture
        run: |
          mkdir assets
          mv dist/{*.tar.gz,*.deb,haltgate_server-*.whl,npm/haltgate-server-*} assets
          mv dist/haltgate-image.tar "assets/haltgate-image-$(uname -m).tar"
      - name: Collect the SDKs, the chart and the SBOM
        if: matrix.arch == 'x86_64'
        run: |
          mv dist/{*.whl,*.tgz,haltgate.cdx.json} assets
          # The TypeScript SDK would otherwise have the same file name as the chart.
          mv dist/npm/*.tgz assets/haltgate-typescript-sdk.tgz
      - uses: actions/upload-artifact@v4
        with:
          name: linux-${{ matrix.arch }}
          path: assets
          if-no-files-found: error

  macos:
    needs: version
    runs-on: macos-15
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: cargo build --locked --profile dist --package haltgate --features jemalloc
      - run: target/dist/haltgate demo
      - name: Build the archive
        run: |
          name=haltgate-$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          mkdir -p assets "$name/bin" "$name/share/doc/haltgate"
          cp target/dist/haltgate "$name/bin"
          scripts/release/collect-licenses | cat NOTICE LICENSE - > "$name/share/doc/haltgate/copyright"
          tar -czf assets/haltgate-aarch64-macos.tar.gz "$name"
      - uses: actions/upload-artifact@v4
        with:
          name: macos-aarch64
          path: assets
          if-no-files-found: error

  draft:
    if: github.event_name == 'push'
    needs: [test, linux, macos]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          path: assets
          merge-multiple: true
      - name: Create the draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          (cd assets && sha256sum -- *) > SHA256SUMS
          options=(--draft --verify-tag --generate-notes)
          [[ $GITHUB_REF_NAME != *-* ]] || options+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" "${options[@]}" SHA256SUMS assets/*
