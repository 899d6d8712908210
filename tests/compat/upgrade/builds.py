"""The versions between which nodes are exchanged: the last one, this one, and the next one."""

from __future__ import annotations

import re
import shutil
from dataclasses import replace
from pathlib import Path

from dev.harness.builds import Build, VersionUnavailable, build_version
from dev.harness.paths import ROOT
from quiesce_node.levels import FIRST_LEVEL, LEVEL

_RELEASED = re.compile(r"^## (\S+) \(([0-9a-f]{40})\)\n\nCluster level (\d+)\.$", re.MULTILINE)
# A node starts its workers with this interpreter, and so with the code that belongs to it.
_WORKERS = """
import sys

sys.executable = {python!r}
"""


def list_published_versions() -> dict[str, tuple[str, int]]:
    """Return the commit and the cluster level of each published version in CHANGELOG.md, the latest first."""
    rows = _RELEASED.findall((ROOT / "CHANGELOG.md").read_text())
    return {version: (commit, int(level)) for version, commit, level in rows}


def last_version() -> Build:
    """Build the last published version of CHANGELOG.md beside this one, unless that was done earlier.

    Raises:
        VersionUnavailable: there is none, it is too old for a rolling upgrade, or the clone lacks its commit.
    """
    version, (commit, level) = next(iter(list_published_versions().items()), ("", ("", 0)))
    if level < FIRST_LEVEL:
        raise VersionUnavailable("no published version can run in a cluster with this one")
    return build_version(version, commit)


def next_version(scratch: Path) -> Build:
    """Return a copy of the code of the nodes that supports one more level."""
    levels = shutil.copytree(ROOT / "nodes" / "quiesce_node", scratch / "quiesce_node") / "levels.py"
    levels.write_text(levels.read_text().replace(f"\nLEVEL = {LEVEL}\n", f"\nLEVEL = {LEVEL + 1}\n"))
    return Build("next", scratch, environment={"PYTHONPATH": str(scratch)})


def without_restart(older: Build, newer: Build, scratch: Path) -> Build:
    """Return the older version as it runs after the newer one was installed: it starts workers of the newer one."""
    # With `python -m`, the current directory would come first, and it has the code of the older version.
    environment = {"PYTHONSAFEPATH": "1", **_at_start(scratch, _WORKERS.format(python=newer.python))}
    return replace(older, name=f"{older.name}*", environment=environment)


def _at_start(scratch: Path, code: str) -> dict[str, str]:
    """Return the environment in which Python runs this code at its start."""
    scratch.mkdir()
    (scratch / "sitecustomize.py").write_text(code)
    return {"PYTHONPATH": str(scratch)}
