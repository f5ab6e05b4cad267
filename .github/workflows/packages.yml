# Builds the packages with deploy/release, and keeps them as artifacts of the run. It publishes nothing.
# See docs/operating/install.md.
name: Packages

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  # Pinned, because another version gives other files.
  RUSTUP_TOOLCHAIN: "1.95"

defaults:
  run:
    shell: bash

jobs:
  packages:
    name: ${{ matrix.system }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        include:
          # One job for both CPUs, because the npm launcher names only the platforms that are built with it.
          - system: linux
            runner: ubuntu-24.04
            targets: x86_64-unknown-linux-gnu aarch64-unknown-linux-gnu
          # Only the archive: the wheels, and the Debian and npm packages, are specific to Linux.
          - system: macos
            runner: macos-15
            targets: aarch64-apple-darwin
    env:
      TARGETS: ${{ matrix.targets }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Check that the tag names the version
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml

      - name: Install the tools for Linux
        if: matrix.system == 'linux'
        run: |
          sudo apt-get update
          sudo apt-get install --yes libc6-arm64-cross python3-venv qemu-user-static
          python3 -m venv target/tools
          target/tools/bin/pip install --requirement deploy/packages/requirements.txt
          echo "$PWD/target/tools/bin" >>"$GITHUB_PATH"

      # The scripts use flags that only GNU's tools have, and macOS comes with bash 3.2.
      - name: Install the tools for macOS
        if: matrix.system == 'macos'
        run: |
          brew install bash coreutils gnu-tar
          {
            echo "$(brew --prefix bash)/bin"
            echo "$(brew --prefix coreutils)/libexec/gnubin"
            echo "$(brew --prefix gnu-tar)/libexec/gnubin"
          } >>"$GITHUB_PATH"

      - name: Install Rust and mdBook
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target "${TARGETS// /,}"
          cargo install --locked mdbook --version '^0.5'

      - name: Build the packages
        env:
          # The maintainer of the Debian packages, from the variables of the repository.
          DEBEMAIL: ${{ vars.DEBEMAIL }}
          DEBFULLNAME: ${{ vars.DEBFULLNAME }}
        run: |
          read -ra targets <<<"$TARGETS"
          deploy/release "${targets[@]}"

      - name: Run the demo from the archive
        run: |
          host=$(rustc -vV | sed -n 's/^host: //p')
          tar xzf target/archives/zmesh-*-"$host".tar.gz -C "$RUNNER_TEMP"
          cd "$RUNNER_TEMP"/zmesh-*-"$host"
          ./zmesh demo

      - uses: actions/upload-artifact@v6
        with:
          name: zmesh-${{ matrix.system }}
          path: target/archives
          if-no-files-found: error
