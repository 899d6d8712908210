"""Each command or method that takes a repository or a snapshot id interprets it in the same way.

The commands and methods are discovered from the program, so a new one is covered without changing these tests.
"""

import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import pytest
from click.shell_completion import ShellComplete
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor import MethodDescriptor

from dev.harness.cluster import Cluster, free_ports
from dev.harness.waiting import until
from quiesce.client.connections import ConnectionPool
from quiesce.errors import AmbiguousId, AmbiguousLabel, ServiceNotOffered, UnknownSnapshot
from quiesce.rpc import methods_pb2
from quiesce.rpc.method import RpcCall, RpcMethod
from quiesce.v1.node_pb2 import Member
from quiesce_cli.terminal.main import cli, run
from quiesce_core.repository import open_repository
from tests.support.e2e.people import make_database

Capture = pytest.CaptureFixture[str]

# The slash and the dot must not make a command look for a file.
_UNIQUE_LABEL = "release/1.2"
_SHARED_LABEL = "before-migration"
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
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            yield from iter_commands(subcommand, f"{path} {name}".strip())


def list_commands_with_repository() -> list[str]:
    paths = [path for path, command in iter_commands() if any("--repository" in param.opts for param in command.params)]
    return [path for path in paths if path not in _DEFINING_COMMANDS]


@dataclass(frozen=True)
class ClusterWithSnapshots:
    """A cluster with three snapshots in its default repository, and with an empty repository named `offsite`.

    The first snapshot has the label `_UNIQUE_LABEL`, and the other two have `_SHARED_LABEL`.
    """

    cluster: Cluster
    snapshot_ids: tuple[str, ...]

    @property
    def ambiguous_id(self) -> str:
        """The year, with which all ids start."""
        return self.snapshot_ids[0][:4]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWithSnapshots]:
    with Cluster(tmp_path_factory.mktemp("site"), size=1, repositories=["offsite"]) as cluster:
        open_repository(cluster.directory / "offsite", create=True)
        with cluster.client() as client, cluster.backups() as backups:
            make_database(client, 5, database="shop")
            labels = (_UNIQUE_LABEL, _SHARED_LABEL, _SHARED_LABEL)
            snapshot_ids = tuple(backups.create(label=label).wait().snapshot_id for label in labels)
        yield ClusterWithSnapshots(cluster, snapshot_ids)


@pytest.fixture(autouse=True)
def use_site(site: ClusterWithSnapshots, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
    command: str, site: ClusterWithSnapshots, capsys: Capture, monkeypatch: pytest.MonkeyPatch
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
    command: str, site: ClusterWithSnapshots, capsys: Capture, monkeypatch: pytest.MonkeyPatch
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
    command: str, site: ClusterWithSnapshots, capsys: Capture, monkeypatch: pytest.MonkeyPatch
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


# --- short ids and labels

# How to call each command that takes a snapshot id. `{}` stands for the id.
_SNAPSHOT_ARGUMENTS = {
    "console": "--snapshot {} --database shop -c INFO",
    "drill": "{}",
    "export": "shop shop --format parquet --snapshot {} --overwrite",
    "recover": "{} --database shop --as copy --dry-run",
    "repository check": "--snapshot {}",
    "repository copy": "./copy --snapshot {}",
    "restore": "{} --data restored --dry-run",
    "snapshots delete": "{}",
    "snapshots diff": "{} --database shop",
    "snapshots pin": "{} --reason test",
    "snapshots save": "{} shop.snapshot --overwrite",
    "snapshots show": "{}",
    "snapshots unpin": "{}",
}
_DIRECT_COMMANDS = {"repository copy", "restore"}
# The other fields that a request needs before the coordinator looks for its snapshot.
_REQUEST_FIELDS = {"database": "shop", "reason": "test", "members": [Member(node_id=1, address="127.0.0.1:1")]}


def list_snapshot_commands() -> list[tuple[str, str]]:
    """Return each command that takes a snapshot id, with each route by which it can reach the repository."""
    cases = []
    for path, command in iter_commands():
        if any("snapshot" in str(param.name) for param in command.params):
            if path not in _COORDINATOR_COMMANDS:
                cases.append((path, "directly"))
            if path not in _DIRECT_COMMANDS:
                cases.append((path, "through-coordinator"))
    return cases


def list_snapshot_methods() -> list[str]:
    """Return the names, such as `Snapshots.Get`, of the coordinator's methods that take a snapshot id."""
    names = [
        f"{service_name}.{method_name}"
        for service_name, service in vars(methods_pb2).items()
        if isinstance(service, type)
        for method_name, method in vars(service).items()
        # Nodes insist on a full id, because all of them must restore the same snapshot.
        if isinstance(method, RpcMethod) and service_name != "Node"
    ]
    return [name for name in names if "snapshot_id" in find_descriptor(name).input_type.fields_by_name]


def find_descriptor(name: str) -> MethodDescriptor:
    descriptor: MethodDescriptor = descriptor_pool.Default().FindMethodByName(f"quiesce.v1.{name}")
    return descriptor


def build_call(name: str, snapshot_id: str) -> RpcCall[Any]:
    request_type = find_descriptor(name).input_type
    fields = {field: value for field, value in _REQUEST_FIELDS.items() if field in request_type.fields_by_name}
    request_class: Any = message_factory.GetMessageClass(request_type)
    request = request_class(snapshot_id=snapshot_id, **fields)
    service_name, method_name = name.split(".")
    method: RpcMethod[..., Any, Any] = getattr(getattr(methods_pb2, service_name), method_name)
    return method.with_request(request)


async def send_call(site: ClusterWithSnapshots, address: str, call: RpcCall[Any]) -> None:
    connections = ConnectionPool(site.cluster.credentials)
    try:
        if call.method.is_stream:
            async for _ in connections.stream(address, call, 60):
                pass
        else:
            await connections.call(address, call, 60)
    finally:
        await connections.close()


def run_with_snapshot(
    capsys: Capture, site: ClusterWithSnapshots, command: str, route: str, snapshot_id: str
) -> tuple[int, str]:
    option = "" if command.startswith("repository") else "--repository"
    repository = f"{option} {site.cluster.repository}" if route == "directly" else ""
    return run_line(capsys, f"{command} {repository} {_SNAPSHOT_ARGUMENTS[command].format(snapshot_id)}")


@pytest.mark.parametrize(("command", "route"), list_snapshot_commands())
def test_command_lists_the_matches_of_an_ambiguous_id(
    command: str, route: str, site: ClusterWithSnapshots, capsys: Capture
) -> None:
    _, text = run_with_snapshot(capsys, site, command, route, site.ambiguous_id)

    assert "AmbiguousId" in text
    assert all(snapshot_id in text for snapshot_id in site.snapshot_ids)


@pytest.mark.parametrize(("command", "route"), list_snapshot_commands())
def test_command_lists_the_snapshots_that_share_a_label(
    command: str, route: str, site: ClusterWithSnapshots, capsys: Capture
) -> None:
    code, text = run_with_snapshot(capsys, site, command, route, _SHARED_LABEL)

    assert code == 2
    assert "AmbiguousLabel" in text
    assert [snapshot_id in text for snapshot_id in site.snapshot_ids] == [False, True, True]


@pytest.mark.parametrize("kind", ["short id", "label"])
@pytest.mark.parametrize(("command", "route"), list_snapshot_commands())
def test_command_accepts_a_short_id_and_a_label(
    command: str, route: str, kind: str, site: ClusterWithSnapshots, capsys: Capture
) -> None:
    full_id = site.snapshot_ids[0]
    name = _UNIQUE_LABEL if kind == "label" else full_id[-6:]

    code, text = run_with_snapshot(capsys, site, command, route, f"{name} --output json")

    # Without --yes, the deletion only shows what it would delete.
    assert code == 0 or "CONFIRMATION_REQUIRED" in text, text
    assert full_id in text or command == "console"


@pytest.mark.parametrize("name", list_snapshot_methods())
async def test_method_lists_the_matches_of_an_ambiguous_id(name: str, site: ClusterWithSnapshots) -> None:
    with pytest.raises(AmbiguousId, match=site.snapshot_ids[0]):
        await send_call(site, site.cluster.coordinator_address, build_call(name, site.ambiguous_id))


@pytest.mark.parametrize("name", list_snapshot_methods())
async def test_method_lists_the_snapshots_that_share_a_label(name: str, site: ClusterWithSnapshots) -> None:
    with pytest.raises(AmbiguousLabel, match=f"{site.snapshot_ids[2]} .*{site.snapshot_ids[1]} "):
        await send_call(site, site.cluster.coordinator_address, build_call(name, _SHARED_LABEL))


def test_api_deletes_the_snapshot_of_a_label_but_never_the_latest_one(site: ClusterWithSnapshots) -> None:
    with site.cluster.backups() as backups, site.cluster.snapshots() as snapshots:
        full_id = backups.create(label="mistake").wait().snapshot_id

        for method in (snapshots.delete, snapshots.unpin):
            with pytest.raises(UnknownSnapshot):
                method("latest")
        assert snapshots.delete("mistake") == full_id

        assert [summary.id for summary in snapshots.list()] == list(site.snapshot_ids)


def test_api_deletes_the_snapshot_of_a_short_id_and_returns_its_full_id(site: ClusterWithSnapshots) -> None:
    with site.cluster.backups() as backups, site.cluster.snapshots() as snapshots:
        full_id = backups.create().wait().snapshot_id

        assert snapshots.delete(full_id[:-1]) == full_id

        assert [summary.id for summary in snapshots.list()] == list(site.snapshot_ids)


def test_damaged_snapshot_can_be_deleted_by_its_short_id(site: ClusterWithSnapshots, capsys: Capture) -> None:
    full_id = site.snapshot_ids[0]
    shutil.copytree(site.cluster.repository / "snapshots", "damaged/snapshots")
    for file in filter(Path.is_file, site.cluster.repository.iterdir()):
        shutil.copy(file, "damaged")
    [manifest_file] = Path("damaged/snapshots").glob(f"{full_id}*")
    manifest_file.unlink()
    manifest_file.write_text("damaged")

    code, text = run_line(capsys, f"snapshots delete {full_id[-6:]} --repository ./damaged --force --yes")

    assert code == 0, text
    assert f"Snapshot {full_id} deleted" in text
    assert not manifest_file.exists()


@pytest.mark.parametrize("route", ["directly", "through-coordinator"])
def test_tab_completes_a_label(route: str, site: ClusterWithSnapshots) -> None:
    repository = ["--repository", str(site.cluster.repository)] if route == "directly" else []
    completer = ShellComplete(cli, {}, "quiesce", "_QUIESCE_COMPLETE")

    def complete() -> list[str]:
        return [item.value for item in completer.get_completions(["snapshots", "show", *repository], "bef")]

    # Completion gives up after half a second.
    until(lambda: complete() == [_SHARED_LABEL], 60, "the label is offered")


def test_short_id_that_is_also_a_file_is_refused(site: ClusterWithSnapshots, capsys: Capture) -> None:
    short_id = site.snapshot_ids[0][-6:]
    Path(short_id).touch()

    _, text = run_line(capsys, f"recover {short_id} --database shop --as copy")

    assert f"Write ./{short_id} for the file" in text


@pytest.mark.parametrize("command", ["jobs show", "jobs cancel"])
def test_job_commands_accept_latest_and_a_short_id(command: str, site: ClusterWithSnapshots, capsys: Capture) -> None:
    with site.cluster.backups() as backups:
        [job] = backups.list(limit=1)

    for job_id in ("latest", job.id[-6:]):
        code, text = run_line(capsys, f"{command} {job_id} --output json")
        assert code == 0, text
        assert job.id in text


# --- commands and calls that reach the wrong daemon


async def test_call_at_the_port_of_the_other_daemon_names_the_right_one(site: ClusterWithSnapshots) -> None:
    with pytest.raises(ServiceNotOffered, match=r"quiesce\.v1\.Backups.*Coordinators"):
        await send_call(site, site.cluster.addresses, methods_pb2.Backups.Create())
    with pytest.raises(ServiceNotOffered, match=r"quiesce\.v1\.Databases"):
        await send_call(site, site.cluster.coordinator_address, methods_pb2.Databases.List())


def test_restore_into_a_running_cluster_names_the_alternatives(capsys: Capture) -> None:
    _, text = run_line(capsys, "restore latest")

    assert "`quiesce recover --help`" in text
    assert "--data DIRECTORY" in text
