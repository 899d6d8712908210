"""`quiesce snapshots save` from a repository, and the commands that read its file, without any cluster."""

from pathlib import Path

import click
import pytest

from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.source import files as snapshot_files
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys import keys
from tests.support.nodes.entries import alter, delete, new_index
from tests.support.nodes.restored import back_up, new_replica
from tests.support.repository.points import fill_replica
from tests.support.tools.output import run_json

Capture = pytest.CaptureFixture[str]
SAVE = ("snapshots", "save", "--repository", "./repository")
SECRET = ("--passphrase-file", "passphrase")
QUERY = ("--database", "people", "-c", "SELECT count(*) AS n FROM City WHERE name = 'Rome'")


@pytest.fixture(autouse=True)
def encrypted_repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In s2, the owner of a DICTIONARY key is deleted."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(keys, "PASSPHRASE_MEMORY_KIB", 32)
    monkeypatch.setattr(snapshot_files, "can_prompt_password", lambda: False)
    monkeypatch.setenv("QUIESCE_KEY_FILE", "key")
    Path("key").write_text(key := keys.generate_key())
    Path("passphrase").write_text("correct horse battery\n")
    keys.create_repository("./repository", {"cluster": key}, 1)
    repository = open_repository("./repository")
    replica = new_replica(tmp_path / "node")
    fill_replica(replica, {"people": {"City": [{"name": "Rome"}] * 2}, "blog": {"Post": [{}]}})
    replica.apply_ok(alter(new_index("City", "name", kind="DICTIONARY")))
    back_up(replica, repository, "s1")
    replica.write(delete(6, 1))
    back_up(replica, repository, "s2")
    replica.state.close()


def run_for_reason(capsys: Capture, *arguments: str) -> str:
    code, lines = run_json(capsys, *arguments)
    assert code
    return str(lines[-1]["reason"])


def test_file_is_saved_queried_compared_and_restored(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_for_reason(capsys, *SAVE, "s1", "old") == "PASSPHRASE_REQUIRED"
    assert run_for_reason(capsys, *SAVE, "s1", "old", "--database", "other", *SECRET) == "DATABASE_NOT_IN_SNAPSHOT"
    assert not list(Path().glob("old*"))
    result = run_json(capsys, *SAVE, "s1", "old", *SECRET)[1][-1]
    assert (result["databases"], result["records"], result["encrypted"]) == (["blog", "people"], 3, True)
    assert run_json(capsys, *SAVE, "latest", "new.snapshot", "--database", "people", *SECRET)[0] == 0
    assert (
        run_json(capsys, "snapshots", "diff", "./old", "s1", "--database=people", "--repository=./repository", *SECRET)[
            0
        ]
        == 0
    )

    monkeypatch.delenv("QUIESCE_KEY_FILE")
    assert run_for_reason(capsys, "console", "--snapshot", "./old", *QUERY) == "SNAPSHOT_FILE_LOCKED"
    monkeypatch.setenv("QUIESCE_PASSPHRASE_FILE", "passphrase")
    _, lines = run_json(capsys, "console", "--snapshot", "./old", *QUERY, "-c", "CONNECT blog; SELECT FROM Post")
    assert [line["fields"] for line in lines if line["type"] == "row"] == [{"n": 2}, {}]
    assert run_json(capsys, "snapshots", "diff", "./old", "new.snapshot", "--database", "people")[1][-2]["removed"] == 1
    assert run_json(capsys, "export", "people", "people.json.gz", "--snapshot", "./old")[1][-1]["records"] == 2

    code, lines = run_json(capsys, "restore", "new.snapshot", "--data", "restored", "--nodes", "1")
    assert (code, lines[-1]["snapshot_id"], lines[-1]["databases"]) == (0, "s2", ["people"])
    replica = new_replica(Path("restored/node-1").absolute())
    assert (len(replica.read_bodies(6)), replica.read_index("City.name")) == (1, [])
    replica.state.close()

    Path("cut").write_bytes(Path("old").read_bytes()[:-1])
    Path("backup.zip").write_bytes(b"PK\x03\x04")
    for file, reason in (("./cut", "DAMAGED_SNAPSHOT_FILE"), ("./backup.zip", "ORIENT_DB_BACKUP_FILE")):
        for command in (("restore", file, "--data=new"), ("restore", file), ("console", "--snapshot", file, *QUERY)):
            assert run_for_reason(capsys, *command) == reason
    assert not Path("new").exists()


def test_passphrase_comes_from_the_terminal_unless_the_file_is_plain(
    capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = ["typed on the terminal", "typed on the terminal", " "]
    monkeypatch.setattr(snapshot_files, "can_prompt_password", lambda: True)
    monkeypatch.setattr(Output, "prompt_password", lambda *_, **__: answers.pop())
    assert run_for_reason(capsys, *SAVE, "s1", "typed.snapshot") == "PASSPHRASE_REQUIRED"
    for file, options in (("typed.snapshot", ()), ("plain.snapshot", ("--plain",))):
        assert run_json(capsys, *SAVE, "s1", file, *options)[1][-1]["encrypted"] is not bool(options)
        assert run_json(capsys, "console", "--snapshot", file, *QUERY, "-c", "CONNECT blog")[0] == 0
    assert not answers


def test_local_file_does_not_shadow_a_snapshot(capsys: Capture) -> None:
    names = ("latest", "20261123T104502Z-3fa9c1", "3fa9c1", "backup", "before v1.2")
    assert not any(map(snapshot_files.is_snapshot_file, names))
    for name in names:
        code, lines = run_json(capsys, "restore", name, "--data", "data")
        assert (code, "--data requires either --repository" in str(lines)) == (2, True), name
        Path(name).touch()
    assert not any(map(snapshot_files.is_snapshot_file, names[:2]))
    for name in names[2:]:
        with pytest.raises(click.UsageError, match=f"Write ./{name} for the file"):
            snapshot_files.is_snapshot_file(name)
        assert snapshot_files.is_snapshot_file(f"./{name}")
    for name in names:
        assert run_for_reason(capsys, "restore", name, "--data", "data") == "DAMAGED_SNAPSHOT_FILE"


def test_recover_refuses_empty_names_before_it_connects(capsys: Capture) -> None:
    for arguments in (("",), ("latest", "--as", "")):
        code, lines = run_json(capsys, "recover", *arguments, "--database=people", "--replace", "--coordinator=[::1]:1")
        assert code == 2
        assert "must not be empty" in str(lines)
