"""Recordings of what a site from `quiesce init` does not store. Never change or delete one.

    repository/     the unencrypted repository of `quiesce up`, with encrypted users, `names/` and `keep_for_ms`
    config/         the accounts key
    index-build/    a repository whose only snapshot was taken while a DICTIONARY index was being built
    expected.json   what the cluster contained and answered

To record the formats of the working tree, run `.venv/bin/python -m tests.compat.upgrade.local_sites NAME`.
"""

from pathlib import Path

LOCAL_SITES = Path(__file__).resolve().parent
