"""Daemons with TLS and the recovery kit: the doctor, a new key of the cluster, and a restore on nodes."""

import re
import shlex
import shutil
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from quiesce import create
from quiesce_cli.terminal.main import run
from quiesce_core.repository.storage.protection import KEY_FILE_VARIABLE


def run_ok(command: str) -> None:
    assert run(shlex.split(command)) == 0


@pytest.mark.long
def test_kit_stays_current_and_restores_nodes_without_key_objects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    run_ok("certs init")
    run_ok("certs issue daemon")
    options = {"certificates": str(tmp_path / "certs/daemon")}
    kit = tmp_path / "kit.toml"
    monkeypatch.setenv("QUIESCE_CERTIFICATES", options["certificates"])
    monkeypatch.setenv(KEY_FILE_VARIABLE, str(tmp_path / "cluster.key"))

    def build_cluster(name: str, *, await_restore: bool) -> Cluster:
        cluster = Cluster(
            tmp_path / name, size=1, await_restore=await_restore, node_options=options, coordinator_options=options
        )
        monkeypatch.setenv("QUIESCE_COORDINATOR", cluster.coordinator_address)
        monkeypatch.setenv("QUIESCE_CLUSTER", cluster.addresses)
        return cluster

    def read_diagnosis() -> str:
        capsys.readouterr()
        run(["doctor"])
        return " ".join(" ".join(re.findall(r"^\w+ +kit .*", capsys.readouterr().out, re.MULTILINE)).split())

    old = build_cluster("old", await_restore=False)
    run_ok(f"repository init {old.repository} --key-file cluster.key --recovery-key-file recovery.key")
    with old, old.client() as client:
        client.create_database("shop")
        client.database("shop").create_class("Note")
        assert "is not in any recovery kit" in read_diagnosis()
        run_ok(f"repository kit write {kit} --repository {old.repository}")
        assert "does not contain the certificate authority" in read_diagnosis()
        run_ok(f"repository kit write {kit} --certs certs")
        assert read_diagnosis() == "ok kit The recovery kit is up to date."

        run_ok(f"repository keys add {old.repository} new.key --label cluster")
        Path("new.key").replace("cluster.key")
        run_ok(f"repository keys rotate {old.repository} {kit} --yes")
        client.database("shop").write([create({"text": "after the rotation"}, class_name="Note")])
        run_ok("backup")
        assert "have changed since the recovery kit" in read_diagnosis()
        run_ok(f"repository kit write {kit}")
        assert read_diagnosis() == "ok kit The recovery kit is up to date."

    monkeypatch.setenv(KEY_FILE_VARIABLE, str(kit))
    new = build_cluster("new", await_restore=True)
    for folder in ("packs", "tables", "snapshots"):
        shutil.copytree(old.repository / folder, new.repository / folder)
    with new:
        new.wait_until_awaiting_restore()
        run_ok(f"restore latest --member 1={new.addresses}")
        new.wait_until_serving()
        with new.client() as client:
            assert len(list(client.database("shop").scan())) == 1
        assert run(["backup", "--replaces-original"]) != 0
        run_ok(f"repository repair {new.repository}")
        run_ok("backup --replaces-original")
