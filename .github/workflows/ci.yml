name: CI

on:
  push:
    branches: [main]
  pull_request:
  # For a tag, by packages.yml.
  workflow_call:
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
      - uses: ./.github/actions/check
        with:
          command: .ci/run

  arm64:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - run: cargo test --workspace --locked --no-fail-fast

  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - run: cargo build --locked
      - run: cargo test --locked --package tests --test smoke
        env:
          CAIRN_BIN: ${{ github.workspace }}/target/debug/cairn

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
      - run: scripts/dev/advisories --update
