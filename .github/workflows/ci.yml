# Runs the suites of .ci/run as parallel jobs.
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
    name: ${{ matrix.suite }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        suite: [lint, test, extended, chaos-and-interop, faults-and-demo]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run ${{ matrix.suite }}
      - if: matrix.suite == 'lint'
        uses: actions/upload-artifact@v7
        with:
          name: documentation
          path: build/site
