"""Builds an earlier version beside this one, and runs daemons of it."""

import os
import re
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from dev.harness.daemon import Daemon
from dev.harness.paths import ROOT

# A heading of CHANGELOG.md, with the commit of the version if it was published, and the level below it.
_HEADING = re.compile(r"^## (\S+)(?: \(([0-9a-f]{40})\))?.*\n\nCluster level (\d+)\.$", re.MULTILINE)


class VersionUnavailable(Exception):
    """A version cannot be built here. The message says why."""


@dataclass(frozen=True, slots=True)
class Release:
    """A version in CHANGELOG.md. `commit` is empty if it has not been published."""

    version: str
    commit: str
    level: int


def read_releases() -> dict[str, Release]:
    """Return the releases in CHANGELOG.md by their versions, newest first."""
    headings = _HEADING.findall((ROOT / "CHANGELOG.md").read_text())
    return {version: Release(version, commit, int(level)) for version, commit, level in headings}


@dataclass(frozen=True, slots=True)
class Build:
    """A version that can be started."""

    name: str
    directory: Path = ROOT
    python: str = sys.executable
    environment: Mapping[str, str] = field(default_factory=dict)

    def daemon(self, like: Daemon) -> Daemon:
        """Return a process of this version with the arguments and the log of another one."""
        environment = {**os.environ, **self.environment}
        # A plain daemon is forked from a launcher, which has imported the code of this version already.
        through = ["env"] if self.environment else []
        return Daemon(
            like.arguments,
            like.log,
            through=through,
            directory=self.directory,
            python=self.python,
            environment=environment,
        )


def build_version(version: str, commit: str) -> Build:
    """Build a commit in `build/VERSION`, unless that was done earlier.

    If that path is a symbolic link, it must point to a finished build, which is used without being changed.

    Raises:
        VersionUnavailable: the clone lacks the commit, or the build failed.
    """
    directory = ROOT / "build" / version
    build = Build(version, directory, str(directory / ".venv" / "bin" / "python"))
    if directory.is_symlink():
        return build
    if _git("cat-file", "-e", f"{commit}^{{commit}}") != 0:
        raise VersionUnavailable(f"this clone lacks the commit of version {version}: git fetch --unshallow")
    if not directory.exists():
        _git("worktree", "prune")
        if _git("worktree", "add", "--detach", str(directory), commit) != 0:
            raise VersionUnavailable(f"git cannot check out version {version} in {directory}")
    print(f"Building version {version} in {directory}. The first time takes some minutes.", flush=True)
    if subprocess.run(["make", "build", f"PYTHON={sys.executable}"], cwd=directory, check=False).returncode != 0:
        raise VersionUnavailable(f"version {version} cannot be built")
    return build


def _git(*arguments: str) -> int:
    return subprocess.run(["git", *arguments], cwd=ROOT, stderr=subprocess.DEVNULL, check=False).returncode
