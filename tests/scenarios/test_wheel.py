"""The wheel of `make wheel` works without the source tree."""

from __future__ import annotations

import json
import os
import subprocess
import sysconfig
import venv
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.paths import ROOT
from tests.scenarios.cluster import free_port_range

pytestmark = pytest.mark.guide
PACKAGES = ("quiesce", "quiesce_core", "nodes", "coordinator", "quiesce_tools")


@pytest.fixture(scope="module")
def wheel() -> Path:
    subprocess.run(["make", "wheel"], cwd=ROOT, check=True)
    (built,) = (ROOT / "dist").glob("*.whl")
    return built


@pytest.fixture
def python(wheel: Path, tmp_path: Path) -> Path:
    """Return the interpreter of a new environment that contains the wheel, and not the source tree."""
    there = tmp_path / "venv"
    venv.create(there, symlinks=True)
    site = Path(sysconfig.get_path("purelib", vars={"base": str(there)}))
    ZipFile(wheel).extractall(site)
    # The dependencies are here already. The file beside them that adds the source tree is read only in their own
    # environment.
    (site / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return there / "bin" / "python"


def test_the_wheel_has_each_file_of_the_packages(wheel: Path) -> None:
    files = subprocess.run(["git", "ls-files", *PACKAGES], cwd=ROOT, capture_output=True, text=True, check=True)
    assert "manylinux" in wheel.name
    assert set(files.stdout.splitlines()) - set(ZipFile(wheel).namelist()) == set()


def test_a_cluster_of_the_wheel_is_backed_up_and_restored(python: Path, tmp_path: Path) -> None:
    environment = {"PATH": os.defpath, "HOME": str(tmp_path)}
    quiesce = [str(python), "-m", "quiesce_tools"]

    def run(*arguments: str) -> bytes:
        return subprocess.check_output([*quiesce, *arguments], env=environment, cwd=tmp_path)

    port = free_port_range(4)
    command = [*quiesce, "up", "--data", "cluster", "--first-port", str(port), "--output", "json"]
    # It also stops if its output is closed first, as here.
    with subprocess.Popen(command, env=environment, cwd=tmp_path, stdout=subprocess.PIPE) as up:
        try:
            assert up.stdout is not None
            assert any(json.loads(line)["type"] == "result" for line in up.stdout)
            environment |= {"QUIESCE_CLUSTER": f"127.0.0.1:{port + 1}", "QUIESCE_COORDINATOR": f"127.0.0.1:{port}"}
            run("databases", "create", "shop")
            run("backup")
        finally:
            up.terminate()
    assert b"Restored" in run("restore", "latest", "--repository", "cluster/repository", "--data", "restored")
