name: Install Rust and the eBPF toolchain
description: >-
  CI and the release share this action, so that the packages contain the eBPF code that CI has tested. Without it,
  .ci/setup would take another compiler from Debian's packages, which Ubuntu lacks.

runs:
  using: composite
  steps:
    - shell: bash
      env:
        # The linker's LLVM must not be older than the nightly compiler's, so update both together.
        NIGHTLY: nightly-2026-03-15
        LINKER: v0.13.0
      run: |
        rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
        rustup toolchain install "$NIGHTLY" --profile minimal --component rust-src
        # The build looks for a toolchain named nightly.
        sysroot=$(rustc "+$NIGHTLY" --print sysroot)
        ln -sT "$sysroot" "${sysroot/$NIGHTLY/nightly}"
        curl -fsSL "https://github.com/aya-rs/bpf-linker/releases/download/$LINKER/bpf-linker-$(uname -m)-unknown-linux-musl.tar.zst" |
          tar --zstd -x -C "${CARGO_HOME:-$HOME/.cargo}/bin"
