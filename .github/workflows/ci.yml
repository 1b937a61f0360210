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
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - run: rustup toolchain install stable --profile default
      # scripts/install/kubernetes needs conda, which the runner's image has.
      - run: echo "$CONDA/condabin" >> "$GITHUB_PATH"
      # Some tests create namespaces and mounts, and none may be skipped.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: cargo install --locked cargo-audit
      # scripts/dev/advisories says why this one is accepted.
      - run: cargo audit --deny unsound --deny unmaintained --ignore RUSTSEC-2023-0071
