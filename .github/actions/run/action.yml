name: Run as root
description: Installs Rust and micromamba, and runs a command as root, so that the tests with network namespaces and small disks are not skipped.
inputs:
  command:
    description: The command.
    required: true
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        rustup default "$version"
    # .ci/versions installs the other PostgreSQL versions with it.
    - uses: mamba-org/setup-micromamba@v2
    # PostgreSQL's user must be able to reach the checkout.
    - shell: bash
      run: |
        chmod o+x "$HOME"
        sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" "CARGO_HOME=$HOME/.cargo" ${{ inputs.command }}
