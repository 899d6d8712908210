"""If the status is green, the restore works, and gives the right data: P17 and P19, with real processes.

tests/robustness/backup_histories draws many more combinations of these faults, without processes.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from dev.harness.archiving import CONTINUOUS_POLICY, find_archiver, wait_until_restorable
from dev.harness.cli import refused
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.launcher import Launcher
from dev.harness.waiting import until
from quiesce import errors
from quiesce.text import clock_ms, format_exact_time
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.window import compute_window
from tests.support.cleanup import call_after_test
from tests.support.e2e.production import has_copy_window, has_window
from tests.support.e2e.shop import Shop, open_shop
from tests.support.wrong_clocks import build_wrong_clock_code

pytestmark = pytest.mark.timeout(400)

# Each Python process with this `sitecustomize` adds the seconds in a file to its clock.
_WRONG_CLOCK = build_wrong_clock_code("int(pathlib.Path({file!r}).read_text())")
_SMALL_GROUPS = "from quiesce_core.repository.archive import archive_format; archive_format.GROUP_FILES = 3"


def customize_python(monkeypatch: pytest.MonkeyPatch, directory: Path, code: str) -> None:
    (directory / "python").mkdir()
    (directory / "python" / "sitecustomize.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(directory / "python"))
    launcher = Launcher()
    call_after_test(launcher.close)
    monkeypatch.setattr(Daemon, "launcher", launcher)


def control_clocks(monkeypatch: pytest.MonkeyPatch, directory: Path) -> Callable[[int], None]:
    """Return a function that sets how many seconds the clocks of all processes are ahead."""

    def set_clocks(error_s: int) -> None:
        (directory / "next").write_text(str(error_s))
        (directory / "next").replace(directory / "clock")
        # Tokens contain timestamps, so this process needs the same clock.
        monkeypatch.setattr(time, "time_ns", lambda: time.clock_gettime_ns(time.CLOCK_REALTIME) + error_s * 10**9)
        monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
        # The nodes compare their clocks only now and then.
        time.sleep(1)

    set_clocks(0)
    customize_python(monkeypatch, directory, _WRONG_CLOCK.format(file=str(directory / "clock")))
    return set_clocks


def flip_bit(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[-20] ^= 1
    path.write_bytes(data)


def find_change_file(repository: Path, tag: str) -> Path:
    """Return the first change file that contains a tag."""
    [timeline] = compute_window(open_repository(repository)).timelines.values()
    files = timeline.archive.read_files(timeline.coverage.numbers)
    number = next(file.header.number for file in files if f"tag_{tag}".encode() in b"".join(file.decode_messages()))
    return repository / timeline.archive.format_name(number)


@pytest.mark.long
@pytest.mark.promise("P17", fault="all clocks jump")
def test_jump_of_all_clocks_gives_no_wrong_state_and_deletes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_clocks = control_clocks(monkeypatch, tmp_path)
    with open_shop(tmp_path) as shop:
        shop.run("policies", "update", CONTINUOUS_POLICY, "--keep-last", "1", "--continuous", "1h", "--yes")
        before = shop.insert("a")
        shop.back_up()
        set_clocks(7_200)
        during = shop.insert("b")
        shop.back_up()
        assert "gone" not in shop.run("snapshots", "forget", "--policy", CONTINUOUS_POLICY, "--yes")
        set_clocks(0)
        after = shop.insert("c")
        shop.insert("d")
        shop.wait_for_status(lambda status: "window-short" in str(status))
        refused(
            shop.try_run("recover", "--at", after, "--database", "shop", "--replace", "--yes"),
            errors.OutsideRecoveryWindow,
        )
    assert shop.read_tags("--at", before, "--repository", shop.address) == "a"
    for wrong_time in (during, after):
        refused(
            answer := shop.restore("--at", wrong_time),
            errors.OutsideRecoveryWindow,
            "clocks",
            "Specify a log position",
        )
    earlier, later = (
        shop.read_tags("--at", position, "--repository", shop.address)
        for position in re.findall("`--at (.*?)`", answer.error)
    )
    assert (earlier, later[:2]) == ("a", "ab")
    assert "4 records" in shop.restore("--at", "end").output


@pytest.mark.promise("P17", fault="the cluster is stopped for 25 minutes")
@pytest.mark.long
def test_stop_of_the_cluster_is_no_gap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    set_clocks = control_clocks(monkeypatch, tmp_path)
    with open_shop(tmp_path) as shop:
        shop.insert("a")
        shop.cluster.stop()
        during = format_exact_time(clock_ms() + 600_000)
        set_clocks(1_500)
        shop.cluster.start()
        shop.insert("b")
        assert [period["gap"] for period in shop.wait_for_conditions()["archive"]["periods"]] == [""]
        assert "Gap" not in shop.run("status", "--repository", shop.address)
        assert shop.read_tags("--at", during) == "a"
        assert "1 record," in shop.restore("--at", during).output
        shop.run("recover", "--at", during, "--database", "shop", "--replace", "--yes")
        assert shop.read_tags() == "a"


@pytest.mark.promise("P19", fault="the first snapshot belongs to no policy, and is deleted")
@pytest.mark.long
def test_window_starts_at_the_policys_own_snapshot(tmp_path: Path) -> None:
    with open_shop(tmp_path) as shop:
        update = ("policies", "update", CONTINUOUS_POLICY, "--yes")
        shop.run(*update, "--no-continuous", "--pause")
        shop.wait_for_status(lambda status: not status["archive"])
        until(lambda: shop.try_run("history", "--database", "shop").code, 30, "the change log is off")
        refused(shop.try_run(*update, "--continuous", "7d", "--wait"), errors.ProtectionNotStarted, "paused")
        other_id = json.loads(shop.run("backup", "--output", "json").splitlines()[-1])["snapshot_id"]
        assert "protects all writes" in shop.run(*update, "--resume", "--wait")
        after_wait = shop.insert("a")
        shop.run("snapshots", "delete", other_id, "--yes")
        shop.wait_for_conditions()
        assert shop.read_tags("--at", after_wait) == "a"


@pytest.mark.promise("P17", fault="a second cluster writes to the repository")
@pytest.mark.long
def test_trial_restore_is_named_and_never_chosen_silently(tmp_path: Path) -> None:
    with open_shop(tmp_path / "production") as shop:
        shop.insert("a")
        with Cluster(
            tmp_path / "trial", size=1, await_restore=True, coordinator_options={"repository": shop.address}
        ) as cluster:
            (trial := Shop(cluster)).run("restore", "--at", "end", "--member", f"1={cluster.members[1]}")
            paused = trial.wait_for_status(lambda status: status["archive"] and status["archive"]["earlier"])
            assert has_window(paused["archive"]["earlier"][0]), "the old window is shown while the policy is paused"
            # Production's last write comes before the trial cluster has stored anything.
            shop.insert("b")
            trial.run("policies", "update", CONTINUOUS_POLICY, "--resume")
            trial.wait_for_status(lambda status: has_window(status["archive"]))
            status = shop.wait_for_conditions("warning other-lineage")
            assert paused["cluster_id"] in str(status["conditions"])
            shop.run("snapshots", "accept-loss", "--yes")
            shop.wait_for_conditions()
            shop.cluster.kill()
            trial.insert("x")
    for source in (["latest"], ["--at", "end"]):
        refused(shop.restore(*source), errors.SeveralClusters, status["cluster_id"], paused["cluster_id"])
    assert (
        shop.read_tags("--at", "end", "--repository", shop.address, "--source-cluster", f"id:{status['cluster_id']}")
        == "ab"
    )


@pytest.mark.promise("P17", fault="production is lost during a trial restore")
@pytest.mark.long
def test_backup_of_a_trial_never_replaces_production(tmp_path: Path) -> None:
    with open_shop(tmp_path / "production") as shop:
        shop.insert("a")
        with Cluster(
            tmp_path / "trial", size=1, await_restore=True, coordinator_options={"repository": shop.address}
        ) as cluster:
            (trial := Shop(cluster)).run("restore", "--at", "end", "--member", f"1={cluster.members[1]}")
            trial.wait_for_status(lambda status: status["archive"] and status["archive"]["earlier"])
            trial.run("console", "--database", "shop", "-c", "DELETE FROM Row", "--yes")
            shop.cluster.kill()
            refused(trial.try_run("backup"), errors.RepositoryOfOriginal, "--replaces-original")
            assert "1 record," in shop.restore("--at", "end").output
            trial.run("backup", "--replaces-original")
    for source in (["latest"], ["--at", "end"]):
        refused(answer := shop.restore(*source), errors.SeveralClusters)
    production_command, trial_command = re.findall(r"`quiesce (restore [^`]+)`", answer.error)
    assert "1 record," in shop.run(*shlex.split(production_command))
    assert "0 records," in shop.run(*shlex.split(trial_command))


@pytest.mark.long
@pytest.mark.promise("P17", "P19", fault="a change file is lost")
def test_lost_file_of_a_summarized_group_raises_an_alarm_and_starts_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    customize_python(monkeypatch, tmp_path, _SMALL_GROUPS)
    monkeypatch.setattr(archive_format, "GROUP_FILES", 3)
    with open_shop(tmp_path) as shop:
        for tag in "abcde":
            shop.insert(tag)
        lost = find_change_file(shop.cluster.repository, "b")
        until(lambda: list(tmp_path.rglob(f"{lost.parent.name}.summary")), 30, "its group has a summary")
        shop.cluster.coordinator.kill()
        lost.unlink()
        refused(shop.try_run("repository", "check", shop.address), errors.ArchiveObjectDamaged, "accept-loss")
        refused(answer := shop.restore("--at", "end"), errors.OutsideRecoveryWindow, "last good position")
        assert "1 record," in shop.run_offered_restore(answer.error)
        shop.cluster.start()
        shop.wait_for_conditions("warning archive-gap")
        assert "5 records" in shop.restore("--at", "end").output
        # As a lifecycle rule of a bucket would.
        shutil.rmtree(min(lost.parent.parent.iterdir()))
        shop.back_up()
        status = shop.wait_for_status(lambda status: "change files 0 to" in str(status["archive"]["periods"]))
        assert all(period["start"] < period["end"] for period in status["archive"]["periods"] if period["gap"])
        shop.wait_for_conditions("warning archive-gap")
        shop.run("snapshots", "accept-loss", "--yes")
        shop.wait_for_conditions()


@pytest.mark.long
@pytest.mark.promise("P19", fault="objects are lost or damaged in both copies")
def test_copy_repairs_itself_and_damage_affects_only_dependent_restores(tmp_path: Path) -> None:
    first = tmp_path / "repository"
    offsite = tmp_path / "offsite"
    with open_shop(tmp_path, repositories=["offsite"], coordinator_options={"scrub-period": "4s"}) as shop:
        shop.run("policies", "update", CONTINUOUS_POLICY, "--copy-to", "offsite")
        shop.insert("a")
        shop.back_up()
        for tag in "bc":
            shop.insert(tag)
        shop.wait_for_status(lambda status: has_copy_window(status) and not status["archive"]["copies"][0]["lag_ms"])
        missing = [find_change_file(offsite, "b"), min(offsite.glob("tables/*/*"))]
        flipped = [find_change_file(offsite, "c"), min(offsite.glob("packs/*/*")), max(offsite.glob("snapshots/*"))]
        contents = {path: path.read_bytes() for path in missing + flipped}
        for path in contents:
            path.unlink() if path in missing else flip_bit(path)
        until(
            lambda: all(path.exists() and path.read_bytes() == data for path, data in contents.items()), 60, "a repair"
        )
        shop.wait_for_conditions()
        flip_bit(min(first.glob("snapshots/*")))
        shop.wait_for_conditions("error snapshot-damaged", "warning window-short")
    assert "3 records" in shop.restore("--at", "end").output
    assert shop.try_run("status", "--repository", str(first)).code == errors.ExitCode.ATTENTION
    shop.run("repository", "repair", str(first), "--from", str(offsite))
    for path in missing:
        path.unlink()
    shop.run("repository", "copy", str(first), str(offsite))
    assert "3 records" in shop.run_offered_restore(shop.run("status", "--repository", str(offsite)))

    # No check has seen this damage.
    flip_bit(newest := find_change_file(first, "c"))
    refused(answer := shop.restore("--at", "end"), errors.ArchiveDamaged, "last good position")
    assert "2 records" in shop.run_offered_restore(answer.error)
    for path in (path for path in newest.parent.iterdir() if path >= newest):
        path.unlink()
    refused(shop.restore("--at", "end"), errors.OutsideRecoveryWindow, "last good position")
    for _ in range(2):
        refused(
            shop.try_run("repository", "copy", str(first), str(tmp_path / "third")), errors.DamagedObject, "incomplete"
        )
    refused(shop.restore("--at", "end", "--repository", str(tmp_path / "third")), errors.OutsideRecoveryWindow)
    flip_bit(max(offsite.glob("tables/*/*"), key=lambda path: path.stat().st_size))
    refused(answer := shop.restore("--at", "end", "--repository", str(offsite)), errors.DamagedObject)
    assert (
        "3 records"
        in shop.restore(
            *re.findall("`quiesce restore (.*?)`", answer.error)[0].split(), "--repository", str(offsite)
        ).output
    )


@pytest.mark.long
@pytest.mark.parametrize("coordinator_survives", [False, True])
@pytest.mark.promise("P17", fault="all disks are rolled back")
def test_rolled_back_disks_stop_backups_until_the_loss_is_accepted(tmp_path: Path, coordinator_survives: bool) -> None:
    with open_shop(tmp_path) as shop:
        cluster = shop.cluster
        node = shop.cluster.nodes[1]
        node.stop()
        old_copy = shutil.copytree(cluster.data(1), tmp_path / "old-copy")
        cluster.start()
        lost_time = shop.insert("a")
        shop.insert("b")
        end = wait_until_restorable(cluster)
        if coordinator_survives:
            os.kill(
                archiver := until(lambda: find_archiver(cluster.coordinator) or 0, 30, "an archiver runs"),
                signal.SIGSTOP,
            )
        else:
            cluster.coordinator.kill()
        node.kill()
        shutil.rmtree(cluster.data(1))
        old_copy.rename(cluster.data(1))
        cluster.start()
        shop.insert("x", wait=False)
        if coordinator_survives:
            # The new log passes the end of the archive, so a watch could continue there.
            with cluster.client() as client:
                for number in range(end.archived.index):
                    client.database("shop").command(f"UPDATE Row SET n = {number}")
            with contextlib.suppress(ProcessLookupError):
                os.kill(archiver, signal.SIGCONT)
        else:
            refused(shop.try_run("backup"), errors.ArchiveDiverged, "accept-loss")
        shop.wait_for_conditions("error archive-diverged")
        assert shop.read_tags("--at", "end", "--repository", shop.address) == "ab"
        shop.run("snapshots", "accept-loss", "--yes")
        status = shop.wait_for_status(lambda status: has_window(status["archive"]) and status["archive"]["earlier"])
        shop.insert("y")
        shop.wait_for_conditions()
        assert (shop.read_tags("--at", "end"), shop.read_tags("--at", lost_time)) == ("xy", "a")
    refused(shop.restore("--at", "end"), errors.SeveralClusters, end.snapshot_id, status["archive"]["snapshot_id"])
    assert shop.read_tags("--snapshot", end.snapshot_id, "--at", "end", "--repository", shop.address) == "ab"


@pytest.mark.long
def test_printed_and_recent_times_are_accepted(tmp_path: Path) -> None:
    with open_shop(tmp_path) as shop:
        shop.insert("a")
        assert shop.read_tags("--at", "0 seconds ago", "--repository", shop.address) == "a"
        # The next file of the idle cluster comes in a minute.
        assert shop.read_tags("--at", "0 seconds ago") == "a"
        for output in (shop.run("status"), shop.run("status", "--repository", shop.address)):
            [times] = re.findall(r"Recovery window: (.*) to (.*)\.", output)
            assert [shop.read_tags("--at", text, "--repository", shop.address) for text in times] == ["", "a"]
        first_id = wait_until_restorable(shop.cluster).snapshot_id
        assert "--at end" in shop.restore(first_id).error, "the restore says that it leaves out later changes"
        shop.back_up()
        assert "recovery window loses" in shop.run("snapshots", "delete", first_id, "--yes")
        shop.wait_for_conditions("warning window-short")
