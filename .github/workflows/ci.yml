name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  all:
    name: .ci/run
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with: { go-version: stable, cache: false }
      - uses: actions/setup-node@v4
        with: { node-version: 20 }
      # tests/s3/run installs SeaweedFS with it.
      - uses: mamba-org/setup-micromamba@v2
      - run: dirname "$MAMBA_EXE" >>"$GITHUB_PATH"
      # The scripts would install these, but only root may. The runner comes with Chrome.
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends mosquitto mosquitto-clients prometheus
      # The packages start services, whose ports the tests do not need but could collide with.
      - run: sudo systemctl stop mosquitto prometheus
      - run: rustup toolchain install stable --profile minimal --component clippy,rustfmt
      - run: .ci/run
        env:
          CHROMIUM_BIN: /usr/bin/google-chrome

  docs:
    name: cargo doc
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: cargo doc --locked --workspace --no-deps
        env:
          # The readers have the source, so a comment may name a private item.
          RUSTDOCFLAGS: -D warnings -A rustdoc::private_intra_doc_links

  minimum-rust:
    name: The oldest supported Rust
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" check --locked --workspace

  macos:
    name: macOS compiles
    runs-on: macos-14
    steps:
      - uses: actions/checkout@v4
      - run: cargo check --locked

  dependencies:
    name: Licences and advisories
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
