# The suites that take too long for each change.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target:
          - long
          - kubernetes
          - exhaustive
          - coverage
          - mutants
          - deaths
          - upgrade
          - simulate SEEDS=10000
          - histories
          - undos
          - nemesis MINUTES=30
          - interop LARGE=1
          - package
    steps:
      - uses: actions/checkout@v5
        with:
          # `make upgrade` builds the commit of the last version.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
        with:
          python: "3.11"
      - run: make ${{ matrix.target }}
      - if: matrix.target == 'coverage'
        uses: actions/upload-artifact@v4
        with:
          name: coverage
          path: build/coverage/html
