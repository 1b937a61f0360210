name: Rotation

on:
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:
    inputs:
      arguments:
        description: The names of groups, suites or steps, or --minutes N

permissions:
  contents: read

# Each run continues from the results of the last one.
concurrency: rotation

jobs:
  rotation:
    runs-on: ubuntu-24.04
    steps:
      # The last release is built from the history.
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      # The long step of `production` needs the space.
      - run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift
      - run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring
      - uses: actions/cache/restore@v5
        with:
          path: target/rotation/*.json
          key: results-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: results-
      - uses: ./.github/actions/check
        timeout-minutes: 330
        with:
          command: scripts/test/system --rotation ${{ inputs.arguments || '--minutes 120' }}
          # Each run installs the tools of its own steps.
          tools-key: ${{ github.run_id }}
      - uses: actions/cache/save@v5
        if: always()
        with:
          path: target/rotation/*.json
          key: results-${{ github.run_id }}-${{ github.run_attempt }}
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: rotation-${{ github.run_attempt }}
          path: target/rotation
