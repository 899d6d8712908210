# Runs the suites of .ci/run as parallel jobs: all of them with the oldest Python, and the main ones with newer versions.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.suite }} (Python ${{ matrix.python }})
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11"]
        suite: [lint, test, oldest-client, extended, chaos-and-interop, faults-and-demo]
        include:
          - { python: "3.12", suite: test }
          - { python: "3.13", suite: test }
          - { python: "3.14", suite: test }
          - { python: "3.14", suite: extended }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
        with:
          python: ${{ matrix.python }}
      - run: make build && .ci/run ${{ matrix.suite }}
      - if: matrix.suite == 'lint'
        uses: actions/upload-artifact@v4
        with:
          name: documentation
          path: build/site
