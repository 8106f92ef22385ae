name: CI

on:
  push:
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    # The tests need Linux 6.6 or newer and passwordless sudo, so they run on the virtual machine, not in a container.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      # .ci/setup takes the eBPF toolchain from Debian packages that Ubuntu lacks. It installs the other tools itself.
      - name: Install Rust and the eBPF toolchain
        shell: bash
        run: |
          rustup toolchain install stable --profile minimal --component clippy,rustfmt
          rustup toolchain install nightly --profile minimal --component rust-src
          curl -fsSL https://github.com/aya-rs/bpf-linker/releases/latest/download/bpf-linker-x86_64-unknown-linux-musl.tar.zst |
            tar --zstd -x -C "$HOME/.cargo/bin"

      # This step runs outside the checkout, whose .cargo/config.toml would link the tool statically.
      - name: Install cargo-deny
        working-directory: ${{ runner.temp }}
        run: cargo install --locked cargo-deny

      - name: Run the lints and the tests
        run: .ci/run
