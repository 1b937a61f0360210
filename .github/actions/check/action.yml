name: Check
description: Runs a command as root, with the pinned Rust, and with cached foreign crates and tools.

inputs:
  command:
    description: The command and its arguments, separated by spaces.
    required: true
  tools-key:
    description: The cache of tools is saved again whenever this changes.
    default: fixed

runs:
  using: composite
  steps:
    - uses: actions/setup-go@v6
      with:
        go-version: 1.26.8
        cache: false
    - uses: ./.github/actions/rust
    # Some installers need conda, which the runner's image has.
    - shell: bash
      run: echo "$CONDA/condabin" >> "$GITHUB_PATH"
    - uses: actions/cache@v5
      with:
        # The cache would lose the owners of Debian's files.
        path: |
          ~/.cache/cairn/*
          !~/.cache/cairn/debian-*
          ~/.cache/go-build
          ~/go/pkg/mod
        key: tools-${{ github.job }}-${{ hashFiles('scripts/install/**') }}-${{ inputs.tools-key }}
        restore-keys: tools-${{ github.job }}-${{ hashFiles('scripts/install/**') }}-
    # Some tests create namespaces and mounts, and none may be skipped. The runner's user saves the caches.
    - shell: bash
      env:
        COMMAND: ${{ inputs.command }}
      run: |
        trap 'sudo chown -R "$USER" . ~/.cache ~/.cargo ~/go || true' EXIT
        sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" $COMMAND
