"""No command uses or creates a repository with less protection than the operator has configured."""

import json
import os
import re
import shlex
import shutil
from pathlib import Path

import pytest

from dev.harness.s3_server import LOCKED_BUCKET, S3Server
from quiesce.errors import DamagedObject, RepositoryChanged, RepositoryMissing, RepositoryNotEncrypted
from quiesce_cli.terminal.main import run
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.protection import KEY_FILE_VARIABLE, PLAIN_VARIABLE, Protection
from quiesce_core.snapshot.containers import seal_json
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.verification import verify_snapshot

Capture = pytest.CaptureFixture[str]
pytestmark = pytest.mark.usefixtures("no_power_is_lost")


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, with the repositories `plain` and `sealed`. The key of `sealed` is configured."""
    monkeypatch.chdir(tmp_path)
    take_snapshot(build_sample_store(pages=1, per_page=3), open_repository("plain", create=True), "s1")
    key = generate_key()
    (tmp_path / "key").write_text(f"{key}\n{generate_key()}\n")
    monkeypatch.setenv(KEY_FILE_VARIABLE, str(tmp_path / "key"))
    create_repository("sealed", {"cluster": key}, 1)
    take_snapshot(build_sample_store(pages=1, per_page=3), open_repository("sealed"), "s1")
    return tmp_path


def run_remedy(message: str) -> None:
    """Run the `quiesce repository init` that an error message names."""
    [command] = re.findall(r"`quiesce (repository init [^`]*)`", " ".join(message.split()))
    assert run(shlex.split(command)) == 0


@pytest.mark.parametrize(
    "command",
    [
        "snapshots list --repository ./plain",
        "snapshots show latest --repository ./plain",
        "repository check ./plain --snapshot latest",
        "snapshots prune --repository ./plain",
        "restore latest --repository ./plain --data restored",
        "export world out.json --snapshot latest --repository ./plain",
        "repository check plain",
        "repository repair sealed --from plain",
        "repository copy plain sealed",
        "repository copy sealed plain",
    ],
)
@pytest.mark.usefixtures("site")
def test_commands_refuse_a_plain_repository_if_a_key_is_configured(command: str, capsys: Capture) -> None:
    assert run(command.split()) == RepositoryNotEncrypted.exit_code
    assert "RepositoryNotEncrypted" in capsys.readouterr().err


@pytest.mark.parametrize("content", [None, ""])
def test_a_missing_or_empty_key_file_does_not_disable_encryption(site: Path, content: str | None) -> None:
    (site / "key").unlink() if content is None else (site / "key").write_text(content)
    with pytest.raises(RepositoryNotEncrypted):
        open_repository("plain")
    with pytest.raises(RepositoryMissing, match="--recovery-key-file"):
        open_repository("new", create=True)
    assert not (site / "new").exists()


def test_an_exemption_applies_to_one_address(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(PLAIN_VARIABLE, f"s3://other/place, file://{site}/plain/")
    assert not open_repository("plain").protection.encrypted
    shutil.copy(site / "plain/format.json", site / "sealed")
    with pytest.raises(RepositoryNotEncrypted):
        open_repository("sealed")


@pytest.mark.parametrize("command", ["repository copy sealed ./new", "repository init new"])
def test_the_remedy_creates_an_encrypted_repository(site: Path, command: str, capsys: Capture) -> None:
    assert run(command.split()) != 0
    assert not (site / "new").exists()
    run_remedy(capsys.readouterr().err)
    assert run(["repository", "copy", "sealed", "./new"]) == 0
    verify_snapshot(open_repository("new", key=(site / "recovery.key").read_text().strip()), "s1")


@pytest.mark.usefixtures("site")
def test_another_repository_with_the_same_key_is_not_the_expected_one() -> None:
    actual = open_repository("sealed").protection
    for expected in (actual._replace(id="other"), actual._replace(lock_days=1), Protection(lock_days=1)):
        with pytest.raises(RepositoryChanged):
            open_repository("sealed", expected=expected)
    for expected in (actual, Protection(encrypted=True)):
        open_repository("sealed", expected=expected)


def test_a_format_file_without_an_id_is_damaged(tmp_path: Path) -> None:
    (tmp_path / storage.FORMAT).write_bytes(seal_json({"format": "quiesce-repository", "version": 1, "id": ""}))
    with pytest.raises(DamagedObject, match="no valid id"):
        open_repository(tmp_path)


def test_plain_objects_in_an_encrypted_repository_are_not_used(site: Path) -> None:
    repository = open_repository("sealed")
    packs = repository.list_pack_sizes()
    shutil.rmtree(site / "sealed/packs")
    for folder in ("packs", "tables", "snapshots"):
        shutil.copytree(site / "plain" / folder, site / "sealed" / folder, dirs_exist_ok=True)
    assert packs
    assert repository.list_pack_sizes() == {}
    with pytest.raises(DamagedObject, match="not encrypted"):
        find_snapshot(repository, "latest")


@pytest.mark.parametrize(
    "command",
    [
        "snapshots list --repository ./sealed",
        "snapshots show latest --repository ./sealed",
        "repository check sealed",
        "repository copy sealed sealed",
    ],
)
@pytest.mark.usefixtures("site")
def test_reports_show_the_protection(command: str, capsys: Capture) -> None:
    assert run(command.split()) == 0
    assert re.search(r"Protection.*: +encrypted, not locked", "".join(capsys.readouterr()))
    assert run([*command.split(), "--output", "json"]) == 0
    result = json.dumps(json.loads(capsys.readouterr().out.splitlines()[-1]))
    assert '"encrypted": true, "lock_days": 0' in result


@pytest.mark.extended
@pytest.mark.xdist_group("s3")
def test_a_copy_inherits_the_locks_or_is_refused(s3: S3Server, tmp_path: Path, capsys: Capture) -> None:
    source, locked = (s3.address(os.urandom(8).hex(), bucket=LOCKED_BUCKET) for _ in range(2))
    create_repository(source, {}, 1, 2)
    take_snapshot(build_sample_store(pages=1, per_page=3), open_repository(source), "s1")
    assert run(["repository", "copy", source, locked]) == 0
    assert open_repository(locked).protection.lock_days == 2
    for target in (str(tmp_path / "new"), s3.address(os.urandom(8).hex())):
        assert run(["repository", "copy", source, target]) != 0
        with pytest.raises(RepositoryMissing):
            open_repository(target)
        create_repository(target, {}, 1)
        assert run(["repository", "copy", source, target]) != 0
        assert "--allow-unlocked" in capsys.readouterr().err
        assert run(["repository", "copy", source, target, "--allow-unlocked"]) == 0
