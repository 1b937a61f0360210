name: Packages

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  plan:
    runs-on: ubuntu-24.04
    outputs:
      builder: ${{ steps.plan.outputs.builder }}
    steps:
      - uses: actions/checkout@v6
      - id: plan
        run: scripts/release plan "$GITHUB_REF_NAME" >> "$GITHUB_OUTPUT"

  gate:
    needs: plan
    runs-on: ubuntu-24.04
    steps:
      # The last release is built from the history.
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      # The builds and the suite `production` need the space.
      - run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift
      - run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring
      - uses: ./.github/actions/check
        with:
          command: .ci/run --release

  packages:
    needs: plan
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The container provides Rust and the image's libraries, so any runner gives the same packages.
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
      # For the old glibc.
      - uses: mamba-org/setup-micromamba@v2
      - run: scripts/dev/advisories --update
      - run: scripts/package
      - run: scripts/release glibc target/packages
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ runner.arch }}
          path: target/packages
          if-no-files-found: error

  # CI tests other builds. This runs the files that are published, which all have the same binary.
  smoke:
    needs: packages
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - uses: actions/download-artifact@v8
        with:
          name: packages-${{ runner.arch }}
          path: packages
      - run: sudo dpkg --install packages/*.deb
      - run: cargo test --locked --package tests --test smoke
        env:
          CAIRN_BIN: /usr/bin/cairn
      - run: tar --extract --file packages/*.tar.gz --directory packages --strip-components 1 && packages/cairn --version
      - run: pipx run --spec ./packages/*.whl cairn --version
      - run: |
          docker load --input packages/*.image.tar
          docker run --detach --name cairn --pull never --network none "cairn:${GITHUB_REF_NAME#v}"
          docker exec cairn cairn ctl --dial-timeout 1m --command-timeout 1m put key value

  release:
    needs: [ci, gate, smoke]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v8
        with:
          path: target/packages
      - run: |
          buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<< "$GH_TOKEN"
          helm registry login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<< "$GH_TOKEN"
          scripts/release publish "$GITHUB_REF_NAME" target/packages "ghcr.io/$GITHUB_REPOSITORY_OWNER"
        env:
          GH_TOKEN: ${{ github.token }}
