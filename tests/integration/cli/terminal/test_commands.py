"""The CLI framework: command lookup, exit codes for errors, and options that are accepted at any position."""

import asyncio
import io
import json
import re
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import closing, redirect_stderr, redirect_stdout
from importlib.metadata import version
from pathlib import Path

import click
import pytest

from quiesce.errors import (
    ExitCode,
    InvalidRequest,
    NoAnswer,
    NotServing,
    SeveralClusters,
    Unavailable,
    UnknownNode,
    note_interrupt,
)
from quiesce.text import format_time
from quiesce.v1.node_pb2 import CheckpointPosition
from quiesce.v1.snapshots_pb2 import SnapshotSummary
from quiesce_cli.terminal import main
from quiesce_cli.terminal.commands.backups import policies
from quiesce_cli.terminal.formatting import build_snapshot_properties
from quiesce_cli.terminal.main import run
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.target import cluster_option
from quiesce_core.server.server import RpcServer
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.terminal import PseudoTerminal
from tests.support.tools.output import install_probe_command


@pytest.fixture
def probe(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Install a `probe` command group, and return the cluster addresses that `probe say` receives."""
    seen: list[str] = []

    @click.group(name="probe")
    @cluster_option
    def probe(cluster: str) -> None:
        """Run the commands of a test."""

    @probe.command()
    @cluster_option
    @pass_output
    def say(output: Output, cluster: str) -> None:
        seen.append(cluster)
        output.print_result({"cluster": cluster}, f"cluster {cluster}")

    @probe.command()
    def fail() -> None:
        raise UnknownNode(node_id=9, known="1, 2, 3")

    @probe.command()
    def interrupt() -> None:
        raise KeyboardInterrupt

    @probe.command(name="interrupt-write")
    def interrupt_write() -> None:
        with note_interrupt("Two records were changed"):
            raise KeyboardInterrupt

    install_probe_command(monkeypatch, probe)
    return seen


def test_ctrl_c_reports_what_was_applied(probe: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["probe", "interrupt-write"]) == 130
    assert capsys.readouterr().err.strip() == "Two records were changed."
    assert run(["probe", "interrupt-write", "-o", "json"]) == 130
    assert json.loads(capsys.readouterr().err)["message"] == "Two records were changed."


def test_help_lists_every_command_and_imports_none() -> None:
    code = (
        "import sys, click\n"
        "from quiesce_cli.terminal.main import cli\n"
        "try: cli(['--help'])\n"
        "except SystemExit: pass\n"
        "slow = ('grpc', 'rich', 'rocksdict', 'quiesce_node', 'quiesce_coordinator')\n"
        "loaded = [m for m in sys.modules if m.startswith(slow)]\n"
        "assert not loaded, loaded\n"
    )
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert found.returncode == 0, found.stderr
    listed = re.findall(r"(?m)^  ([\w-]+)  ", found.stdout.partition("Run the daemons:")[2])
    assert {"up", "nodes", "backup", "restore", "import", "export", "node", "coordinator", "completion"} <= {*listed}


@pytest.mark.parametrize(
    "arguments",
    [["--output", "json", "probe", "say"], ["probe", "--output", "json", "say"], ["probe", "say", "--output=json"]],
)
def test_output_option_is_accepted_at_any_position(
    probe: list[str], arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.run(arguments) == 0
    assert json.loads(capsys.readouterr().out)["type"] == "result"


@pytest.mark.parametrize(
    ("arguments", "seen"),
    [
        (["probe", "--cluster", "a:1", "say"], "a:1"),
        (["probe", "say", "--cluster", "b:1"], "b:1"),
        (["probe", "--cluster", "a:1", "say", "--cluster", "b:1"], "b:1"),
    ],
)
def test_cluster_option_is_accepted_before_or_after_subcommand(
    probe: list[str], arguments: list[str], seen: str
) -> None:
    assert main.run(arguments) == 0
    assert probe == [seen]


def test_cluster_address_comes_from_environment(probe: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUIESCE_CLUSTER", "e:1")
    assert main.run(["probe", "say"]) == 0
    assert main.run(["probe", "--cluster", "a:1", "say"]) == 0
    assert probe == ["e:1", "a:1"]


def test_typed_error_sets_message_and_exit_code(probe: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["probe", "fail"]) == UnknownNode.exit_code
    assert capsys.readouterr().err == (
        "quiesce: UnknownNode: There is no node 9 in this cluster. Its nodes are 1, 2, 3. "
        "Specify one of these node ids.\n"
    )
    assert main.run(["probe", "fail", "--output", "json"]) == UnknownNode.exit_code
    assert json.loads(capsys.readouterr().err)["reason"] == "UNKNOWN_NODE"


def test_exit_codes_of_ctrl_c_and_usage_error(probe: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["probe", "interrupt"]) == 130
    assert main.run(["nonsense"]) == 2
    assert "No such command" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("typed", "meant"),
    [(["bakup"], "backup"), (["databases", "drp"], "drop"), (["databases", "diff-exports", "--limt"], "--limit")],
)
def test_a_wrong_name_gets_a_suggestion(typed: list[str], meant: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(typed) == 2
    assert f"Did you mean '{meant}'?" in capsys.readouterr().err


def test_version_names_the_libraries(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["--version"]) == 0
    assert re.fullmatch(r"quiesce [0-9.]+ \(grpcio [0-9.]+, .*python 3.*\)\n", capsys.readouterr().out)
    assert main.run(["--output", "json", "--version"]) == 0
    assert json.loads(capsys.readouterr().out)["quiesce"] == version("quiesce")
    assert main.run(["--output", "json", "nonsense"]) == 2
    assert json.loads(capsys.readouterr().err)["reason"] == "USAGE"


def test_every_command_of_this_package_loads() -> None:
    for name in ("up", "nodes", "databases", "backup", "snapshots", "jobs", "context", "completion"):
        command = main.cli.get_command(click.Context(main.cli), name)
        assert command is not None
        assert command.name == name
        assert any("--output" in parameter.opts for parameter in command.params)


@pytest.fixture
async def address() -> AsyncIterator[str]:
    """The address of a server that is healthy overall, but whose Records service is not serving."""
    server = RpcServer("127.0.0.1:0")
    await server.set_serving("", True)
    await server.set_serving("quiesce.v1.Records", False)
    yield f"127.0.0.1:{await server.start([])}"
    await server.stop(0)


async def run_health_command(*arguments: str) -> tuple[int, str]:
    """Run `quiesce health`, and return its exit code and output."""
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
        return await asyncio.to_thread(main.run, ["health", *arguments]), output.getvalue()


async def test_health_exit_code_reflects_serving_status(address: str) -> None:
    code, text = await run_health_command(address, "--timeout", "30s")
    assert (code, text) == (0, f"{address} is serving.\n")
    code, text = await run_health_command(address, "--timeout", "30s", "--service", "quiesce.v1.Records")
    assert code == NotServing.exit_code
    assert "The health check of quiesce.v1.Records" in text
    assert "`not serving`" in text
    # A service that is not registered on the server.
    code, text = await run_health_command(address, "--timeout", "30s", "--service", "quiesce.v1.Nothing")
    assert code == NotServing.exit_code
    assert "`service unknown`" in text


async def test_health_fails_for_unreachable_or_invalid_address(unused_tcp_port: int) -> None:
    assert (await run_health_command(f"127.0.0.1:{unused_tcp_port}", "--timeout", "1s"))[0] == Unavailable.exit_code
    assert (await run_health_command("here"))[0] == InvalidRequest.exit_code
    assert (await run_health_command("a:1,b:2"))[0] == InvalidRequest.exit_code


@pytest.fixture
def shared(tmp_path: Path) -> str:
    store = build_sample_store(pages=1)
    take_snapshot(store, tmp_path, "first", cluster_id="a" * 32)
    store.put(1, 3, 0, b"new")
    take_snapshot(store, tmp_path, "second", cluster_id="b" * 32)
    take_snapshot(store, tmp_path, "partial", cluster_id="b" * 32, databases=("world",))
    return f"--repository={tmp_path}"


def test_snapshot_list_shows_clusters_and_databases(shared: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["snapshots", "list", shared]) == 0
    head, *lines = (line.split() for line in capsys.readouterr().out.splitlines())
    assert head == ["ID", "TAKEN", "CLUSTER", "VERIFIED", "DESCRIPTION"]
    assert {(line[0], line[3], line[-1]) for line in lines} == {
        ("first", "a" * 8, "-"),
        ("second", "b" * 8, "-"),
        ("partial", "b" * 8, "world"),
    }


def test_snapshot_time_is_that_of_its_log_position(
    shared: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A two-hour upload does not make a snapshot newer, because it contains no writes from those hours."""
    taken_ms = 1_797_618_600_000
    position = CheckpointPosition(time_ms=taken_ms)
    long_upload = SnapshotSummary(
        id="slow", log_position=position, started_ms=taken_ms + 1000, ended_ms=taken_ms + 7_200_000
    )
    monkeypatch.setattr("quiesce_cli.terminal.source.routes.summarise_all_snapshots", lambda *_: [long_upload])
    assert run(["snapshots", "list", shared]) == 0
    assert f"slow  {format_time(taken_ms)}  " in capsys.readouterr().out
    assert build_snapshot_properties(long_upload)["Taken"] == f"{format_time(taken_ms)}, stored 2 h later"


def test_latest_requires_cluster_id_in_shared_repository(
    shared: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    new = tmp_path / "new"
    check = ["repository", "check", shared.partition("=")[2], "--snapshot=latest"]
    assert run(check) == SeveralClusters.exit_code
    for words in (["snapshots", "show"], ["restore", f"--data={new}"]):
        assert run([*words, "latest", shared]) == SeveralClusters.exit_code
    assert not new.exists()
    capsys.readouterr()
    assert run([*check, "--source-cluster=aaaa", "--output=json"]) == 0
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["id"] == "first"
    assert run(["snapshots", "pin", "latest", shared, f"--source-cluster={'b' * 32}", "--reason=x"]) == 0
    assert "Snapshot second pinned" in capsys.readouterr().out
    export = ["export", "world", str(tmp_path / "world.json.gz"), "--snapshot=latest", shared]
    copy = ["repository", "copy", shared.partition("=")[2], str(tmp_path / "copy"), "--snapshot=latest"]
    for words in (export, copy):
        assert run(words) == SeveralClusters.exit_code
        assert run([*words, "--source-cluster=aaaa"]) == 0


def test_a_password_needs_a_terminal_or_a_file() -> None:
    command = [sys.executable, "-m", "quiesce_cli", "users", "create", "ada", "--cluster", "127.0.0.1:9"]
    # A new session has no terminal, also if the tests have one.
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, start_new_session=True
    )
    assert done.returncode == ExitCode.INVALID
    assert "--password-file" in done.stderr


@pytest.mark.parametrize("subcommand", [policies.create_policy, policies.update_policy])
def test_keep_within_refuses_the_unit_m(subcommand: click.Command) -> None:
    [option] = [option for option in subcommand.params if "--keep-within" in option.opts]
    for text in ("7m", "7 m", "1h30m", "2m10s"):
        with pytest.raises(click.BadParameter, match="minutes or months"):
            option.type.convert(text, None, None)
    assert [option.type.convert(text, None, None) for text in ("7min", "7 min", "500ms")] == [420, 420, 0.5]


def test_a_password_comes_from_the_terminal_although_standard_input_is_a_file() -> None:
    ask = "from quiesce_cli.terminal.output import Output; print(Output.prompt_password('Password').upper())"
    with closing(PseudoTerminal(["sh", "-c", 'exec "$0" -c "$1" </dev/null', sys.executable, ask])) as terminal:
        terminal.expect("Password")
        terminal.type("hunter2\n")
        assert "hunter2" not in terminal.expect("HUNTER2")


@pytest.mark.extended
def test_undo_says_what_it_waits_for_before_the_coordinator_responds() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        words = ["undo", "0123456789abcdef", "--coordinator", f"127.0.0.1:{silent_server.getsockname()[1]}"]
        with closing(PseudoTerminal([sys.executable, "-m", "quiesce_cli", *words])) as terminal:
            terminal.expect("searching the archive")


@pytest.mark.parametrize(
    "words",
    [
        ["users", "list", "--timeout", "1s", "--cluster"],
        ["--timeout", "1s", "users", "audit", "--cluster"],
        ["policies", "--timeout", "1s", "list", "--coordinator"],
    ],
)
def test_timeout_option_limits_a_call_and_the_error_names_it(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert run([*words, f"127.0.0.1:{silent.getsockname()[1]}"]) == NoAnswer.exit_code
    assert re.search(r"within 1(\.\d)? s", capsys.readouterr().err)
