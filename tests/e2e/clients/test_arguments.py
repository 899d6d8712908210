"""Each command that takes a repository interprets it in the same way.

The commands are discovered from the program, so a new one is covered without changing these tests.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import click
import pytest

from dev.harness.cluster import Cluster, free_ports
from quiesce_cli.terminal.main import cli, run
from tests.support.e2e.people import make_database

Capture = pytest.CaptureFixture[str]

# These commands define repositories instead of selecting one, so their `--repository` is always an address.
_DEFINING_COMMANDS = {"init", "up", "node", "coordinator", "repository kit write"}
# The other arguments that a command needs before it uses its repository.
_REPOSITORY_ARGUMENTS = {
    "console": "--snapshot latest --database shop -c INFO",
    "export": "shop shop.json.gz --snapshot latest --overwrite",
    "history": "--database shop",
    "policies create": "nightly --every 1d",
    "policies update": "nightly",
    "recover": "latest --database shop --as copy --dry-run",
    "restore": "latest --data restored --dry-run",
    "snapshots delete": "20200101T000000Z-000000",
    "snapshots diff": "latest latest --database shop",
    "snapshots hand-over": "--source-cluster other",
    "snapshots pin": "latest --reason test",
    "snapshots prune": "--dry-run",
    "snapshots save": "latest shop.snapshot --overwrite",
    "snapshots show": "latest",
    "snapshots unpin": "20200101T000000Z-000000",
    "undo": "0123456789abcdef",
}
_COORDINATOR_COMMANDS = {
    *("backup", "drill", "policies create", "policies update", "recover", "undo"),
    *("snapshots accept-loss", "snapshots hand-over"),
}


def iter_commands(command: click.Command = cli, path: str = "") -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from iter_commands(command.get_command(context, name), f"{path} {name}".strip())


def list_commands_with_repository() -> list[str]:
    paths = [path for path, command in iter_commands() if any("--repository" in param.opts for param in command.params)]
    return [path for path in paths if path not in _DEFINING_COMMANDS]


@dataclass(frozen=True)
class Site:
    """A cluster with two snapshots in its default repository, and with an empty repository named `offsite`."""

    cluster: Cluster
    snapshot_ids: tuple[str, str]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Cluster(tmp_path_factory.mktemp("site"), size=1, repositories=["offsite"]) as cluster:
        with cluster.client() as client, cluster.backups() as backups:
            make_database(client, 5, database="shop")
            first_id = backups.create().wait().snapshot_id
            second_id = backups.create().wait().snapshot_id
        yield Site(cluster, (first_id, second_id))


@pytest.fixture(autouse=True)
def use_site(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("QUIESCE_CLUSTER", site.cluster.addresses)
    monkeypatch.setenv("QUIESCE_COORDINATOR", site.cluster.coordinator_address)


def run_line(capsys: Capture, line: str) -> tuple[int, str]:
    """Run a command in this process, and return its exit code and everything that it printed."""
    code = run(line.split())
    captured = capsys.readouterr()
    return code, captured.out + captured.err


def run_with_repository(capsys: Capture, command: str, repository: str) -> tuple[int, str]:
    return run_line(capsys, f"{command} {_REPOSITORY_ARGUMENTS.get(command, '')} --repository {repository}")


@pytest.mark.parametrize("command", list_commands_with_repository())
def test_ambiguous_word_is_refused_with_both_readings(
    command: str, site: Site, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("offsite").mkdir()
    # An option that follows --repository must still determine which coordinator is asked.
    monkeypatch.delenv("QUIESCE_COORDINATOR")

    _, text = run_with_repository(capsys, command, f"offsite --coordinator {site.cluster.coordinator_address}")

    assert "AmbiguousRepository" in text
    for reading in (Path("offsite").absolute(), site.cluster.directory / "offsite", "`./offsite`", "`name:offsite`"):
        assert str(reading) in text


@pytest.mark.parametrize("command", sorted(set(list_commands_with_repository()) - _COORDINATOR_COMMANDS))
def test_existing_directory_needs_no_cluster(
    command: str, site: Site, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("backups").symlink_to(site.cluster.repository)
    monkeypatch.setenv("QUIESCE_COORDINATOR", ",".join(f"127.0.0.1:{port}" for port in free_ports(2)))

    code, text = run_with_repository(capsys, command, "backups")

    assert f"Using the directory {Path('backups').absolute()}" in text
    assert "Unavailable" not in text
    assert code == run_with_repository(capsys, command, "./backups")[0]


@pytest.mark.parametrize("repository", ["unconfigured", "./unconfigured"])
@pytest.mark.parametrize("command", sorted(_COORDINATOR_COMMANDS - {"policies update"}))
def test_coordinator_refuses_a_directory_that_is_not_configured(command: str, repository: str, capsys: Capture) -> None:
    Path("unconfigured").mkdir()

    _, text = run_with_repository(capsys, command, repository)

    assert f"no repository `{Path('unconfigured').absolute()}`" in text
    assert "`repositories` setting" in text


@pytest.mark.parametrize("command", ["snapshots show", "recover", "restore", "status"])
def test_every_spelling_of_a_configured_repository_is_accepted(
    command: str, site: Site, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check_accepted(repository: str) -> None:
        code, text = run_with_repository(capsys, command, repository)
        assert code == 0, text

    check_accepted("default")
    Path("default").mkdir()
    check_accepted("name:default")
    # Now both readings of the word are the same repository.
    Path("default").rmdir()
    Path("default").symlink_to(site.cluster.repository)
    check_accepted("default")
    monkeypatch.chdir(site.cluster.repository.parent)
    check_accepted(site.cluster.repository.name)


@pytest.mark.parametrize(
    "line",
    [
        "repository check unknown",
        "repository check unknown --snapshot latest --locks",
        "repository copy ./source unknown",
        "restore latest --data restored --repository unknown",
    ],
)
def test_unknown_name_is_not_taken_for_a_new_directory(line: str, capsys: Capture) -> None:
    code, text = run_line(capsys, line)

    assert code == 2
    assert "requires a repository address" in text
    assert not Path("unknown").exists()
