name: CI

on:
  push:
    branches: ["**"]
  pull_request:
  # release.yml calls this workflow for tags.
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  # This overrides rust-toolchain.toml, so that a new Rust release cannot break the workflow.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  ci:
    # The tests need Linux 6.6 or newer and passwordless sudo, so they run on the virtual machine, not in a container.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - uses: ./.github/actions/toolchain

      # This step runs outside the checkout, whose .cargo/config.toml would link the tool statically.
      - name: Install cargo-deny
        working-directory: ${{ runner.temp }}
        run: cargo install --locked cargo-deny@0.19.0

      - name: Run the lints and the tests
        run: .ci/run

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy

      - name: Lint meshctl without the lab
        run: cargo clippy --locked -p meshctl --no-default-features -- -D warnings

      # `meshctl cp` confines an untrusted archive with different code than on Linux.
      - name: Test meshctl cp
        run: cargo test --locked -p meshctl --no-default-features commands::container::cp
