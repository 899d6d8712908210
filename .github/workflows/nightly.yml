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
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        command:
          - make test-long
          - env FLOOD_S=60 make test-long PARTS=floods
          - make kubernetes
          - make test-exhaustive
          - make coverage
          - make test-power-cuts
          - make test-grpcio
          - make test-fuzz
          - make package
          - make audit
          - .venv/bin/python -m tests.robustness mutants
          - .venv/bin/python -m tests.robustness crashes
          - .venv/bin/python -m tests.robustness simulation --count 10000
          - .venv/bin/python -m tests.robustness backup-histories
          - .venv/bin/python -m tests.robustness recovery-choices
          - .venv/bin/python -m tests.robustness undos --seed $GITHUB_RUN_ID
          - .venv/bin/python -m tests.robustness slow-networks --seed $GITHUB_RUN_ID
          - .venv/bin/python -m tests.robustness disk-damage
          - .venv/bin/python -m tests.robustness disk-damage --seed $GITHUB_RUN_ID
          - .venv/bin/python -m tests.robustness costly-requests --minutes 10
          - .venv/bin/python -m tests.robustness chaos --minutes 30
          - .venv/bin/python -m tests.robustness chaos --minutes 15 --standby
          - .venv/bin/python -m tests.robustness chaos --minutes 15 --learner
    steps:
      - uses: actions/checkout@v7
        with:
          # `make test-long` builds the commit of the last release.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - if: matrix.command == 'make kubernetes'
        run: sudo apt-get install --yes mmdebstrap debian-archive-keyring
      - if: matrix.command == 'make audit'
        run: cargo install --locked cargo-deny@0.22.3
      - if: contains(matrix.command, 'tests.robustness')
        run: make install-tools
      - name: Prepare for power cuts, which need root
        if: matrix.command == 'make test-power-cuts' || endsWith(matrix.command, 'mutants')
        run: |
          sudo apt-get install --yes xfsprogs
          make install-tools
          echo "AS_ROOT=1" >> "$GITHUB_ENV"
      # With `shell: bash`, a pipeline fails if any of its commands does.
      - shell: bash
        timeout-minutes: 170
        run: ${AS_ROOT:+sudo --preserve-env} ${{ matrix.command }} 2>&1 | tee /tmp/nightly.log
      - name: Collect the logs, also those of the daemons
        if: always()
        run: |
          mkdir -p build
          find /tmp build \( -name '*.log' -o -name history.txt \) -not -name '[0-9][0-9][0-9][0-9]*' -type f -readable 2>/dev/null |
            tar --create --gzip --file logs.tar.gz --files-from -
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ strategy.job-index }}
          path: logs.tar.gz
      - if: matrix.command == 'make coverage'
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
