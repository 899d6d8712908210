"""The standard Python tools work in a checkout, and never ask a registry for our distributions. This needs PyPI."""

import os
import re
import shutil
import subprocess
import sys
import venv
from collections.abc import Iterator
from http import HTTPStatus
from pathlib import Path

import pytest

from dev.harness.cloud_servers import HttpAnswer, serving_http
from dev.harness.paths import ROOT

pytestmark = pytest.mark.timeout(600)
PYPI = "https://pypi.org/simple"


def run(command: str, directory: Path = ROOT, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a command with the tools of this environment. Its standard error is part of `stdout`."""
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"} | variables
    return subprocess.run(
        command.split(),
        cwd=directory,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


@pytest.fixture
def requested_names(monkeypatch: pytest.MonkeyPatch) -> Iterator[set[str]]:
    """Points pip and uv to a registry that records each requested name, and redirects all but ours to PyPI."""
    upstream = os.environ.get("PIP_INDEX_URL", PYPI).rstrip("/")
    names: set[str] = set()

    def redirect(_method: str, path: str, *_: object) -> HttpAnswer:
        names.add(path.strip("/"))
        status = HTTPStatus.NOT_FOUND if "quiesce" in path else HTTPStatus.FOUND
        return HttpAnswer(status, headers={"location": upstream + path})

    with serving_http(redirect) as address:
        for variable in ("PIP_INDEX_URL", "UV_DEFAULT_INDEX"):
            monkeypatch.setenv(variable, f"http://{address}")
        yield names


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        pytest.param("python -m pip install --dry-run --ignore-installed --no-build-isolation .", id="pip"),
        pytest.param("uv pip install --dry-run --reinstall .", id="uv"),
        pytest.param("uv lock --dry-run", id="workspace"),
    ],
)
def test_resolver_never_asks_the_registry_for_our_names(command: str, requested_names: set[str]) -> None:
    process = run(command)
    assert [name for name in requested_names if "quiesce" in name] == []
    assert process.returncode == 0, process.stdout
    # Only the core requires the first of these, and only the client requires the second.
    assert {"obstore", "grpcio-status"} <= requested_names


def test_lock_file_names_no_mirror() -> None:
    hosts = set(re.findall(r"://([^/]*)", (ROOT / "uv.lock").read_text()))
    assert hosts == {"pypi.org", "files.pythonhosted.org"}


@pytest.mark.long
def test_pytest_says_what_to_run_if_the_project_is_not_installed(tmp_path: Path) -> None:
    venv.create(tmp_path, symlinks=True)
    run(f"uv pip install --python {tmp_path} pytest").check_returncode()
    process = run(f"{tmp_path}/bin/pytest")
    [message] = process.stdout.splitlines()
    assert "`make test`" in message
    assert process.returncode


@pytest.mark.parametrize("directory", ["shop", "backups", "quiesce-data", "restored"])
def test_git_ignores_the_keys_of_the_readme_and_the_tutorial(directory: str) -> None:
    run(f"git check-ignore {directory}/certs/ca.key").check_returncode()


def list_missing_toolchains(directory: Path, versions: dict[str, str]) -> list[str]:
    """Return what the build misses on a machine whose only programs print these versions."""
    for name in ("bash", "uname"):
        (directory / name).symlink_to(str(shutil.which(name)))
    for name, version in versions.items():
        (directory / name).write_text(f"#!/bin/sh\necho {version}\n")
        (directory / name).chmod(0o755)
    process = run("dev/scripts/check_machine.sh", PATH=str(directory), PYTHON="")
    assert process.returncode
    return re.findall(r"missing: (.*)", process.stdout)


def test_build_names_each_missing_toolchain(tmp_path: Path) -> None:
    assert list_missing_toolchains(tmp_path, {"python3": "Python 3.15.1"}) == [
        "Python 3.14 (found: Python 3.15.1)",
        "Rust 1.100 or later (found: none)",
        "a C compiler (cc)",
    ]


@pytest.mark.parametrize(("version", "is_too_old"), [("1.65.0", True), ("1.99.0", True), ("1.100.0", False)])
def test_build_names_a_rust_that_is_too_old(tmp_path: Path, version: str, is_too_old: bool) -> None:
    missing = list_missing_toolchains(tmp_path, {"cargo": f"cargo {version}"})
    assert (f"Rust 1.100 or later (found: cargo {version})" in missing) == is_too_old


@pytest.mark.long
@pytest.mark.timeout(1_800)
def test_pip_installs_a_clone(tmp_path: Path) -> None:
    run(f"git clone . {tmp_path}/clone").check_returncode()
    venv.create(tmp_path / "venv", symlinks=True, with_pip=True)
    path = f"{tmp_path}/venv/bin:{os.environ['PATH']}"
    for command in ("pip install ./clone", "rm -rf clone", "quiesce init shop --host 127.0.0.1 --repository backups"):
        process = run(command, tmp_path, PATH=path, XDG_CONFIG_HOME=str(tmp_path))
        assert process.returncode == 0, process.stdout
