# The suites that take too long for each change, and the audit, whose result changes even if the code does not.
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
          - test-all
          - kubernetes
          - test-exhaustive
          - coverage
          - test-mutants
          - test-crashes
          - test-power-cuts
          - test-upgrade
          - test-grpcio
          - test-simulation SEEDS=10000
          - test-backup-histories
          - test-undos
          - test-slow-networks
          - test-disk-damage
          - test-costly-requests MINUTES=10
          - test-fuzz
          - test-chaos MINUTES=30
          - test-chaos MINUTES=15 STANDBY=1
          - test-chaos MINUTES=15 LEARNER=1
          - test-interop LARGE=1
          - package
          - audit
    steps:
      - uses: actions/checkout@v7
        with:
          # `make test-upgrade` builds the commit of the last version.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - if: matrix.target == 'kubernetes'
        run: sudo apt-get install --yes mmdebstrap debian-archive-keyring
      - if: matrix.target == 'audit'
        run: cargo install --locked cargo-deny@0.22.3
      - name: Prepare for power cuts, which need root
        if: matrix.target == 'test-power-cuts' || matrix.target == 'test-mutants'
        run: |
          sudo apt-get install --yes xfsprogs
          make install-tools
          echo "AS_ROOT=1" >> "$GITHUB_ENV"
      # With `shell: bash`, a pipeline fails if any of its commands does.
      - shell: bash
        timeout-minutes: 170
        run: ${AS_ROOT:+sudo --preserve-env} make ${{ matrix.target }} 2>&1 | tee /tmp/nightly.log
      - name: Collect the logs, also those of the daemons
        if: always()
        run: |
          mkdir -p build
          find /tmp build \( -name '*.log' -o -name history.txt \) -not -name '[0-9][0-9][0-9][0-9]*' -type f -readable 2>/dev/null |
            tar --create --gzip --file logs.tar.gz --files-from -
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: logs of ${{ matrix.target }}
          path: logs.tar.gz
      - if: matrix.target == 'coverage'
        uses: actions/upload-artifact@v7
        with:
          name: coverage
          path: build/coverage/html

  report:
    name: Open an issue
    needs: suite
    if: failure()
    runs-on: ubuntu-24.04
    permissions:
      issues: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
      TITLE: The nightly tests fail
      BODY: "Commit ${{ github.sha }}. Logs: ${{ github.server_url }}/${{ github.repository }}/actions/runs/${{ github.run_id }}"
    steps:
      - run: |
          number=$(gh issue list --search "in:title \"$TITLE\"" --json number --jq '.[0].number // empty')
          if [ -n "$number" ]; then
            gh issue comment "$number" --body "$BODY"
          else
            gh issue create --title "$TITLE" --body "$BODY"
          fi
