# A tag such as v0.1.0 makes a draft release with the packages and their checksums (CONTRIBUTING.md, "Releases").
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  packages:
    runs-on: ubuntu-24.04
    # Debian has musl for both architectures.
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: packaging/release-notes "$GITHUB_REF_NAME" >notes.txt
      - run: |
          dpkg --add-architecture arm64
          apt-get update
          apt-get install -y musl-dev musl-dev:arm64 gcc-aarch64-linux-gnu
          rustup target add x86_64-unknown-linux-musl aarch64-unknown-linux-musl
      - run: NATS_SERVER_GIT_COMMIT=$(echo "$GITHUB_SHA" | cut -c1-7) packaging/build
      - name: Install the package and start its binary
        run: |
          apt-get install -y ./target/packages/*_amd64.deb
          nats-server --version
          runuser -u nats -- nats-server -t -c /etc/nats-server.conf
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: |
            notes.txt
            target/packages

  draft:
    needs: [ci, packages]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with: { name: release }
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.txt target/packages/*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
