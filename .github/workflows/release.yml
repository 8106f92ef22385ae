name: Release

# A tag such as v0.2.0 creates a draft release. A manual run on a branch only tests and builds the packages.
on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  # This overrides rust-toolchain.toml, so that a new Rust release cannot break the workflow.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    strategy:
      fail-fast: false
      matrix:
        # Each architecture is built natively, because `make dist` runs the binaries to generate the man pages.
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # arm64 is untested, so its failure does not hold back the release.
    continue-on-error: ${{ endsWith(matrix.runner, '-arm') }}
    # The packages contain Debian 12's glibc, with its licence notice and source code.
    container: rust:1.100.1-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: Check that the tag matches the version, and that its formats are recorded
        if: github.ref_type == 'tag'
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          test -s "tests/formats/${GITHUB_REF_NAME#v}/commit"

      # The archive has source packages only for current versions, so glibc is upgraded before it is linked.
      - name: Update glibc and install zstd
        run: |
          sed -i 's/^Types: deb$/Types: deb deb-src/' /etc/apt/sources.list.d/debian.sources
          apt-get update -q
          apt-get install -q -y libc6-dev zstd

      - uses: ./.github/actions/toolchain

      - name: Build the packages
        run: make dist MESH_COMMIT="$(echo "$GITHUB_SHA" | cut -c1-12)"

      # The LGPL requires the source code of the statically linked glibc to be offered with the binaries.
      - name: Download the source code of glibc
        working-directory: target/dist
        run: apt-get source -q --download-only "glibc=$(dpkg-query -W -f '${source:Version}' libc6-dev)"

      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.runner }}
          path: target/dist
          if-no-files-found: error

  install-on-ubuntu:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        format: [deb, tarball]
    runs-on: ${{ matrix.runner }}
    continue-on-error: ${{ endsWith(matrix.runner, '-arm') }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - uses: actions/download-artifact@v4
        with:
          name: dist-${{ matrix.runner }}
          path: dist

      - name: Install the Debian package
        if: matrix.format == 'deb'
        run: sudo apt-get update -q && sudo apt-get install -q -y ./dist/mesh_*.deb

      - name: Install the tarball
        if: matrix.format == 'tarball'
        run: |
          sudo tar -x -f dist/mesh-*-linux-*.tar.gz -C /usr/local --strip-components=1 --no-overwrite-dir
          sudo systemctl enable --now meshd

      - name: Serve a request with each runtime
        run: sudo tests/installed native docker

      - name: Print the log of meshd
        if: failure()
        run: uname -r && sudo journalctl --no-pager -u meshd

  install-on-debian:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - uses: actions/download-artifact@v4
        with:
          name: dist-ubuntu-24.04
          path: dist

      # .ci/setup insists on the eBPF toolchain.
      - uses: ./.github/actions/toolchain

      - name: Install, run, upgrade and remove the package in a Debian 13 virtual machine
        run: |
          .ci/setup vm package
          sudo --preserve-env=HOME,PATH tests/vm/run package "$PWD"/dist/mesh_*.deb

  build-macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: Build meshctl without the lab
        env:
          CARGO_PROFILE_RELEASE_STRIP: symbols
        run: |
          targets=(--target aarch64-apple-darwin --target x86_64-apple-darwin)
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal "${targets[@]}"
          cargo build --release --locked -p meshctl --no-default-features "${targets[@]}"
          target/aarch64-apple-darwin/release/meshctl --help

      - uses: actions/upload-artifact@v4
        with:
          name: macos-binaries
          path: target/*-apple-darwin/release/meshctl
          if-no-files-found: error

  # The script that collects the licence notices needs GNU tools and Debian's licence texts.
  package-macos:
    needs: build-macos
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - uses: actions/download-artifact@v4
        with:
          name: macos-binaries
          path: target

      - name: Build the tarballs
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
          control/daemon/packaging/dist-macos target target/dist

      - uses: actions/upload-artifact@v4
        with:
          name: dist-macos
          path: target/dist
          if-no-files-found: error

  publish:
    if: github.ref_type == 'tag'
    needs: [test, install-on-ubuntu, install-on-debian, package-macos]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      # The attestation is signed with the job's OIDC token.
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          path: artifacts

      - name: Collect the files
        run: |
          mkdir release
          for dir in artifacts/*; do cp "$dir"/* release; done
          cat artifacts/*/SHA256SUMS >release/SHA256SUMS
          cd release && sha256sum --check SHA256SUMS

      - uses: actions/attest-build-provenance@v3
        with:
          subject-path: release/*

      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "mesh ${GITHUB_REF_NAME#v}" \
            --notes 'See CHANGELOG.md. The arm64 packages and the macOS clients are untested.' release/*
