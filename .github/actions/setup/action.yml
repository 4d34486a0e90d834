name: Set up
description: Prepares the container rust:1-bookworm for the scripts in .ci, which install the rest.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy llvm-tools rustfmt
        rustup target add wasm32-unknown-unknown
    - uses: actions/setup-node@v5
      with:
        node-version: 26
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
