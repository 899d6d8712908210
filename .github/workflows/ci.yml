# Each change: .ci/run with the oldest Python, and the tests with the others.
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
    name: Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.11", command: make build && .ci/run }
          - { python: "3.12", command: make test }
          - { python: "3.13", command: make test }
          - { python: "3.14", command: make test test-e2e }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
        with:
          python: ${{ matrix.python }}
      - run: ${{ matrix.command }}
      - if: matrix.python == '3.11'
        uses: actions/upload-artifact@v4
        with:
          name: documentation
          path: build/site
