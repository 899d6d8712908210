"""The versions between which nodes are exchanged: the last one, this one, and the next one."""

import shutil
from dataclasses import replace
from pathlib import Path

from dev.harness.builds import Build, build_version, read_releases
from dev.harness.paths import ROOT
from quiesce_node.levels import LEVEL

# A node starts its workers with this interpreter, and so with the code that belongs to it.
_WORKERS = """
import sys

sys.executable = {python!r}
"""


def last_version() -> tuple[Build, int]:
    """Build the published version that precedes this one in CHANGELOG.md. Return it with its cluster level.

    The first heading of the changelog describes this version, whether it is published or not.

    Raises:
        VersionUnavailable: the clone lacks the commit, or the build failed.
    """
    _this, *earlier = read_releases().values()
    last = next(release for release in earlier if release.commit)
    return build_version(last.version, last.commit), last.level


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
