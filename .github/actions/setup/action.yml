name: Set up
description: Installs Rust and micromamba in a Debian container.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        apt-get install --yes --no-install-recommends binutils bzip2 curl gcc kmod libc6-dev procps
        curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --default-toolchain none
        "$HOME/.cargo/bin/rustup" toolchain install
        echo "$HOME/.cargo/bin" >> "$GITHUB_PATH"
        # The build runs git to derive the version, but the checkout is owned by another user.
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
