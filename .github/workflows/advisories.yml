# The gateway faces the internet, so an advisory for hyper, h2 or rustls needs a release even if no code has changed.
name: Advisories

on:
  schedule:
    - cron: "17 5 * * *"
  workflow_dispatch:

permissions:
  contents: read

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
          rustup toolchain install stable --profile minimal --component clippy,rustfmt
          cargo install --locked cargo-deny

      - name: Check the dependencies against the RustSec database
        run: cargo deny --locked check advisories
