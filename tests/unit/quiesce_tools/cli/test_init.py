"""`quiesce init`, and what a node without data does with its directory. The repositories are directories."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from coordinator.config import KEYS as COORDINATOR_KEYS
from coordinator.config import parse_coordinator_config
from nodes.config import KEYS, NodeConfig, parse_node_config
from nodes.restore_mode import needs_restore
from quiesce.contexts import read_contexts
from quiesce.errors import InvalidConfiguration, RepositoryLocked, RepositoryMissing
from quiesce_core.daemon.configuration import read_toml
from quiesce_core.repository import open_repository
from quiesce_core.repository.key_files import read_kit
from quiesce_tools.cli.main import run
from quiesce_tools.host_directories import parse_hosts
from tests.unit.nodes.worker.snapshots import build_sample_store, take_snapshot

INIT = ["init", "shop", "--host", "db1", "--repository", "./first", "--repositories", "offsite=./second"]


@pytest.fixture(autouse=True)
def operator_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


def read_node_config(directory: str) -> NodeConfig:
    return parse_node_config(read_toml(Path(directory) / "node.toml", KEYS))


def test_host_directories_work_at_any_path_and_lack_the_recovery_secrets(tmp_path: Path) -> None:
    assert run([*INIT, "--host", "10.0.0.2", "--host", "[::1]:8101"]) == 0
    kit = read_kit(Path("shop/recovery-kit.toml"))
    moved = Path(shutil.move("shop/db1", tmp_path / "etc"))
    node = read_node_config(str(moved))
    assert node.members == {1: "db1:7101", 2: "10.0.0.2:7101", 3: "[::1]:8101"}
    assert (node.listen, node.certificates, node.key_file) == (
        "0.0.0.0:7101",
        moved / "certs/node-1",
        moved / "repository.key",
    )
    coordinator = parse_coordinator_config(read_toml(moved / "coordinator.toml", COORDINATOR_KEYS))
    assert coordinator.repositories == {"default": str(tmp_path / "first"), "offsite": str(tmp_path / "second")}
    assert not Path("shop/--1-8101/coordinator.toml").exists()
    assert read_contexts().current == "shop"
    texts = "".join(file.read_text() for file in moved.rglob("*") if file.is_file())
    assert kit.authority is not None
    assert kit.authority.key not in texts
    assert all(repository.encrypted and repository.recovery_key not in texts for repository in kit.repositories)
    assert not (moved / "repository.key").stat().st_mode & 0o077


def test_init_keeps_the_context_of_another_cluster() -> None:
    assert run(INIT) == 0
    contexts = read_contexts()
    assert run(["init", "shop", "--host", "db9", "--repository", "./third", "--directory", "trial"]) != 0
    assert read_contexts() == contexts
    assert not Path("third").exists()


def test_failed_init_can_be_repeated() -> None:
    Path("second").write_text("not a directory")
    assert run(INIT) != 0
    Path("second").unlink()
    assert run(INIT) == 0
    assert open_repository("./first", key=Path("shop/db1/repository.key").read_text().strip()).encrypted


def test_init_overwrites_neither_directory_nor_repository(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(INIT) == 0
    assert run(["context", "remove", "shop"]) == 0
    kit = Path("shop/recovery-kit.toml").read_bytes()
    assert run(INIT) != 0
    assert "--directory" in capsys.readouterr().err
    assert run([*INIT, "--directory", "again"]) != 0
    assert "--from-kit" in capsys.readouterr().err
    assert Path("shop/recovery-kit.toml").read_bytes() == kit


def test_recovery_needs_a_snapshot_and_creates_no_unnamed_repository(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(INIT) == 0
    shutil.rmtree("first")
    assert run(["init", "--from-kit", "shop/recovery-kit.toml", "--directory", "again"]) != 0
    assert "--repository ADDRESS" in " ".join(capsys.readouterr().err.split())
    assert not Path("first").exists()


@pytest.mark.parametrize("hosts", [["a", "a"], ["a:7101", "a:7102"], ["../a"], ["certs"], ["::1"], list("abcdefgh")])
def test_invalid_hosts_are_refused(hosts: list[str]) -> None:
    with pytest.raises(InvalidConfiguration, match="--host"):
        parse_hosts(hosts)


def test_new_node_waits_only_for_snapshots_of_its_cluster(tmp_path: Path) -> None:
    def waits(name: str) -> bool:
        values = {"node_id": 1, "data": "d", "members": "1=127.0.0.1:1", "cluster_id": name, "repository": "./plain"}
        return asyncio.run(needs_restore(parse_node_config(values)))

    assert not waits("shop")
    manifest, _ = take_snapshot(build_sample_store(), tmp_path / "plain", "s1")
    assert waits(manifest.cluster_name or manifest.cluster_id)
    assert not waits("another")
    (file,) = (tmp_path / "plain" / "snapshots").iterdir()
    file.unlink()
    file.write_text("damaged")
    assert waits("another")


def test_new_node_does_not_start_without_its_encrypted_repository(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run(INIT) == 0
    config = read_node_config("shop/db1")
    with pytest.raises(RepositoryLocked):
        asyncio.run(needs_restore(config))
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(config.key_file))
    assert not asyncio.run(needs_restore(config))
    shutil.rmtree("first")
    with pytest.raises(RepositoryMissing):
        asyncio.run(needs_restore(config))


def test_name_of_a_repository_is_not_taken_for_a_directory(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["export", "shop", "--snapshot", "latest", "--repository", "default"]) == 2
    assert "needs the address" in capsys.readouterr().err


@pytest.mark.parametrize("words", [[], ["policies", "run"]])
def test_help_is_a_command(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["help", *words]) == 0
    assert capsys.readouterr().out.startswith(" ".join(["Usage: quiesce", *words]))
