"""Commands and daemons work in a Latin-1 locale."""

import json
import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from dev.harness.cli import user_environment
from dev.harness.cluster import Cluster
from tests.support.deployment.hosts import run_through, start_through

_TEXT = "café 日本語 … 😀"


@pytest.fixture(scope="module")
def latin1(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """A wrapper that runs a command in a Latin-1 locale."""
    directory = tmp_path_factory.mktemp("locales")
    command = ["localedef", "--inputfile=POSIX", "--charmap=ISO-8859-1", "--force", str(directory / "latin1")]
    subprocess.run(command, check=False, capture_output=True)
    if not (directory / "latin1" / "LC_CTYPE").exists():
        pytest.skip("the locale sources are not installed")
    return ["env", "-u", "PYTHONUTF8", "-u", "PYTHONIOENCODING", f"LOCPATH={directory}", "LC_ALL=latin1"]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, latin1: list[str]) -> Iterator[Cluster]:
    """A node in the Latin-1 locale and a coordinator in UTF-8, in a directory whose name is not ASCII."""
    cluster = Cluster(tmp_path_factory.mktemp("site") / "données-日本", size=1)
    start_through(cluster, latin1, ())
    with cluster:
        with cluster.client() as client:
            client.create_database("shop").command("CREATE CLASS Item")
        yield cluster


def test_help_is_shown(latin1: list[str]) -> None:
    answer = run_through(latin1, "backup", "--help-all", encoding="latin-1")
    assert answer.code == 0, answer.error
    assert "HOST:PORT,..." in answer.output


@pytest.mark.long
def test_files_are_utf8_and_structured_output_is_exact(site: Cluster, latin1: list[str], tmp_path: Path) -> None:
    console = ("console", "--cluster", site.addresses, "--database", "shop")
    # The file's name is in Latin-1, and is not valid UTF-8.
    script = tmp_path / os.fsdecode(b"caf\xe9.sql")
    script.write_text(f"INSERT INTO Item SET id = 1, name = '{_TEXT}'", encoding="utf-8")
    answer = run_through(latin1, *console, os.fsencode(script), encoding="latin-1")
    assert answer.code == 0, answer.error
    assert "café \\u65e5" in answer.output

    select = (*console, "-c", "SELECT name FROM Item WHERE id = 1", "--output")
    json_lines = run_through(latin1, *select, "json", encoding="ascii").output.splitlines()
    assert json.loads(json_lines[0])["fields"] == {"name": _TEXT}
    documents = yaml.safe_load_all(run_through(latin1, *select, "yaml", encoding="ascii").output)
    assert next(documents)["fields"] == {"name": _TEXT}


def test_arguments_are_in_the_encoding_of_the_locale(site: Cluster, latin1: list[str]) -> None:
    insert = "INSERT INTO Item SET id = 2, name = 'café'".encode("latin-1")
    answer = run_through(
        latin1, "console", "--cluster", site.addresses, "--database", "shop", "-c", insert, encoding="latin-1"
    )
    assert answer.code == 0, answer.error
    with site.client() as client:
        assert [row["name"] for row in client.database("shop").query("SELECT name FROM Item WHERE id = 2")] == ["café"]


def test_typed_password_is_in_the_encoding_of_the_locale(site: Cluster, latin1: list[str]) -> None:
    password = "un mot de passe très sûr"
    controller, terminal = pty.openpty()
    command = [*latin1, sys.executable, "-m", "quiesce_cli", "users", "create", "ada", "--cluster", site.addresses]
    with subprocess.Popen(command, stdin=terminal, env=user_environment(), start_new_session=True) as process:
        for _ in ("password", "confirmation"):
            prompt = b""
            while not prompt.endswith(b": "):
                prompt += os.read(controller, 1)
            assert b"passe" not in prompt
            os.write(controller, f"{password}\n".encode("latin-1"))
    os.close(controller)
    os.close(terminal)
    assert process.returncode == 0
    with site.client() as client:
        assert client.users.log_in("ada", password).token


def test_paths_mean_the_same_in_every_locale(site: Cluster, latin1: list[str]) -> None:
    backup = ("backup", "--coordinator", site.coordinator_address, "--repository", site.repository)
    restore = (
        "restore",
        "latest",
        "--repository",
        site.repository,
        "--data",
        site.directory / "restauré",
        "--nodes",
        1,
    )
    for command in (backup, restore):
        answer = run_through(latin1, *command, encoding="latin-1")
        assert answer.code == 0, answer.error
    assert list(site.directory.parent.iterdir()) == [site.directory]
