"""The boxes of the lab, which `__init__.py` describes."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.paths import ROOT, program
from tests.compat.kubernetes.box import Box

# With this directory, the downloads, the image and the running Kubernetes stay for the next run.
_KEPT_DIRECTORY = os.environ.get("LAB")


@pytest.fixture(scope="session")
def lab_directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    program("mmdebstrap", "Debian's package mmdebstrap")
    if _KEPT_DIRECTORY:
        yield Path(_KEPT_DIRECTORY).absolute()
        return
    directory = tmp_path_factory.mktemp("lab")
    yield directory
    for archive in directory.glob("*.tar"):
        archive.unlink()


@pytest.fixture(scope="session")
def cluster_box(lab_directory: Path) -> Iterator[Box]:
    """A box with the image, container engines, and the programs of Kubernetes."""
    box = Box(lab_directory, "cluster")
    try:
        box.control("prepare")
        if not (lab_directory / "cluster" / "opt" / "quiesce").exists():
            box.control("image")
        box.control("up")
        yield box
    finally:
        try:
            (ROOT / "build" / "lab.log").write_text(box.control("logs"))
        finally:
            if not _KEPT_DIRECTORY:
                box.control("remove")


@pytest.fixture
def host(lab_directory: Path) -> Iterator[Box]:
    """A new Debian with systemd and Python, and without a compiler."""
    box = Box(lab_directory, "host")
    try:
        for action in ("remove", "prepare", "up"):
            box.control(action)
        box.wait_for("systemctl is-active multi-user.target")
        yield box
        box.run("journalctl --no-pager")
    finally:
        box.control("remove")
