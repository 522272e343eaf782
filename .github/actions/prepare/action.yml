name: Prepare
description: Installs micromamba and restores the build cache.

runs:
  using: composite
  steps:
    - name: Trust the checkout, which belongs to the runner's user
      shell: bash
      run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
    - name: Install micromamba, which provides RocksDB and actionlint
      uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - name: Read the compiler version
      id: rust
      shell: bash
      run: echo "version=$RUST_VERSION" >> "$GITHUB_OUTPUT"
    - uses: actions/cache@v4
      with:
        path: |
          ~/.cache/haltgate
          /usr/local/cargo/registry
        key: ci-${{ steps.rust.outputs.version }}-${{ hashFiles('Cargo.lock', 'scripts/setup') }}
