"""The coordinator dies while an undo has closed a class."""

import json
import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dev.harness.archiving import turn_on
from dev.harness.cli import Answer, quiesce, refused, user_environment
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import ClassClosedForUndo, ConfirmationRequired, NoUnfinishedUndo, UndoRunning
from quiesce_core.base import failpoints

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
UPSERT = "UPDATE Note SET text = 'later' UPSERT WHERE n = 4"


@pytest.mark.promise("P20", fault="the coordinator is killed while a class is closed")
def test_class_stays_closed_until_the_undo_is_finished_or_abandoned(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, size=1)
    paused = tmp_path / "paused"

    def run(line: str) -> Answer:
        addresses = {"QUIESCE_CLUSTER": cluster.addresses, "QUIESCE_COORDINATOR": cluster.coordinator_address}
        return quiesce(*shlex.split(line.removeprefix("quiesce ")), environment=user_environment() | addresses)

    def run_ok(line: str) -> str:
        answer = run(line)
        assert not answer.code, answer
        return answer.output

    def list_conditions() -> list[dict[str, str]]:
        conditions = json.loads(run("status --output json").output)["conditions"]
        return [condition for condition in conditions if condition["kind"] == "undo-unfinished"]

    def start_paused_undo(name: str) -> str:
        until(lambda: not run(f"restore-points create {name}").code, 60, "the archiver runs")
        shop.command("DROP CLASS Note")
        job_id = run_ok(f"undo --since {name} --database shop --yes --detach").split()[-1]
        until(paused.exists, 60, "the class is back, without its records")
        return job_id

    def cancel(job_id: str) -> dict[str, str]:
        run_ok(f"jobs cancel {job_id}")
        [condition] = until(list_conditions, 60, "the status reports the undo")
        paused.unlink()
        return condition

    def resume_next_attempt() -> None:
        until(paused.exists, 90, "the next attempt is about to write")
        paused.unlink()

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(failpoints.ENVIRONMENT, f"recovery.part.write.before@{paused}")
        cluster.coordinator.start()
        with cluster, Client(cluster.addresses, timeout=120) as client, ThreadPoolExecutor() as threads:
            turn_on(cluster)
            client.create_database("shop")
            shop = client.database("shop")
            for statement in ("CREATE CLASS Note", "CREATE PROPERTY Note.n INTEGER", "CREATE INDEX Note.n UNIQUE"):
                shop.command(statement)
            shop.command("INSERT INTO Note (n) VALUES (1), (2), (3)")

            # The restarted coordinator finishes the undo, and a waiting write then succeeds.
            start_paused_undo("first")
            assert not list_conditions()
            refused(run("undo --abandon --database shop --yes"), UndoRunning)
            cluster.coordinator.kill()
            paused.unlink()
            with Client(cluster.addresses, timeout=1) as hurried, pytest.raises(ClassClosedForUndo):
                hurried.database("shop").command("INSERT INTO Note SET n = 1")
            upsert = threads.submit(shop.command, UPSERT)
            cluster.coordinator.start()
            resume_next_attempt()
            upsert.result()
            assert sorted(row["n"] for row in shop.query("SELECT n FROM Note")) == [1, 2, 3, 4]

            condition = cancel(start_paused_undo("second"))
            assert "writes to Note are refused" in condition["summary"]
            finished = threads.submit(run_ok, f"{condition['command']} --yes --detach")
            resume_next_attempt()
            run_ok(f"jobs show --watch {finished.result().split()[-1]}")
            assert len(list(shop.query("SELECT FROM Note"))) == 4
            assert not list_conditions()

            abandon = cancel(start_paused_undo("third"))["remedy"].split("`")[1]
            refused(run(abandon), ConfirmationRequired)
            assert "reopened for writes: Note" in run_ok(f"{abandon} --yes")
            shop.command(UPSERT)
            assert not list_conditions()
            refused(run(f"{abandon} --yes"), NoUnfinishedUndo)
            refused(run("undo --finish --database shop --yes"), NoUnfinishedUndo)
