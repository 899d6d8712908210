name: Prepare
description: The toolchains, and the cache of the Rust build. The runner has Maven and Chromium.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v7
      with:
        python-version-file: .python-version
    - uses: actions/setup-go@v7
      with:
        go-version-file: examples/go/go.mod
    - uses: actions/setup-java@v6
      with:
        distribution: temurin
        java-version: "25"
    - uses: actions/setup-node@v7
      with:
        node-version: "26"
    - name: Install Rust, and a GCC that supports C23
      shell: bash
      run: |
        rustup toolchain install 1.100 --component clippy,rustfmt
        rustup default 1.100
        sudo update-alternatives --install /usr/bin/cc cc /usr/bin/gcc-14 100
    - uses: Swatinem/rust-cache@v2
      with:
        workspaces: core/native
    - name: Update the package lists, and allow the user namespaces of the chaos test
      shell: bash
      run: |
        sudo apt-get update
        sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
