"""Which history the commands read after a promotion or a trial restore, with real processes."""

import json
from pathlib import Path

import pytest

from dev.harness.archiving import CONTINUOUS_POLICY, read_report, wait_for_report
from dev.harness.cluster import Cluster
from dev.harness.standby import keep_policies_paused, open_standby, read_newest_status
from dev.harness.waiting import until
from quiesce.errors import OutsideRecoveryWindow, SeveralClusters
from quiesce.records.recovery_target import parse_target
from quiesce.text import clock_ms, format_exact_time
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.promotions import PromotionMarkers
from tests.support.e2e.shop import Shop, open_shop

pytestmark = pytest.mark.promise("P17")


def read_id(shop: Shop) -> str:
    return read_newest_status(shop.cluster).cluster_id


def resume_backups(shop: Shop) -> None:
    shop.run("policies", "update", CONTINUOUS_POLICY, "--resume")
    wait_for_report(shop.cluster, lambda report: report.archive.snapshot_id, "the cluster has a recovery window")


def extend_archive(shop: Shop, time: str) -> None:
    """Let the archive of an idle cluster pass a time. A new archiver writes a file at once."""
    archive = Archive(open_repository(shop.address), read_id(shop))
    time_ms = parse_target(time).time_ms
    shop.cluster.coordinator.stop()
    shop.cluster.coordinator.start()
    until(lambda: (end := archive.read_end()) and end.time_ms > time_ms, 30, "the archive passes the time")


def check_refused(shop: Shop, old_id: str, *words: str) -> None:
    answer = shop.try_run(*words)
    assert answer.code == OutsideRecoveryWindow.exit_code, answer
    assert f"id:{old_id}" in answer.error


@pytest.mark.long
def test_time_after_a_switchover_never_means_the_old_primary(tmp_path: Path) -> None:
    with open_shop(tmp_path / "old") as old, open_standby(tmp_path / "new", old.address, size=1) as cluster:
        new = Shop(cluster)
        old_id = read_id(old)
        before = old.insert("a", wait=False)
        token = json.loads(old.run("standby", "demote", "--allow-undeclared", "--yes", "--output", "json"))["token"]
        # A coordinator that starts in a demoted cluster must keep the recovery window up to date, too.
        old.cluster.coordinator.stop()
        old.cluster.coordinator.start()
        keep_policies_paused(cluster)
        new.run("standby", "promote", "--after", token)
        unprotected = new.insert("b", wait=False)
        resume_backups(new)
        new_id = read_id(new)
        wait_for_report(old.cluster, lambda report: report.archive.successor_id == new_id, "it names its successor")
        extend_archive(old, unprotected)

        at = ("--at", unprotected)
        restore = ("restore", "--repository", old.address, "--data", "restored", "--nodes", "1")
        check_refused(new, old_id, *restore, *at)
        check_refused(new, old_id, "console", *at, "--database", "shop", "-c", "SELECT FROM Row")
        check_refused(new, old_id, "recover", *at, "--database", "shop", "--replace", "--yes")
        check_refused(new, old_id, "snapshots", "diff", *at, "--database", "shop")
        check_refused(new, old_id, "export", "shop", "shop.json", *at)
        assert new.read_tags("--at", before) == "a"
        assert new.read_tags(*at, "--source-cluster", old_id) == "a"
        [earlier] = read_report(cluster).archive.earlier
        assert earlier.periods[-1].end_ms < parse_target(unprotected).time_ms
        assert new.read_tags("--at", format_exact_time(earlier.periods[-1].end_ms)) == "a"
        assert f"promoted from {old_id}" in new.run("status", "--repository", old.address)

        cluster.kill()
        lost = format_exact_time(clock_ms())
        extend_archive(old, lost)
        old.cluster.wait_for_coordinators()
        # With the address of the repository, the command would first wait two minutes for the lost cluster.
        query = ("console", "--at", lost, "--database", "shop", "-c", "SELECT FROM Row")
        name = open_repository(old.address).list_snapshots()[0].cluster_name
        check_refused(old, old_id, *query, "--source-cluster", name)
        assert "2 records" in old.run(*restore, "--at", "end")


@pytest.mark.long
def test_reading_split_brain_writes_requires_source_cluster(tmp_path: Path) -> None:
    """The standby follows a copy, and cannot reach the first repository."""
    copy = str(tmp_path / "copy")
    with open_shop(tmp_path / "old", coordinator_options={"repositories": f"offsite={copy}"}) as old:
        old_id = read_id(old)
        old.insert("a")
        old.run("policies", "update", CONTINUOUS_POLICY, "--copy-to", "offsite")
        wait_for_report(
            old.cluster,
            lambda report: report.archive.copies and report.archive.copies[0].periods,
            "the copy has changes",
        )
        with open_standby(tmp_path / "new", copy, size=1) as cluster:
            new = Shop(cluster)
            old.cluster.coordinator.stop()
            keep_policies_paused(cluster)
            new.run("standby", "promote", "--force", "--yes")
            new.insert("b", wait=False)
            split = old.insert("x", wait=False)
            extend_archive(old, split)
            new.run("policies", "update", CONTINUOUS_POLICY, "--no-copies", "--yes")
            resume_backups(new)
            copied = Archive(open_repository(copy), old_id)
            split_ms = parse_target(split).time_ms
            until(lambda: (end := copied.read_end()) and end.time_ms > split_ms, 30, "the late write is copied")

            check_refused(new, old_id, "recover", "--at", split, "--database", "shop", "--replace", "--yes")
            assert new.read_tags("--at", split, "--source-cluster", old_id) == "ax"
            assert new.read_tags("--at", "end", "--repository", copy) == "ab"
            assert "other-lineage" not in str(read_report(cluster).conditions)
        markers = PromotionMarkers(open_repository(old.address), old_id)
        until(markers.list_successors, 30, "the old primary has copied the marker")
        check_refused(old, old_id, "restore", "--at", "end", "--repository", old.address, "--data", "restored")


@pytest.mark.long
def test_restore_source_is_ambiguous_after_trial_restore_of_idle_cluster(tmp_path: Path) -> None:
    with open_shop(tmp_path / "production") as production:
        production.insert("a")
        # The archive now stands still, as it does between two idle files.
        production.run("policies", "update", CONTINUOUS_POLICY, "--pause")
        options = {"repository": production.address}
        with Cluster(tmp_path / "trial", size=1, await_restore=True, coordinator_options=options) as cluster:
            trial = Shop(cluster)
            trial.run("restore", "--at", "end", "--member", f"1={cluster.members[1]}")
            trial.insert("x", wait=False)
            resume_backups(trial)
            ids = read_id(production), read_id(trial)
        unseen = production.restore("--at", "end", "--dry-run")
        assert unseen.failure is SeveralClusters, unseen
        markers = PromotionMarkers(open_repository(production.address), ids[0])

        def has_noticed_trial() -> bool:
            # The status triggers a check of the repository, but these checks are rate limited.
            production.try_run("status")
            return ids[1] in markers.list_trials()

        until(has_noticed_trial, 60, "production has recorded the trial")
    for source in (["latest"], ["--at", "end"]):
        answer = production.restore(*source)
        assert answer.code == SeveralClusters.exit_code, answer
        assert all(cluster_id in answer.error for cluster_id in ids)
