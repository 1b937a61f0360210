name: Packages

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  plan:
    runs-on: ubuntu-24.04
    outputs:
      builder: ${{ steps.plan.outputs.builder }}
    steps:
      - uses: actions/checkout@v6
      - id: plan
        run: scripts/release plan "$GITHUB_REF_NAME" >> "$GITHUB_OUTPUT"
      # A release needs the results of the rotation, with no open failure.
      - uses: actions/cache/restore@v5
        with:
          path: target/soak/*.json
          key: results-${{ github.run_id }}
          restore-keys: results-
          fail-on-cache-miss: true
      - run: scripts/soak --release --list

  packages:
    needs: plan
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The container provides Rust and glibc, so any runner gives the same packages.
    container: ${{ needs.plan.outputs.builder }}
    steps:
      - uses: actions/checkout@v6
      # The checkout belongs to the runner's user, and the build asks Git for the commit.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Cairn's image gets copies of these libraries, CAs and time zones, so they must be current.
      - run: apt-get update && apt-get install --yes python3 libc6 libgcc-s1 ca-certificates tzdata
        env:
          DEBIAN_FRONTEND: noninteractive
      - run: rustup component add llvm-tools
      - run: scripts/dev/advisories --update
      - run: scripts/package
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ runner.arch }}
          path: target/packages
          if-no-files-found: error

  release:
    needs: packages
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v8
        with:
          path: target/packages
      - run: scripts/release publish "$GITHUB_REF_NAME" target/packages
        env:
          GH_TOKEN: ${{ github.token }}
