"""When a cluster may add snapshots to a repository, and whose snapshots its policies may delete."""

import asyncio
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from dev.harness.archives import make_change, write_archive
from quiesce.errors import ArchiveDiverged, LineageConflict, NotAllowed, UnknownSnapshot
from quiesce.v1.access_pb2 import ROLE_ADMIN
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.node_pb2 import NodeStatus
from quiesce.v1.snapshots_pb2 import HandOverSnapshotsRequest
from quiesce_coordinator.cluster_state.cluster_watch import find_replacement_cluster
from quiesce_coordinator.jobs.results import build_job_error
from quiesce_coordinator.repositories.lineage import LineageDecisions, OwnLog, find_conflicts, inherit_decisions
from quiesce_coordinator.upkeep.pruner import (
    CopyConstraints,
    SnapshotOwner,
    plan_repository_retention,
    remove_expired_snapshot,
)
from quiesce_core.repository import open_repository
from quiesce_core.schema.accounts import ROLE_RIGHTS
from quiesce_core.server.access import CALLER, Caller
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Manifest, ManifestPosition, decode_manifest
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import (
    AnyRepositories,
    LeadingJobs,
    make_draft,
    make_lineage_checker,
    make_pruner,
    make_snapshots_service,
    new_repository,
)
from tests.support.coordinator.specs import make_rules
from tests.support.nodes.changes import set_change_log
from tests.support.repository.manifests import (
    FIRST_LINEAGE,
    LATER_INDEX,
    RESTORED_LINEAGE,
    build_manifest,
    build_old_manifest,
)

LOG = OwnLog(applied_index=LATER_INDEX + 50, job_ids=frozenset({"known"}), jobs_since_ms=100)


def make_job_manifest(job_id: str, started_ms: int) -> Manifest:
    return build_manifest(RESTORED_LINEAGE, LATER_INDEX, impact={"job_id": job_id, "started_ms": started_ms})


@pytest.mark.parametrize(
    ("snapshot", "is_conflict"),
    [
        pytest.param(make_job_manifest("known", 200), False, id="own"),
        pytest.param(make_job_manifest("deleted", 100), False, id="own, older than the jobs"),
        pytest.param(build_manifest(FIRST_LINEAGE, 30), False, id="ancestor"),
        pytest.param(
            build_manifest(RESTORED_LINEAGE.derive_descendant("d4", LATER_INDEX), 2 * LATER_INDEX),
            False,
            id="descendant",
        ),
        pytest.param(build_manifest(Lineage("e5", "bank"), 5), False, id="other name"),
        pytest.param(build_manifest(Lineage("e5", "shop"), 5), True, id="same name"),
        pytest.param(build_old_manifest(5), True, id="the id is the name"),
        pytest.param(build_manifest(FIRST_LINEAGE.derive_descendant("c3", 20), LATER_INDEX), True, id="sibling"),
        pytest.param(build_manifest(RESTORED_LINEAGE, LATER_INDEX + 51), True, id="ahead of the log"),
        pytest.param(make_job_manifest("unknown", 200), True, id="rolled back, and the log has grown again"),
    ],
)
def test_conflicting_snapshots_block_backup(snapshot: Manifest, is_conflict: bool) -> None:
    assert bool(find_conflicts([snapshot], RESTORED_LINEAGE, LOG, LineageDecisions())) is is_conflict


def test_a_restored_cluster_inherits_only_what_was_confirmed_in_its_history() -> None:
    snapshots = [
        build_manifest(FIRST_LINEAGE, 20, unrelated_clusters=["lost"]),
        build_manifest(Lineage("e5", "shop"), 5, unrelated_clusters=["e6"]),
    ]
    assert inherit_decisions(LineageDecisions(), snapshots, RESTORED_LINEAGE).unrelated_clusters == {"lost"}


def publish(repository: str, snapshot_id: str, cluster_id: str, index: int, timeline: str = "") -> None:
    """Publish a snapshot of policy `nightly` of a cluster that has the name of the running one."""
    snapshot = msgspec.structs.replace(
        decode_manifest(make_draft(repository, snapshot_id, 1, 1)),
        cluster_id=cluster_id,
        timeline=timeline,
        cluster_name="c1",
        policy="nightly",
        log_position=ManifestPosition(1, index, index, 1),
    )
    open_repository(repository).publish_manifest(snapshot)


@pytest.mark.parametrize(("cluster_id", "words"), [("lost", "another cluster"), ("c1", "ahead of the cluster's log")])
async def test_a_confirmed_history_is_kept_and_the_next_one_is_refused(
    tmp_path: Path, cluster_id: str, words: str
) -> None:
    repository = new_repository(tmp_path)
    lineage_checker = make_lineage_checker(InProcessCluster())
    publish(repository, "old", cluster_id, 5_000)
    assert (await lineage_checker.confirm_new_lineage(AnyRepositories().get(repository), dry_run=True))[0]
    with pytest.raises(LineageConflict, match=f"{words}.*quiesce restore old .*snapshots accept-loss"):
        await lineage_checker.check_lineage_conflicts(AnyRepositories().get(repository))
    await lineage_checker.confirm_new_lineage(AnyRepositories().get(repository), dry_run=False)
    await lineage_checker.check_lineage_conflicts(AnyRepositories().get(repository))

    publish(repository, "new", "c1", 2, await lineage_checker.fetch_timeline_id())
    owner = SnapshotOwner("c1", make_rules(keep_last=1), await lineage_checker.load_decisions())
    assert [
        decision.snapshot_id
        for decision in plan_repository_retention(open_repository(repository), owner, CopyConstraints(), 0)
    ] == ["new"]
    publish(repository, "third", "another", 5)
    with pytest.raises(LineageConflict, match="third"):
        await lineage_checker.check_lineage_conflicts(AnyRepositories().get(repository))


async def test_dry_run_reports_a_diverged_archive_without_recording_it(tmp_path: Path) -> None:
    location = new_repository(tmp_path)
    repository = AnyRepositories().get(location)
    cluster = InProcessCluster()
    cluster.apply(set_change_log(enabled=True))
    write_archive(open_repository(location), "c1", [make_change(5_000)])
    checker = make_lineage_checker(cluster)

    assert await checker.confirm_new_lineage(repository, dry_run=True) == ([], True)
    assert await checker.load_decisions() == LineageDecisions()

    assert await checker.confirm_new_lineage(repository, dry_run=False) == ([], True)
    assert await checker.check_archive(repository) != "c1"


async def test_a_refused_job_fails_before_it_drains_a_replica(tmp_path: Path) -> None:
    repository = new_repository(tmp_path)
    cluster = InProcessCluster()
    publish(repository, "old", "lost", 5)
    coordinator = LeadingJobs(cluster)
    coordinator.start()
    try:
        runner = await coordinator.start_backup(CreateBackupRequest(), repository)
        await coordinator.wait_for_end(runner.job.id)
    finally:
        await coordinator.stop()
    assert isinstance(build_job_error(runner.job), LineageConflict)
    assert not cluster.calls["acquire_backup_lease"]


async def test_retention_deletes_what_was_handed_over_and_nothing_later(tmp_path: Path) -> None:
    repository = new_repository(tmp_path)
    lineage_checker = make_lineage_checker(InProcessCluster())
    publish(repository, "old", "lost", 5)
    publish(repository, "new", "c1", 7)
    with pytest.raises(UnknownSnapshot):
        await lineage_checker.find_other_cluster_snapshots(AnyRepositories().get(repository), "id:c1")
    await lineage_checker.adopt_snapshots(
        (await lineage_checker.find_other_cluster_snapshots(AnyRepositories().get(repository), "lo"))[0]
    )
    publish(repository, "later", "lost", 6)
    owner = SnapshotOwner("c1", make_rules(keep_last=1), await lineage_checker.load_decisions())
    opened = open_repository(repository)
    assert {d.snapshot_id: d.keep for d in plan_repository_retention(opened, owner, CopyConstraints(), 0)} == {
        "new": True,
        "old": False,
    }
    assert remove_expired_snapshot(opened, owner, CopyConstraints(), "old", ["new"], 0)


async def test_handing_over_another_history_needs_the_right_purge(tmp_path: Path) -> None:
    repository = new_repository(tmp_path)
    publish(repository, "old", "lost", 5)
    service = make_snapshots_service(make_pruner(InProcessCluster(), repository, int), repository, int)
    token = CALLER.set(Caller("admin", ROLE_RIGHTS[ROLE_ADMIN]))
    try:
        with pytest.raises(NotAllowed, match="purge"):
            await service.HandOver(HandOverSnapshotsRequest(source_cluster="lost"), None)
    finally:
        CALLER.reset(token)


def test_a_coordinator_follows_only_a_cluster_that_has_replaced_its_own() -> None:
    new = NodeStatus(cluster_id="b2", cluster_name="shop", leader_id=1)
    assert find_replacement_cluster("a1", [new, NodeStatus(cluster_name="shop")], []) == "b2"
    assert not find_replacement_cluster("a1", [new, NodeStatus(cluster_id="a1")], [])
    assert not find_replacement_cluster("a1", [new], [NodeStatus(cluster_id="a1")])
    assert not find_replacement_cluster("a1", [new, NodeStatus(cluster_id="c3")], [])
    assert not find_replacement_cluster("a1", [], [new])
    assert not find_replacement_cluster("a1", [NodeStatus(cluster_id="b2")], [])


async def test_archiver_and_backup_may_record_a_divergence_at_the_same_time() -> None:
    cluster = InProcessCluster()
    checker = make_lineage_checker(cluster)
    for timeline_id in ("creates the document", "c1"):
        await asyncio.gather(*(checker.record_divergence(timeline_id, location) for location in ("a", "b")))
    assert await checker.load_diverged_location() in ("a", "b")


async def test_manifest_fields_come_from_one_read_and_are_refused_after_a_divergence() -> None:
    """Each read costs the leader CPU time at the end of every backup, while it serves clients."""
    checker = make_lineage_checker(InProcessCluster())
    with mock.patch.object(checker, "load_decisions", wraps=checker.load_decisions) as load_decisions:
        fields = await checker.build_manifest_fields()
    assert load_decisions.await_count == 1
    await checker.record_divergence(str(fields["timeline"]), "bucket")
    with pytest.raises(ArchiveDiverged, match="bucket"):
        await checker.build_manifest_fields()
