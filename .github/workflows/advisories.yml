# The gateway faces the internet, so an advisory for hyper, h2 or rustls needs a release even if no code has changed.
name: Advisories

on:
  schedule:
    - cron: "17 5 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # This overrides rust-toolchain.toml, so that a new Rust release cannot break the workflow.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      # This step runs outside the checkout, whose .cargo/config.toml would link the tool statically.
      - name: Install Rust and cargo-deny
        working-directory: ${{ runner.temp }}
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
          cargo install --locked cargo-deny@0.19.0

      - name: Check the dependencies against the RustSec database
        run: cargo deny --locked check advisories
