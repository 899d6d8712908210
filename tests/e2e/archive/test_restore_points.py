"""Restore points on real daemons: who may have a name, where it works, and when the call must fail."""

import contextlib
import itertools
import json
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dev.harness.archiving import CONTINUOUS_POLICY, find_archiver, read_report
from dev.harness.cli import refused
from dev.harness.waiting import until
from quiesce import errors
from quiesce.client import Coordinator
from quiesce.limits import RESTORE_POINTS_PER_MINUTE
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from tests.support.e2e.shop import Shop, open_shop

pytestmark = pytest.mark.timeout(600)


def connect(shop: Shop, timeout_s: float = 60) -> Coordinator:
    return Coordinator(shop.cluster.coordinator_address, timeout=timeout_s, **get_daemon_credentials())


def list_change_files(shop: Shop) -> list[Path]:
    return sorted(shop.cluster.repository.rglob("*.changes"))


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with open_shop(tmp_path) as shop:
        yield shop


@pytest.mark.long
def test_name_works_wherever_a_time_does(shop: Shop) -> None:
    shop.insert("a", wait=False)
    assert "as long as the recovery window covers it" in shop.run("restore-points", "create", "marked")
    shop.insert("b", wait=False)
    shop.run("restore-points", "create")

    history = shop.run("history", "--database", "shop")
    assert history.rindex("tag_a") < history.index("restore point marked") < history.index("tag_b")
    for source in ((), ("--repository", shop.address)):
        later_history = shop.run("history", "--database", "shop", "--since", "marked", *source)
        assert "tag_b" in later_history
        assert "tag_a" not in later_history
        earlier_history = shop.run("history", "--database", "shop", "--until", "marked", *source)
        assert "tag_a" in earlier_history
        assert "tag_b" not in earlier_history
        assert "tag_b" in shop.run("history", "--database", "shop", "--since", "latest", *source)
        assert "tag_a" in shop.run("history", "--database", "shop", "--since", "yesterday 14:00", *source)
        refused(shop.try_run("history", "--database", "shop", "--user", "nobody", *source), errors.UserNotInHistory)
        refused(shop.try_run("history", "--database", "shop", "--class", "None", *source), errors.ClassNotInHistory)
        refused(shop.try_run("snapshots", "save", "marked", "file.snapshot", *source), errors.NotASnapshot)
    refused(shop.try_run("snapshots", "show", "marked"), errors.NotASnapshot)
    assert "marked" in shop.run("restore-points", "list")
    until(lambda: read_report(shop.cluster).archive.restore_points, 30, "the status shows the restore point")
    assert shop.read_tags("--at", "marked") == shop.read_tags("--snapshot", "marked") == "a"
    refused(shop.try_run("snapshots", "diff", "marked", "--database", "shop"), errors.DatabasesDiffer)
    refused(shop.try_run("users", "audit", "--user", "nobody"), errors.NotInAuditLog)
    later = "2020-01-01_10-15-30"
    shop.run("restore-points", "create", later)
    shop.insert("c", wait=False)
    shop.run("undo", "--since", "marked", "--until", later, "--database", "shop", "--yes")
    assert shop.read_tags("--at", later) == "ab"
    assert shop.read_tags() == "ac"
    shop.run("recover", "marked", "--database", "shop", "--replace", "--yes")
    assert shop.read_tags() == "a"
    refused(shop.try_run("snapshots", "pin", "marked", "--reason", "audit"), errors.NotASnapshot)
    refused(
        shop.try_run("console", "--at", "yesterday", "--database", "shop", "-c", "LIST CLASSES"), errors.UnknownTarget
    )

    shop.run("repository", "copy", shop.address, str(copy := shop.cluster.directory / "copy"))
    shop.cluster.kill()
    shop.address = str(copy)
    assert "marked" in shop.run("restore-points", "list", "--repository", shop.address)
    for target in (["marked"], ["--at", "marked"]):
        answer = shop.restore(*target, "--output", "json")
        assert json.loads(answer.output.splitlines()[-1])["records"] == 1, answer


@pytest.mark.long
def test_each_name_has_one_owner(shop: Shop) -> None:
    with connect(shop) as coordinator, ThreadPoolExecutor(8) as threads:
        points = coordinator.restore_points
        calls = [threads.submit(points.create, "wanted", request_id=f"call-{number}") for number in range(8)]
        [winner] = [number for number, call in enumerate(calls) if call.exception() is None]
        assert sum(isinstance(call.exception(), errors.NameInUse) for call in calls) == 7
        with pytest.raises(errors.RequestIdReused):
            points.create("other", request_id=f"call-{winner}")
        for invalid_name in ("", "end", "latest", "1234.5", "10:15", "2h", "x" * 101):
            with pytest.raises(errors.InvalidRequest):
                points.create(invalid_name)

        refused(shop.try_run("backup", "--label", "wanted"), errors.NameInUse)
        shop.run("backup", "--label", "labelled")
        with pytest.raises(errors.NameInUse, match="label"):
            points.create("labelled")

        # The next coordinator knows the name and its request only from the repository.
        shop.cluster.coordinator.stop()
        shop.cluster.coordinator.start()
        shop.cluster.wait_for_coordinators()
        assert points.create("wanted", request_id=f"call-{winner}") == calls[winner].result()
        assert [point.name for point in points.list()] == ["wanted"]

        # The names stay in use when their snapshots are gone.
        first_snapshot, labelled_snapshot = coordinator.snapshots.list()
        coordinator.snapshots.delete(first_snapshot.id, force=True)
        refused(shop.restore("wanted"), errors.OutsideRecoveryWindow)
        shop.insert("a", wait=False)
        shop.run("backup")
        coordinator.snapshots.delete(labelled_snapshot.id)
        for old_name in ("wanted", "labelled"):
            with pytest.raises(errors.NameInUse):
                points.create(old_name)
        points.create("new-name")
        assert shop.read_tags("--at", "new-name") == "a"

        with pytest.raises(errors.TooManyRestorePoints):  # noqa: PT012 - a slow machine needs more calls
            for number in itertools.count():
                calls = [threads.submit(points.create, f"point-{number}-{n}") for n in range(RESTORE_POINTS_PER_MINUTE)]
                for call in calls:
                    call.result()
        points.create()

        for manifest in shop.cluster.repository.rglob("*.manifest"):
            manifest.unlink()
        with pytest.raises(errors.PositionNotRestorable, match="no base snapshot"):
            points.create("without-base")


@pytest.mark.long
def test_waiting_applications_cause_no_extra_files(shop: Shop) -> None:
    with connect(shop) as coordinator, shop.cluster.client() as client, ThreadPoolExecutor(40) as threads:

        def write_and_wait(number: int) -> None:
            client.database("shop").command("INSERT INTO Row SET n = ?", [number])
            coordinator.restore_points.create()

        files_before = set(list_change_files(shop))
        list(threads.map(write_and_wait, range(80)))
    query = ("--database", "shop", "-c", "SELECT count(*) AS n FROM Row", "--output", "json")
    assert '"n":80' in shop.run("console", "--at", "end", "--repository", shop.address, *query).replace(" ", "")
    # The regular interval is two seconds. A busy machine can delay one file, and so shorten the pause after it.
    times_s = [file.stat().st_mtime for file in list_change_files(shop) if file not in files_before]
    assert len(times_s) <= 2 + times_s[-1] - times_s[0]


@pytest.mark.promise("P29", fault="the repository is unreachable, or loses a change file")
def test_call_fails_unless_the_position_can_be_restored(shop: Shop) -> None:
    with connect(shop) as coordinator, connect(shop, timeout_s=3) as impatient:
        points = coordinator.restore_points
        shop.insert("a", wait=False)
        with suspend_archiver(shop):
            shop.insert("b", wait=False)
            with pytest.raises(errors.NotArchivedInTime):
                impatient.restore_points.create()
            with pytest.raises(errors.RestorePointUncertain):
                impatient.restore_points.create("late", request_id="first")
            shop.insert("c", wait=False)
        with pytest.raises(errors.NameInUse):
            points.create("late")
        points.create("late", request_id="first")
        assert shop.read_tags("--at", "late") == "ab"

        unmounted = shop.cluster.repository.rename(shop.cluster.directory / "unmounted")
        with pytest.raises(errors.NotArchivedInTime, match="does not exist"):
            impatient.restore_points.create("unreachable")
        unmounted.rename(shop.cluster.repository)
        points.create("unreachable")

        # This slow backup also keeps the coordinator from repairing the gap with a new snapshot.
        backup = coordinator.backups.create(rate_limit=1)
        until(lambda: coordinator.backups.get(backup.id).step == "snapshot", 60, "the backup reads its checkpoint")
        points.create("beside-backup")
        list_change_files(shop)[-2].unlink()
        for name in ("after-gap", None):
            with pytest.raises(errors.PositionNotRestorable, match="gap"):
                points.create(name)
        assert coordinator.backups.get(backup.id).state == "running"

        coordinator.policies.update(CONTINUOUS_POLICY, paused=True)
        refused(shop.try_run("restore-points", "create", "paused"), errors.ContinuousBackupPaused, "--resume")
        coordinator.policies.delete(CONTINUOUS_POLICY, confirm=True)
        refused(shop.try_run("restore-points", "create", "off"), errors.NoContinuousBackup, "backup --label off")


@contextlib.contextmanager
def suspend_archiver(shop: Shop) -> Iterator[None]:
    pid = find_archiver(shop.cluster.coordinator)
    assert pid is not None
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)
