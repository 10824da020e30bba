name: Set up
description: Installs Rust and micromamba. The make targets install everything else.
runs:
  using: composite
  steps:
    - run: rustup default 1.95.0 && rustup component add clippy rustfmt
      shell: bash
    - uses: mamba-org/setup-micromamba@v2
      if: runner.os == 'Linux'
    # Ubuntu restricts the user namespaces in which tests fill a disk.
    - run: sudo sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0
      if: runner.os == 'Linux'
      shell: bash
