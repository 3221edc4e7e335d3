# Builds the packages for x86-64 and arm64. For a version tag, it also attaches them to a draft
# release, which a maintainer then publishes.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  package:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version." >&2
            exit 1
          fi

      - name: Install the tools
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends mold rpm
          rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$rust" --profile minimal
          rustup default "$rust"

      - name: Build the packages
        run: cargo xtask package

      - name: Install the tarball and run a service
        run: |
          sudo target/package/install.sh target/package/*.tar.gz
          sudo apt-get install --yes --no-install-recommends busybox-static
          python3 tests/support/harness/busybox.py save "$RUNNER_TEMP/busybox.tar" busybox:latest
          sudo shoal image load --input "$RUNNER_TEMP/busybox.tar"
          sudo shoal swarm init --advertise-addr "$(hostname -I | cut -d ' ' -f 1)"
          sudo timeout 120 shoal service create --name smoke busybox sleep 600

      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.runner }}
          path: target/package/shoal*
          if-no-files-found: error

  release:
    if: github.ref_type == 'tag'
    needs: package
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true

      - name: Write one checksum file for both architectures
        working-directory: dist
        run: |
          cp ../deploy/install.sh .
          sha256sum shoal* install.sh >SHA256SUMS

      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." dist/*
