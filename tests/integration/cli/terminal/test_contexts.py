"""Contexts: which addresses and credentials a command uses, and how an invalid contexts file is handled."""

import json
import re
from pathlib import Path
from typing import Any

import click
import pytest

from quiesce.contexts import ClusterContext, Contexts, get_contexts_path, read_contexts
from quiesce.errors import (
    ContextOutdated,
    ContextsFormatUnsupported,
    FileUnusable,
    PlainTextRefused,
    SecretWithoutTls,
    Unavailable,
    UnknownContext,
)
from quiesce.rpc.credentials import resolve_credentials
from quiesce_cli.context_file import store_token, write_contexts
from quiesce_cli.terminal import main, target
from quiesce_cli.terminal.clients import connect_cluster
from quiesce_cli.terminal.commands.access import context
from quiesce_cli.terminal.commands.data import databases
from quiesce_cli.terminal.target import cluster_option, coordinator_option, find_credentials
from quiesce_core.server.certificates import create_authority
from tests.support.tools.output import install_probe_command

PROD = ["--cluster", "p:1,p:2", "--coordinator", "p:3", "--insecure"]


@pytest.fixture(autouse=True)
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file of contexts, which does not exist yet."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    for name in ("QUIESCE_CLUSTER", "QUIESCE_COORDINATOR", "QUIESCE_CERTIFICATES", "QUIESCE_CA", "QUIESCE_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    return get_contexts_path()


@pytest.fixture(autouse=True)
def answering(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The ids of the clusters that answer, by their addresses."""
    ids: dict[str, str] = {}
    # Nothing listens at the addresses of these tests.
    monkeypatch.setattr(databases, "connect_cluster", lambda addresses: connect_cluster(addresses, timeout_s=0.2))
    for module in (target, context):
        monkeypatch.setattr(module, "fetch_cluster_id", lambda addresses, _: ids.get(addresses, ""))
    return ids


def describe_addresses(addresses: str) -> str:
    """Return what `used` records. A test may replace this function."""
    return addresses


@pytest.fixture
def used(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses that the command `probe sub` has used."""
    seen: list[str] = []

    @click.group()
    @cluster_option
    @coordinator_option
    def probe(cluster: str, coordinator: str) -> None:
        pass

    @probe.command()
    @cluster_option
    @coordinator_option
    def sub(cluster: str, coordinator: str) -> None:
        seen[:] = map(describe_addresses, (cluster, coordinator))

    install_probe_command(monkeypatch, probe)
    return seen


def test_without_contexts_commands_use_this_machine(used: list[str], file: Path) -> None:
    assert main.run(["probe", "sub"]) == 0
    assert used == ["127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103", "127.0.0.1:7100"]
    assert not file.exists()


def test_the_first_context_is_the_current_one(used: list[str]) -> None:
    assert main.run(["context", "add", "prod", *PROD]) == 0
    assert main.run(["context", "add", "dev", "--cluster", "d:1", "--coordinator", "d:3", "--insecure"]) == 0
    assert main.run(["probe", "sub"]) == 0
    assert used == ["p:1,p:2", "p:3"]
    assert main.run(["context", "use", "dev"]) == 0
    assert main.run(["probe", "sub"]) == 0
    assert used == ["d:1", "d:3"]


@pytest.mark.parametrize(
    ("arguments", "environment", "expected"),
    [
        (["probe", "sub"], "", "p:1,p:2"),
        (["probe", "sub"], "e:1", "e:1"),
        # The option `--context` overrides the environment.
        (["probe", "sub", "--context", "dev"], "e:1", "d:1"),
        (["probe", "--context", "dev", "sub"], "e:1", "d:1"),
        (["--context", "dev", "probe", "sub"], "", "d:1"),
        (["probe", "sub", "--context", "dev", "--cluster", "o:1"], "e:1", "o:1"),
        (["probe", "--cluster", "o:1", "sub", "--context", "dev"], "e:1", "o:1"),
    ],
)
def test_address_precedence_is_option_environment_context(
    used: list[str], monkeypatch: pytest.MonkeyPatch, arguments: list[str], environment: str, expected: str
) -> None:
    main.run(["context", "add", "prod", *PROD])
    main.run(["context", "add", "dev", "--cluster", "d:1", "--coordinator", "d:3", "--insecure"])
    monkeypatch.setenv("QUIESCE_CLUSTER", environment)
    assert main.run(arguments) == 0
    assert used[0] == expected


@pytest.mark.parametrize(
    ("options", "environment", "tokens"),
    [
        ([], {}, ("of prod", "of prod")),
        (["--context", "test"], {}, ("of test", "of test")),
        (["--context", "test"], {"QUIESCE_CLUSTER": "x:1", "QUIESCE_TOKEN": "other"}, ("of test", "of test")),
        (["--context", "test"], {"QUIESCE_CA": "other.crt", "QUIESCE_TOKEN": "other"}, ("of test", "of test")),
        (["--context", "test"], {"QUIESCE_TOKEN": "other"}, ("other", "other")),
        # A tunnel may have any address, even that of another context.
        (["--context", "test", "--cluster", "x:1"], {}, ("of test", "of test")),
        (["--context", "test", "--cluster", "127.0.0.1:7101"], {}, ("of test", "of test")),
        (["--cluster", "x:1"], {}, ("", "of prod")),
        ([], {"QUIESCE_CLUSTER": "x:1"}, ("", "of prod")),
        (["--cluster", "d:1"], {}, ("of dev", "of prod")),
        ([], {"QUIESCE_TOKEN": "other"}, ("other", "other")),
    ],
)
def test_each_cluster_gets_the_token_of_its_own_context(
    used: list[str],
    file: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    options: list[str],
    environment: dict[str, str],
    tokens: tuple[str, str],
) -> None:
    """Two contexts have the same addresses."""
    ca = str(create_authority(tmp_path))
    contexts = {
        name: {"cluster": f"{host}:1", "coordinator": f"{host}:3", "ca": ca, "token": f"of {name}"}
        for name, host in (("dev", "d"), ("prod", "p"), ("test", "p"))
    }
    file.parent.mkdir(parents=True)
    file.write_text(json.dumps({"current": "prod", "contexts": contexts}))
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(f"{__name__}.describe_addresses", lambda addresses: find_credentials(addresses)["token"])
    assert main.run(["probe", "sub", *options]) == 0
    assert tuple(used) == tokens


def test_plain_text_to_remote_hosts_requires_insecure(
    file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.run(["databases", "--cluster", "p:1"]) == PlainTextRefused.exit_code
    assert "QUIESCE_INSECURE=true" in capsys.readouterr().err
    assert main.run(["context", "add", "prod", *PROD[:-1]]) != 0
    assert "--insecure" in capsys.readouterr().err
    assert main.run(["context", "add", "prod", *PROD]) == 0
    assert main.run(["context", "add", "prod"]) == 0
    assert main.run(["databases"]) == Unavailable.exit_code
    monkeypatch.setenv("QUIESCE_INSECURE", "true")
    assert main.run(["databases", "--cluster", "x:1"]) == Unavailable.exit_code


def test_context_with_missing_ca_file_suggests_removing_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write_contexts(Contexts(contexts={"shop": ClusterContext("p:1", "p:3", ca=str(tmp_path / "ca.crt"))}))
    assert main.run(["databases", "--context", "shop"]) == FileUnusable.exit_code
    assert "quiesce context remove shop" in capsys.readouterr().err


def test_mutating_command_names_the_cluster(capsys: pytest.CaptureFixture[str]) -> None:
    change = ["databases", "create", "shop", "--cluster", "127.0.0.1:9"]
    main.run(change)
    assert capsys.readouterr().err.startswith("Cluster: 127.0.0.1:9\n")
    main.run(["context", "add", "prod", "--cluster", "127.0.0.1:9,127.0.0.1:10", "--coordinator", "127.0.0.1:9"])
    main.run(change[:3])
    assert "\nCluster: prod (127.0.0.1:9,…)\n" in capsys.readouterr().err
    main.run(["databases"])
    assert "prod" not in capsys.readouterr().err


def test_another_cluster_at_the_same_address_is_not_changed(
    answering: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    answering["127.0.0.1:9"] = "old"
    add = ["context", "add", "prod", "--cluster", "127.0.0.1:9", "--coordinator", "127.0.0.1:9"]
    main.run(add)
    answering["127.0.0.1:9"] = "restored"
    assert main.run(["databases", "create", "shop"]) == ContextOutdated.exit_code
    assert "for cluster old, but the cluster at 127.0.0.1:9 is restored" in capsys.readouterr().err
    # Reads, and commands with an address, go to the cluster that answers. So does the context, if it is added again.
    for change in (["databases"], ["databases", "create", "shop", "--cluster", "127.0.0.1:9"]):
        assert main.run(change) == Unavailable.exit_code
    # This is the command that the error names.
    assert main.run(add[:3]) == 0
    assert main.run(["databases", "create", "shop"]) == Unavailable.exit_code


def test_a_command_on_a_repository_needs_no_addresses(
    file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file.parent.mkdir(parents=True)
    file.write_text("broken")
    main.run(["snapshots", "list", "--repository", str(tmp_path)])
    assert "there is no repository at this address" in capsys.readouterr().err
    main.run(["snapshots", "list"])
    assert "FileUnusable" in capsys.readouterr().err


def test_contexts_file_is_readable_only_by_owner(file: Path) -> None:
    assert main.run(["context", "add", "prod", *PROD]) == 0
    assert (file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777) == (0o600, 0o700)
    assert [path.name for path in file.parent.iterdir()] == [file.name]


def test_a_removed_context_is_not_used(used: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    main.run(["context", "add", "prod", *PROD])
    assert main.run(["context", "remove", "prod"]) == 0
    assert "The current context is now `local`." in capsys.readouterr().out
    assert main.run(["probe", "sub"]) == 0
    assert used[1] == "127.0.0.1:7100"


def test_local_context_always_exists(used: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    main.run(["context", "add", "prod", *PROD])
    assert main.run(["context", "use", "local"]) == 0
    assert main.run(["probe", "sub"]) == 0
    assert used[1] == "127.0.0.1:7100"
    assert main.run(["context", "remove", "local"]) == 2
    # `add` changes it, for example for other ports. `remove` restores the default.
    main.run(["context", "add", "local", "--cluster", "127.0.0.1:8101", "--coordinator", "127.0.0.1:8100"])
    assert main.run(["probe", "sub"]) == 0
    assert used[1] == "127.0.0.1:8100"
    capsys.readouterr()
    assert main.run(["context", "remove", "local"]) == 0
    assert main.run(["context"]) == 0
    assert re.search(r"^\*\s+local\s+127.0.0.1:7100", capsys.readouterr().out, re.MULTILINE)


def test_an_unknown_context_is_refused(used: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    main.run(["context", "add", "prod", *PROD])
    for arguments in (["context", "use", "prd"], ["context", "remove", "prd"], ["probe", "sub", "--context", "prd"]):
        assert main.run(arguments) == UnknownContext.exit_code
        assert "Available contexts: local, prod." in capsys.readouterr().err
    assert used == []


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b'{\n "current": "a",\n', "line 3, column 1"),
        (b"\xff", "utf-8"),
        (b'{"contexts": {"a": {"cluster": 1, "coordinator": "b:1"}}}', "got `int`"),
        (b'{"current": "gone"}', "`gone`"),
    ],
)
def test_invalid_contexts_file_error_names_the_line(
    used: list[str], file: Path, content: bytes, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    file.parent.mkdir(parents=True)
    file.write_bytes(content)
    assert main.run(["probe", "sub", "--output", "json"]) == FileUnusable.exit_code
    error = json.loads(capsys.readouterr().err)
    assert error["fields"]["file"] == str(file)
    assert said in error["message"]
    # Commands that need no address from it work.
    assert main.run(["probe", "sub", "--cluster", "a:1", "--coordinator", "a:2"]) == 0
    assert main.run(["--version"]) == 0
    assert file.read_bytes() == content


def test_a_wrong_address_is_not_stored(file: Path) -> None:
    assert main.run(["context", "add", "prod", "--cluster", "p", "--coordinator", "p:3"]) == 2
    assert main.run(["context", "add", "prod", "--cluster", "p:1"]) == 2
    assert main.run(["context", "add", "", *PROD]) == 2
    assert not file.exists()


def test_context_with_refused_token_suggests_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A restored cluster refuses the token, so it does not tell its id. The addresses are right."""
    ca = str(create_authority(tmp_path))
    write_contexts(Contexts(contexts={"shop": ClusterContext("p:1", "p:3", "old", ca, "of the old cluster")}))
    assert main.run(["context", "add", "shop"]) == 0
    assert "quiesce users login" in capsys.readouterr().err


def write_document(file: Path, document: dict[str, Any]) -> bytes:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(document))
    return file.read_bytes()


def test_commands_keep_the_fields_of_a_later_version(file: Path) -> None:
    addresses = {"cluster": "p:1", "coordinator": "p:3", "ca": ""}
    stored = {name: addresses | {"later": {"of": [name]}} for name in ("prod", "test")}
    write_document(file, {"current": "prod", "later": 1, "contexts": stored})
    for command in (["use", "test"], ["add", "prod", "--cluster", "p:2"], ["remove", "test"], ["add", "test", *PROD]):
        assert main.run(["context", *command]) == 0
    store_token("prod", "secret")

    document = json.loads(file.read_text())
    prod = document["contexts"]["prod"]
    assert (document["later"], prod["later"], prod["cluster"], prod["token"]) == (1, {"of": ["prod"]}, "p:2", "secret")
    assert "later" not in document["contexts"]["test"]


def test_format_1_has_only_the_fields_that_version_0_7_0_accepts(file: Path) -> None:
    write_document(file, {"format": 1})
    assert main.run(["context", "add", "prod", *PROD]) == 0
    document = json.loads(file.read_text())
    assert document.keys() == {"current", "contexts"}
    fields = {"cluster", "coordinator", "cluster_id", "ca", "token", "uses_ca_key", "verify_host"}
    assert document["contexts"]["prod"].keys() == fields


@pytest.mark.parametrize("ca", ["", "/etc/ca.crt"])
def test_verify_host_is_read_from_a_prefix_of_the_ca(file: Path, ca: str) -> None:
    write_document(file, {"contexts": {"prod": {"cluster": "p:1", "coordinator": "p:3", "ca": f"verify-host:{ca}"}}})
    expected = ClusterContext("p:1", "p:3", ca=ca, verify_host=True)
    assert read_contexts().find("prod") == expected
    assert main.run(["context", "use", "prod"]) == 0
    assert read_contexts().find("prod") == expected


@pytest.mark.parametrize("file_format", [2, 0, "1", True, None])
def test_file_of_another_format_is_refused_and_left_unchanged(
    file: Path, file_format: object, capsys: pytest.CaptureFixture[str]
) -> None:
    content = write_document(file, {"format": file_format, "contexts": ["another structure"]})
    assert main.run(["context", "add", "prod", *PROD, "--output", "json"]) == ContextsFormatUnsupported.exit_code
    error = json.loads(capsys.readouterr().err)
    assert error["reason"] == ContextsFormatUnsupported.reason
    assert f"has format {json.dumps(file_format)}, but" in error["message"]
    assert "Upgrade Quiesce" in error["message"]
    with pytest.raises(ContextsFormatUnsupported):
        write_contexts(Contexts())
    assert file.read_bytes() == content


@pytest.mark.parametrize("token", ["", "secret"])
@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"CA": "ca.crt"}, "`CA`. Its correct spelling is `ca`"),
        ({"ca": "", "Ca": "ca.crt"}, "`Ca`. Its correct spelling is `ca`"),
        ({"ca": "", "verify-host": True}, "`verify-host`. Its correct spelling is `verify_host`"),
        ({"ca": "", "verifyHost": True}, "`verifyHost`. Its correct spelling is `verify_host`"),
        ({"authority": "ca.crt"}, "`authority`, but no field `ca`"),
        ({"ca": "", "ca_file": "ca.crt"}, "`ca_file`. TLS is set by"),
        ({"ca": "ca.crt", "verify_hostname": True}, "`verify_hostname`. TLS is set by"),
    ],
)
def test_misspelled_field_does_not_disable_tls(file: Path, fields: dict[str, Any], said: str, token: str) -> None:
    write_document(file, {"contexts": {"prod": {"cluster": "p:1", "coordinator": "p:3", "token": token, **fields}}})
    with pytest.raises(FileUnusable, match=f"context `prod` has the unknown field {said}"):
        resolve_credentials("p:1")


def test_context_for_another_cluster_does_not_inherit_unknown_fields(file: Path) -> None:
    stored = {"cluster": "127.0.0.1:1", "coordinator": "127.0.0.1:3", "ca": "", "refresh_token": "secret"}
    write_document(file, {"contexts": {"replaced": stored, "kept": stored}})
    addresses = ["--cluster=127.0.0.2:1", "--coordinator=127.0.0.2:3"]
    assert main.run(["context", "add", "replaced", *addresses, "--insecure"]) == 0
    contexts = json.loads(file.read_text())["contexts"]
    assert [name for name in contexts if "refresh_token" in contexts[name]] == ["kept"]


def test_token_is_never_sent_without_tls_even_if_a_mistake_is_not_recognized(file: Path) -> None:
    stored = {"cluster": "p:1", "coordinator": "p:3", "ca": "", "authority": "ca.crt", "token": "secret"}
    write_document(file, {"contexts": {"prod": stored}})
    with pytest.raises(SecretWithoutTls):
        resolve_credentials("p:1")
    assert main.run(["databases", "--context", "prod"]) == SecretWithoutTls.exit_code
