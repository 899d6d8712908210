"""The wheels of `make wheel` work without the source tree, and the client's wheel works alone.

The servers run with the minimum versions of their dependencies, and the client with the latest. This needs PyPI.
"""

import os
import subprocess
import sys
import venv
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.metadata import distributions, version
from pathlib import Path
from zipfile import ZipFile

import pytest

from dev.harness.cluster import free_port_range
from dev.harness.daemon import Daemon
from dev.harness.paths import ROOT, locate_module
from tests.support.pages.steps import program, with_ports

pytestmark = [pytest.mark.xdist_group("wheels"), pytest.mark.timeout(600)]
WHEEL_PACKAGES = {
    "quiesce": ["quiesce"],
    "quiesce_core": ["quiesce_core"],
    "quiesce_server": ["quiesce_node", "quiesce_coordinator", "quiesce_cli"],
}
_MATCHES_PROGRAM = """
from quiesce import Client
from quiesce.errors import NotApplied

with Client("127.0.0.1:7101") as client:
    assert len(list(client.database("shop").query("SELECT FROM Person WHERE name LIKE 'a?%'"))) == 1
    try:
        list(client.database("shop").query("SELECT FROM Person WHERE name MATCHES 'A.*'"))
    except NotApplied as error:
        print(error)
"""


@pytest.fixture(scope="module")
def wheels() -> dict[str, Path]:
    subprocess.run(["make", "wheel"], cwd=ROOT, check=True)
    return {wheel.name.partition("-")[0]: wheel for wheel in (ROOT / "dist").glob("*.whl")}


def read_requirements(wheel: Path) -> list[str]:
    [metadata] = distributions(path=[str(wheel)])
    return metadata.requires or []


def create_environment(directory: Path, *arguments: str | Path) -> None:
    """Create an environment without pip, and install into it."""
    venv.create(directory, symlinks=True)
    install = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--only-binary", ":all:"]
    subprocess.run([*install, "--python", directory, *arguments], cwd=directory, check=True)


@pytest.fixture(scope="module")
def client_environment(wheels: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("client")
    create_environment(directory, "--compile-bytecode", wheels["quiesce"])
    return directory


@dataclass(frozen=True)
class Installation:
    """An environment with the wheels, whose commands reach the cluster at `first_port`."""

    directory: Path
    first_port: int

    @property
    def command(self) -> Path:
        return self.directory / "venv" / "bin" / "quiesce"

    @property
    def variables(self) -> dict[str, str]:
        addresses = {
            "QUIESCE_CLUSTER": f"127.0.0.1:{self.first_port + 1}",
            "QUIESCE_COORDINATOR": f"127.0.0.1:{self.first_port}",
        }
        return {"PATH": os.defpath, "HOME": str(self.directory), **addresses}

    def run(self, *command: str | Path) -> str:
        return subprocess.check_output(command, env=self.variables, cwd=self.directory, text=True)


@pytest.fixture(scope="module")
def cluster(wheels: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    cluster = Installation(tmp_path_factory.mktemp("server"), free_port_range(4))
    # uv chooses the lowest allowed version only for the requirements that are named on its command line.
    requirements = [requirement for wheel in wheels.values() for requirement in read_requirements(wheel)]
    create_environment(cluster.directory / "venv", "--resolution", "lowest-direct", *wheels.values(), *requirements)
    # A user's files in the current directory must not hide our packages from child processes.
    for name in ("nodes", "coordinator", *WHEEL_PACKAGES["quiesce_server"]):
        (cluster.directory / f"{name}.py").write_text("raise SystemExit('the wrong module')")
    up = Daemon(
        ["up", "--data", "cluster", "--first-port", str(cluster.first_port), "-o", "json"],
        cluster.directory / "up.log",
        directory=cluster.directory,
        environment=cluster.variables,
        program=[str(cluster.command)],
    )
    up.start()
    try:
        up.wait_for_result()
        yield cluster
    finally:
        up.stop()


@pytest.mark.parametrize(
    ("name", "tag"), [("quiesce", "py3-none-any"), ("quiesce_core", "manylinux"), ("quiesce_server", "py3-none-any")]
)
def test_wheel_has_exactly_its_packages(wheels: dict[str, Path], name: str, tag: str) -> None:
    directories = map(locate_module, WHEEL_PACKAGES[name])
    sources = subprocess.check_output(["git", "ls-files", *directories], cwd=ROOT, text=True).splitlines()
    paths = {path for path in ZipFile(wheels[name]).namelist() if ".dist-info/" not in path}
    assert tag in wheels[name].name
    assert paths - {"quiesce_core/_native.abi3.so"} == {source.partition("/")[2] for source in sources}


def test_published_wheel_pins_our_distributions_instead_of_naming_their_paths(wheels: dict[str, Path]) -> None:
    requirements = {text for text in read_requirements(wheels["quiesce_server"]) if text.startswith("quiesce")}
    assert requirements == {f"{name}=={version('quiesce')}" for name in ("quiesce", "quiesce-core")}


@pytest.mark.long
def test_cluster_is_backed_up_drilled_and_restored(cluster: Installation) -> None:
    cluster.run(cluster.command, "databases", "create", "library")
    cluster.run(cluster.command, "backup")
    cluster.run(cluster.command, "drill")
    restore = ("restore", "latest", "--repository", "cluster/repository", "--data", "restored")
    assert "Restored" in cluster.run(cluster.command, *restore)


def test_client_brings_at_most_10_packages_and_35_mb(client_environment: Path) -> None:
    library = client_environment / "lib"
    assert len(list(library.rglob("*.dist-info"))) <= 10
    assert sum(path.stat().st_size for path in library.rglob("*") if path.is_file()) <= 35_000_000


@pytest.mark.long
def test_tutorial_program_runs_with_the_client_alone(cluster: Installation, client_environment: Path) -> None:
    def run_program(text: str) -> str:
        return cluster.run(client_environment / "bin" / "python", "-c", with_ports(text, {"71": cluster.first_port}))

    assert (cluster.directory / "cluster" / "certs").is_dir()
    example = program((ROOT / "docs/tutorial.md").read_text())
    assert example.expected
    assert not example.missing(run_program(example.text))
    assert "quiesce-core" in run_program(_MATCHES_PROGRAM)


@pytest.mark.long
def test_mypy_sees_the_types_of_the_client(client_environment: Path, tmp_path: Path) -> None:
    (tmp_path / "tutorial.py").write_text(program((ROOT / "docs/tutorial.md").read_text()).text)
    (tmp_path / "wrong.py").write_text("from quiesce import Client\n\nClient('a').create_database(1)\n")
    python = client_environment / "bin" / "python"
    command = [sys.executable, "-m", "mypy", "--strict", "--python-executable", str(python), "tutorial.py", "wrong.py"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    [error] = [line for line in output.splitlines() if ": error: " in line]
    assert error.startswith("wrong.py:3:")
    assert error.endswith("[arg-type]")
