name: Prepare
description: Python and the cache of the Rust build. The runner has Rust, Go, Java, Maven and Chromium.
inputs:
  python:
    description: The version of Python
    required: true
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version: ${{ inputs.python }}
    - uses: Swatinem/rust-cache@v2
      with:
        workspaces: core/native
    - name: Update the package lists, and allow the user namespaces of the chaos test
      shell: bash
      run: |
        sudo apt-get update
        sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
