name: CI

on:
  push:
    branches: [main]
  pull_request:
  # New advisories appear without a change.
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

jobs:
  tests:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      # Warnings are errors, and each new Rust brings new ones.
      - run: |
          rust=$(cat .github/rust-version)
          rustup toolchain install "$rust" --profile minimal --component clippy,rustfmt
          rustup default "$rust"
      # scripts/install/kubernetes needs conda, which the runner's image has.
      - run: echo "$CONDA/condabin" >> "$GITHUB_PATH"
      # Some tests create namespaces and mounts, and none may be skipped.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
      - run: scripts/dev/advisories --update
