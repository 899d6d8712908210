"""Write access to the storage, or a lost setting, does not make a cluster store plain snapshots."""

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import create
from quiesce.errors import NodeRefusesRepository, RepositoryChanged, RepositoryMissing, RepositoryNotEncrypted
from quiesce_cli.terminal.main import run
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.storage.protection import KEY_FILE_VARIABLE, PLAIN_VARIABLE


@pytest.mark.promise("P14", fault="the repository loses its encryption")
def test_a_cluster_keeps_its_encryption_through_attack_loss_and_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    plain = Path(open_repository("plain", create=True).location)
    (tmp_path / "key").write_text(key := generate_key())
    monkeypatch.setenv(KEY_FILE_VARIABLE, str(tmp_path / "key"))
    cluster = Cluster(tmp_path, size=1)
    create_repository(str(cluster.repository), {"cluster": key}, 1)
    monkeypatch.setenv("QUIESCE_COORDINATOR", cluster.coordinator_address)
    monkeypatch.setenv("QUIESCE_CLUSTER", cluster.addresses)

    def back_up() -> None:
        with cluster.backups(timeout_s=60) as backups:
            backups.create().wait()

    def restart_coordinator() -> None:
        cluster.coordinator.stop()
        cluster.coordinator.start()
        until(lambda: run(["policies"]) == 0, 30, "the coordinator answers")

    def is_diagnosed(pattern: str) -> bool:
        # The coordinator probes repositories in the background, and answers with its last result if that is slow.
        run(["doctor"])
        return bool(re.search(pattern, capsys.readouterr().out))

    with cluster:
        with cluster.client() as client:
            client.create_database("shop")
            client.database("shop").create_class("Note")
            client.database("shop").write([create({"text": "canary"}, class_name="Note")])
        assert run(["backup", "--output", "json"]) == 0
        assert json.loads(capsys.readouterr().out.splitlines()[-1])["snapshot"]["protection"]["encrypted"]
        assert find_snapshot(open_repository(cluster.repository), "latest").repositories

        shutil.rmtree(cluster.repository)
        with pytest.raises(RepositoryMissing) as lost:
            back_up()
        shutil.copytree(plain, cluster.repository)
        with pytest.raises(RepositoryNotEncrypted):
            back_up()
        until(lambda: is_diagnosed("error +repositories +Repository default cannot be used"))

        # The coordinator loses its key. The cluster still remembers, and the node still has its own key.
        with monkeypatch.context() as patch:
            patch.delenv(KEY_FILE_VARIABLE)
            restart_coordinator()
        with pytest.raises(RepositoryChanged):
            back_up()
        assert run(["repository", "accept", "default", "--yes"]) == 0
        with pytest.raises(NodeRefusesRepository, match=PLAIN_VARIABLE):
            back_up()
        assert [path.name for path in cluster.repository.iterdir()] == ["format.json"]

        restart_coordinator()
        shutil.rmtree(cluster.repository)
        init, accept = re.findall(r"`quiesce ([^`]*)`", lost.value.message())
        assert run(shlex.split(init)) == run([*shlex.split(accept), "--yes"]) == 0
        back_up()
        until(lambda: is_diagnosed("Repository default is encrypted, not locked"))
