"""After `quiesce init --staging` or `--standby`, changes need `--context`, but backups and reads do not."""

import json
from unittest.mock import MagicMock

import click
import pytest

from quiesce.contexts import get_contexts_path, read_contexts
from quiesce.errors import ContextRequired
from quiesce.sql.parsing.parser import parse_statement
from quiesce_cli.terminal.clients import DaemonStartWait
from quiesce_cli.terminal.console import interpreter
from quiesce_cli.terminal.main import cli, run
from quiesce_cli.terminal.target import AddressOption, MutatingCommand
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.key_files import KeyFile, read_kit
from tests.support.nodes.snapshots import build_sample_store, take_snapshot

FROM_KIT = ["init", "--from-kit", "shop/recovery-kit.toml", "--host", "127.0.0.9"]
STAGING = [*FROM_KIT, "staging", "--staging", "--repository", "./staged"]
# Every command that reaches a cluster needs a selected context, unless it is listed here.
HARMLESS = {
    "backup", "drill", "restore-points create", "snapshots pin", "snapshots prune", "nodes level",
    "databases list", "databases show", "databases watch", "doctor", "export", "history", "jobs list", "jobs show",
    "nodes list", "policies list", "policies show", "repository check", "restore-points list", "snapshots diff",
    "snapshots list", "snapshots save", "snapshots show", "status", "support-bundle", "users audit", "users list",
    "users login", "users logout", "users tokens list", "web",
}  # fmt: skip
# These decide for each statement, or by their options. Other tests cover them.
SOMETIMES_HARMLESS = {"console", "restore"}


@pytest.fixture
def production(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    for name in ("QUIESCE_CLUSTER", "QUIESCE_COORDINATOR"):
        monkeypatch.delenv(name, raising=False)
    # No daemon runs, so a restore must be refused before its first call.
    monkeypatch.setattr(DaemonStartWait, "call", lambda *_: pytest.fail("the restore has started"))
    assert run(["init", "shop", "--host", "127.0.0.1", "--repository", "./first"]) == 0
    repository = open_repository("./first", key=KeyFile.from_kit(read_kit(tmp_path / "shop/recovery-kit.toml")))
    take_snapshot(build_sample_store(pages=1), repository, "s1", cluster_id="shop")


def find_command(name):
    command = cli
    for word in name.split():
        command = command.get_command(None, word)
    return command


@pytest.fixture
def reach(monkeypatch, capsys):
    """Run a command without its body. Return the host that it would have contacted, or None if it was refused."""

    def run_without_body(name, *arguments):
        body = MagicMock(return_value=None)
        monkeypatch.setattr(find_command(name), "callback", body)
        if run([*name.split(), *arguments]):
            assert "ContextRequired" in capsys.readouterr().err
            return None
        return (body.call_args.kwargs.get("cluster") or body.call_args.kwargs["coordinator"]).partition(":")[0]

    return run_without_body


@pytest.mark.usefixtures("production")
@pytest.mark.parametrize(("init", "added"), [(STAGING, "staging"), ([*FROM_KIT, "--standby"], "shop-standby")])
def test_backups_stay_with_production_and_changes_need_a_context(init, added, reach, capsys):
    capsys.readouterr()
    assert run([*init, "-o", "json"]) == 0
    next_command = json.loads(capsys.readouterr().out.splitlines()[-1])["next_command"]
    assert next_command.startswith(f"quiesce --context {added} restore ")
    assert read_contexts().current == "shop"
    # Version 0.7.0 rejects any other field.
    assert json.loads(get_contexts_path().read_text()).keys() == {"current", "contexts"}

    assert reach("backup") == reach("nodes level") == reach("undo", "--dry-run") == "127.0.0.1"
    assert reach("databases drop", "orders") is reach("nodes level", "--hold") is None
    assert reach("snapshots prune") == reach("snapshots prune", "--grace=1h", "--dry-run") == "127.0.0.1"
    assert reach("backup", "--replaces-original") is reach("backup", "--create-repository") is None
    assert reach("snapshots prune", "--grace=1h") is reach("snapshots prune", "--grace=0s") is None
    assert reach("backup", "--replaces-original", "--context", added) == "127.0.0.9"
    assert run(["restore", "latest"]) == ContextRequired.exit_code
    assert f"`--context {added}` or `--context shop`" in capsys.readouterr().err
    assert reach("databases drop", "orders", "--context", added) == "127.0.0.9"
    assert reach("databases drop", "orders", "--context", "shop") == "127.0.0.1"
    assert reach("databases drop", "orders", "--cluster", "127.0.0.9:7101") == "127.0.0.9"
    assert reach("import", "file", "--database=a", "--cluster=127.0.0.9:7101", "--via-coordinator") is None

    assert run(["context", "remove", added]) == 0
    assert reach("databases drop", "orders") is None
    assert run(["context", "use", "shop"]) == 0
    assert reach("databases drop", "orders") == "127.0.0.1"


@pytest.mark.usefixtures("production")
def test_new_cluster_selects_its_context(reach):
    assert run(STAGING) == 0
    assert run(["init", "blog", "--host", "127.0.0.2", "--repository", "./posts"]) == 0
    assert reach("databases drop", "orders") == "127.0.0.2"


def list_cluster_commands(command, name=""):
    if isinstance(command, click.Group):
        for word in command.list_commands(None):
            yield from list_cluster_commands(command.get_command(None, word), f"{name} {word}".strip())
    elif any(isinstance(parameter, AddressOption) for parameter in command.params):
        yield name, command


def test_no_command_is_forgotten():
    ctx = MagicMock(params={"hold": None})
    unguarded = {
        name
        for name, command in list_cluster_commands(cli)
        if not (isinstance(command, MutatingCommand) and command.needs_selected_context(ctx))
    }
    assert unguarded == HARMLESS | SOMETIMES_HARMLESS


@pytest.mark.usefixtures("production")
def test_console_reads_but_does_not_write(monkeypatch, capsys):
    assert run(STAGING) == 0
    client = MagicMock()
    client.raw.get_definition.return_value.name = "orders"
    client.raw.list_databases.return_value = []
    for name in ("quiesce.client.Client", "quiesce_cli.terminal.console.session.Client"):
        monkeypatch.setattr(name, lambda *_, **__: client)
    write = MagicMock()
    for name in ("run_dml_statement", "run_schema_statement", "import_database", "restore_database"):
        monkeypatch.setattr(interpreter, name, write)
    console = ["console", "--database", "orders", "--yes", "-c"]
    mask = "UPDATE Person SET name = 'x' WHERE age > 1"
    for statement in (
        mask, "LET gone = DELETE FROM Person", "DROP CLASS Person", "CREATE DATABASE new", "DROP DATABASE",
        "IMPORT DATABASE file", "RESTORE DATABASE file", f"USE orders; {mask}",
    ):  # fmt: skip
        assert run([*console, statement]) == ContextRequired.exit_code, statement
        assert "ContextRequired" in capsys.readouterr().err, statement
    assert not write.called

    assert run([*console, "LIST DATABASES; SELECT FROM Person"]) == 0
    assert run([*console, f"CONNECT remote:127.0.0.9:7101/orders; {mask}"]) == 0
    assert run([*console, mask, "--context", "staging"]) == 0
    assert [call.args[0] for call in write.call_args_list] == [parse_statement(mask)] * 2
