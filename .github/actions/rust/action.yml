name: Rust
description: Installs the pinned Rust, and caches the foreign crates.

runs:
  using: composite
  steps:
    # Warnings are errors, and each new Rust brings new ones.
    - shell: bash
      run: |
        rust=$(cat .github/rust-version)
        rustup toolchain install "$rust" --profile minimal --component clippy,rustfmt
        rustup default "$rust"
    - uses: Swatinem/rust-cache@v2
