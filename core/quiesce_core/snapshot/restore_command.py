"""Formats the `quiesce restore` commands that errors and conditions suggest."""

import shlex
from collections.abc import Sequence

from quiesce.v1.node_pb2 import RestoreExclusions


def format_restore(selection: Sequence[str], repository: str, exclusions: RestoreExclusions, *, standby: bool) -> str:
    """Return a command. `selection` contains the words that select the recovery point."""
    words = ["quiesce", "restore", *selection]
    if repository:
        words += ["--repository", repository]
    for name in exclusions.databases:
        words += ["--without-database", name]
    for name in exclusions.indexes:
        words += ["--without-index", name]
    if exclusions.staging:
        words.append("--staging")
    elif exclusions.users:
        words.append("--without-users")
    if exclusions.revocations:
        words.append("--without-revocations")
    if standby:
        words.append("--standby")
    return shlex.join(words)
