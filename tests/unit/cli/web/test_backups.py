"""The backups in the status page."""

import shlex
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from quiesce import models
from quiesce.errors import RepositoryStalled
from quiesce.records.changes import ChangePosition
from quiesce.v1.conditions_pb2 import ArchivePeriod, ArchiveStatus, HealthCondition, HealthReport
from quiesce.v1.node_pb2 import CheckpointPosition
from quiesce.v1.policies_pb2 import Policy, PolicySpec
from quiesce.v1.snapshots_pb2 import RepositoryStatus, SnapshotSummary
from quiesce_cli.web.backups import BackupReader
from quiesce_cli.web.headlines import build_restore_headline
from quiesce_core.snapshot.lineage import Lineage

OFFSITE = "s3://backups/shop?endpoint=https://other&profile=offsite"
REPOSITORIES = [
    RepositoryStatus(name="offsite", address_with_profile=OFFSITE),
    RepositoryStatus(name="default", address_with_profile="/backups"),
]


def make_snapshot(index: int, cluster_id: str = "old") -> SnapshotSummary:
    position = CheckpointPosition(index=index, time_ms=index)
    return SnapshotSummary(id=f"s{index}", cluster_id=cluster_id, complete=True, log_position=position)


def build_reader(
    repositories: list[RepositoryStatus], snapshots: dict[str, list[SnapshotSummary]], *, has_policy: bool = False
) -> BackupReader:
    """Return a reader for a coordinator that has these repositories, and no jobs."""

    async def list_policies() -> list[models.Policy]:
        return [models.Policy.from_proto(Policy(spec=PolicySpec(name="p", continuous_ms=1)))] if has_policy else []

    async def list_nothing(*_arguments: object, **_: object) -> list[object]:
        return []

    async def list_repositories(**_: object) -> list[models.RepositoryStatus]:
        return list(map(models.RepositoryStatus.from_proto, repositories))

    async def list_snapshots(repository: str) -> list[models.SnapshotSummary]:
        return list(map(models.SnapshotSummary.from_proto, snapshots[repository]))

    coordinator: Any = SimpleNamespace(
        backups=SimpleNamespace(list=list_nothing),
        policies=SimpleNamespace(list=list_policies, list_next_runs=list_nothing),
        snapshots=SimpleNamespace(list=list_snapshots, list_repositories=list_repositories),
    )
    return BackupReader(coordinator)


async def read_overview(
    repositories: list[RepositoryStatus],
    snapshots: dict[str, list[SnapshotSummary]],
    lineage: Lineage | None = None,
    archive: ArchiveStatus | None = None,
) -> dict[str, Any]:
    """Return the overview for a coordinator that has a policy only with `archive`."""

    async def fetch_report() -> HealthReport:
        return HealthReport(archive=archive)

    reader = build_reader(repositories, snapshots, has_policy=archive is not None)
    return await reader.read_overview(lineage, ZoneInfo("UTC"), fetch_report)


async def test_restored_cluster_has_the_snapshots_of_its_history() -> None:
    snapshots = {"default": [make_snapshot(5), make_snapshot(9), make_snapshot(4, "other")], "offsite": []}
    overview = await read_overview(REPOSITORIES, snapshots, Lineage("old", "shop").derive_descendant("new", 5))
    assert overview["answer"].parts == ("Yes, to ", 5, ".")
    assert [snapshot["id"] for snapshot in overview["snapshots"]] == ["s5"]


async def test_restore_command_names_the_intact_copy_and_is_quoted() -> None:
    snapshots = {"default": [SnapshotSummary(id="s5", damage="it is missing")], "offsite": [make_snapshot(5)]}
    command = (await read_overview(REPOSITORIES, snapshots))["restore_commands"]["s5"]
    assert command == f"quiesce restore s5 --repository {shlex.quote(OFFSITE)} --data restored"


async def test_repository_that_hangs_is_not_asked_again() -> None:
    stalled = RepositoryStatus(name="default", error_reason=RepositoryStalled.reason)
    overview = await read_overview([stalled, REPOSITORIES[0]], {"offsite": [make_snapshot(5)]})
    assert (overview["answer"].parts, overview["answer"].notes) == (("Yes, to ", 5, "."), ())
    assert "Repository default" in overview["answer"].detail


async def test_snapshot_is_not_reported_as_missing_from_an_unreadable_repository() -> None:
    stalled = RepositoryStatus(name="default", error_reason=RepositoryStalled.reason)
    reader = build_reader([stalled, REPOSITORIES[0]], {"offsite": [make_snapshot(5)]})
    headline = (await reader.read_repositories(None))["answer"]
    assert headline.parts == ("Unknown, because repository default cannot be read.",)
    assert headline.notes == (("The newest readable snapshot is stored in offsite.",),)


async def test_no_command_is_offered_without_the_address() -> None:
    overview = await read_overview([RepositoryStatus(name="default")], {"default": [make_snapshot(5)]})
    assert (overview["newest"], overview["restore_commands"]) == ("s5", {"s5": ""})


def make_archive(index: int, repository: str = "default") -> ArchiveStatus:
    """Return a window that ends at a log index. Its times end before all snapshots, as after a jump of the clocks."""
    return ArchiveStatus(
        policy="p",
        repository=repository,
        cluster_id="old",
        snapshot_id="s5",
        periods=[ArchivePeriod(start_ms=1, end_ms=2)],
        restorable=ChangePosition(index).to_message(),
    )


@pytest.mark.parametrize(("index", "is_offered"), [(5, True), (4, False)])
async def test_end_of_the_archive_is_offered_unless_a_snapshot_is_newer(index: int, is_offered: bool) -> None:
    overview = await read_overview(REPOSITORIES[1:], {"default": [make_snapshot(5)]}, archive=make_archive(index))
    assert ("--source-cluster old --at end" in overview["archive"]["restore_command"]) is is_offered
    assert ((1, 2) in overview["answer"].parts) is is_offered


async def test_restored_cluster_offers_the_end_of_the_earlier_archive() -> None:
    archive = ArchiveStatus(repository="default", earlier=[make_archive(9, "")])
    lineage = Lineage("old", "shop").derive_descendant("new", 9)
    overview = await read_overview(REPOSITORIES[1:], {"default": [make_snapshot(5)]}, lineage, archive)
    assert overview["archive"]["restore_command"] == "quiesce restore s5 --at end --repository /backups --data restored"


async def test_end_of_a_copy_is_offered_if_the_first_repository_hangs() -> None:
    stalled = RepositoryStatus(name="default", error_reason=RepositoryStalled.reason)
    archive = make_archive(9)
    archive.copies.append(make_archive(8, "offsite"))
    overview = await read_overview([stalled, REPOSITORIES[0]], {"offsite": [make_snapshot(5)]}, archive=archive)
    assert f"--at end --repository {shlex.quote(OFFSITE)}" in overview["archive"]["restore_command"]


@pytest.mark.parametrize(
    ("kind", "subject", "severity", "level"),
    [
        ("archive-diverged", "", "error", "warn"),
        ("archive-behind", "p", "warning", "warn"),
        ("archive-gap", "p", "error", "warn"),
        ("archive-gap", "p", "warning", "good"),
        ("check-failed", "default", "error", "warn"),
        ("policy-paused", "p", "warning", "warn"),
        ("policy-paused", "other", "warning", "good"),
    ],
)
def test_answer_is_green_only_if_new_writes_are_restorable(kind: str, subject: str, severity: str, level: str) -> None:
    condition = HealthCondition(kind=kind, subject=subject, severity=f"CONDITION_SEVERITY_{severity.upper()}")
    report = HealthReport(archive=make_archive(9), conditions=[condition])
    assert build_restore_headline([make_snapshot(5)], report=report).level == level
