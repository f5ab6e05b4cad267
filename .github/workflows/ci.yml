# Runs the gate, .ci/run, for every change. See docs/internals/testing.md.
name: CI

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Pinned, because a new lint of Clippy would fail changes that have nothing to do with it.
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          # Without the commit of the latest release, the gate skips its manual and its rolling upgrade, and passes.
          fetch-depth: 0
          persist-credentials: false

      # The gate needs root only to install missing tools, so it can run as the runner's user after this.
      - name: Install the tools
        run: |
          sudo apt-get update
          sudo apt-get install --yes g++ git iproute2 make python3-venv xz-utils
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt

      - name: Cache the binary of the latest release
        uses: actions/cache@v5
        with:
          path: ~/.cache/zmesh-ci
          key: released-${{ hashFiles('.ci/steps/releases') }}

      - run: .ci/run
