"""The backups in the status page: what a user's clients for the coordinator return, as JSON for the page."""

from __future__ import annotations

import asyncio
import shlex
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any
from zoneinfo import ZoneInfo

from quiesce import reasons
from quiesce.client import AsyncCoordinator
from quiesce.errors import QuiesceError, RepositoryMissing
from quiesce.limits import STATUS_JOBS, STATUS_POLICIES, STATUS_SNAPSHOTS
from quiesce.records.changes import ChangePosition
from quiesce.rpc.conversion import to_datetime, to_protos
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1.conditions_pb2 import ArchivePeriod, ArchiveStatus, HealthReport
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.policies_pb2 import Policy
from quiesce.v1.snapshots_pb2 import RepositoryStatus, SnapshotSummary
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.web.headlines import (
    CALENDAR_DAYS,
    build_calendar,
    build_impact_headline,
    build_repositories_headline,
    build_restore_headline,
    build_retention_headline,
    extend_due_times,
    find_newest_snapshot,
)
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import decode_manifest

_SNAPSHOT_CACHE_S = 60.0
_DUE_TIMES_CACHE_S = 600.0
# The maximum of one answer.
_MAX_DUE_TIMES = 1_000


@dataclass(slots=True)
class SnapshotInventory:
    """The snapshots in the repositories of the coordinator. Repositories are given by name."""

    # The default repository is the first.
    repositories: dict[str, RepositoryStatus]
    # By repository and snapshot id. A repository that cannot be read has no entry.
    snapshots: dict[str, dict[str, SnapshotSummary]] = field(default_factory=dict)
    repository_errors: dict[str, QuiesceError] = field(default_factory=dict)

    def select_by_lineage(self, lineage: Lineage | None) -> list[SnapshotSummary]:
        """Return the snapshots of a cluster and its ancestors, the newest first. A damaged one may be of any cluster.

        None: the cluster is unknown. Then all snapshots count.
        """
        ids = {snapshot_id for snapshots in self.snapshots.values() for snapshot_id in snapshots}
        best_copies = (self.snapshots[self._choose_repository(snapshot_id)][snapshot_id] for snapshot_id in ids)
        matching = (copy for copy in best_copies if lineage is None or not copy.cluster_id or lineage.includes(copy))
        return sorted(matching, key=lambda snapshot: (snapshot.log_position.time_ms, snapshot.id), reverse=True)

    def list_intact_copies(self, snapshot_id: str) -> list[str]:
        """Return the repositories that have a snapshot without known damage."""
        return [
            name
            for name in self.repositories
            if (copy := self.snapshots.get(name, {}).get(snapshot_id)) is not None and not copy.damage
        ]

    def _choose_repository(self, snapshot_id: str) -> str:
        names = self.list_intact_copies(snapshot_id)
        return names[0] if names else next(name for name, copies in self.snapshots.items() if snapshot_id in copies)

    def format_restore_command(self, snapshot: SnapshotSummary) -> str:
        """Return the command that restores a snapshot. Empty: it is damaged, or its address is not known."""
        address = self.repositories[self._choose_repository(snapshot.id)].address_with_profile
        command = ["quiesce", "restore", snapshot.id, "--repository", address, "--data", "restored"]
        return shlex.join(command) if address and not snapshot.damage else ""

    def find_archive_end(self, archive: ArchiveStatus, newest: SnapshotSummary) -> tuple[ArchivePeriod | None, str]:
        """Return the last restorable times of the archive that continues a snapshot, and the command for its end.

        After a restore, that is the archive of the old cluster. Without such an archive, both results are empty.
        """
        for copy in (copy for copy in (archive, *archive.copies) if copy.repository in self.snapshots):
            address = self.repositories[copy.repository].address_with_profile
            for timeline in (copy, *copy.earlier):
                if timeline.cluster_id == newest.cluster_id and timeline.restorable.index >= newest.log_position.index:
                    # A cluster id means the present timeline. Only a snapshot can select an earlier one.
                    source = ["--source-cluster", timeline.cluster_id] if timeline is copy else [timeline.snapshot_id]
                    target = "end"
                    if timeline.successor_id:
                        source = [timeline.snapshot_id]
                        target = str(ChangePosition.from_message(timeline.restorable))
                    options = ["--at", target, "--repository", address, "--data", "restored"]
                    window = next((period for period in reversed(timeline.periods) if not period.gap), None)
                    return window, shlex.join(["quiesce", "restore", *source, *options])
        return None, ""

    def describe_snapshot(self, snapshot: SnapshotSummary) -> dict[str, Any]:
        """Return a snapshot as JSON, with the repository to read it from, and all that have it."""
        repository = self._choose_repository(snapshot.id)
        copies = self.list_intact_copies(snapshot.id)
        return {**to_json_form(snapshot), "repository": repository, "copies": copies}

    def describe_repository(self, name: str, policies: Sequence[Policy], lineage: Lineage | None) -> dict[str, Any]:
        """Return a repository as JSON, with the policies that write to it, and how complete their copies are."""
        status = self.repositories[name]
        snapshots = self.select_by_lineage(lineage)
        stored = [snapshot for snapshot in snapshots if name in self.list_intact_copies(snapshot.id)]

        def describe_copies(policy: Policy) -> dict[str, Any]:
            newest = next((snapshot for snapshot in snapshots if snapshot.policy == policy.spec.name), None)
            return {
                "policy": policy.spec.name,
                "source": _list_repository_names(policy)[0],
                "snapshots": sum(snapshot.policy == policy.spec.name for snapshot in stored),
                "has_newest": newest is None or name in self.list_intact_copies(newest.id),
            }

        return {
            "name": name,
            "address": status.address_with_profile,
            "readable": name in self.snapshots,
            "stored_bytes": status.stored_bytes if status.HasField("stored_bytes") else None,
            **(to_json_form(status.actual) if status.HasField("actual") else {}),
            "snapshots": len(stored),
            "newest_ms": stored[0].log_position.time_ms if stored else 0,
            "policies": [policy.spec.name for policy in policies if _list_repository_names(policy)[0] == name],
            "copies": [describe_copies(policy) for policy in policies if name in _list_repository_names(policy)[1:]],
        }


class BackupReader:
    """Reads from the coordinator with the rights of one user."""

    def __init__(self, coordinator: AsyncCoordinator) -> None:
        self.coordinator = coordinator
        self._snapshot_cache: dict[str, tuple[str, float, list[SnapshotSummary]]] = {}
        self._due_times_cache: dict[str, tuple[object, float, list[int]]] = {}

    async def read_overview(
        self, lineage: Lineage | None, zone: ZoneInfo, fetch_report: Callable[[], Awaitable[HealthReport]]
    ) -> dict[str, Any]:
        """Return the policies with their calendars, the time line, and the snapshots."""
        now_ms = clock_ms()
        policies, jobs = await self._fetch_policies_and_jobs()
        inventory = await self._build_inventory(jobs)
        snapshots = inventory.select_by_lineage(lineage)
        newest = find_newest_snapshot(snapshots)
        report = await fetch_report() if any(policy.spec.continuous_ms for policy in policies) else None
        window, end_command = inventory.find_archive_end(report.archive, newest) if report and newest else (None, "")
        calendar_start_ms = now_ms - CALENDAR_DAYS * DAY_MS
        offered = [
            snapshot
            for rank, snapshot in enumerate(snapshots)
            if rank < STATUS_SNAPSHOTS or snapshot is newest or snapshot.log_position.time_ms > calendar_start_ms
        ]
        visible_policies = policies[:STATUS_POLICIES]
        due = await asyncio.gather(*(self._list_due_times(policy, now_ms) for policy in visible_policies))
        names = {policy.spec.name for policy in policies}

        def build_calendar_row(name: str, due: Sequence[int]) -> dict[str, Any]:
            """Return a calendar. The one without a name has manual backups, and those of deleted policies."""
            row_policies = (
                {name} if name else ({job.policy for job in jobs} | {snapshot.policy for snapshot in snapshots}) - names
            )
            # The policy of a damaged snapshot is unknown, but the jobs tell it.
            row_snapshots = {
                snapshot.id: snapshot for snapshot in snapshots if snapshot.damage or snapshot.policy in row_policies
            }
            runs = [job for job in jobs if job.policy in row_policies]
            return {
                "name": name,
                "days": build_calendar(
                    runs, row_snapshots, due, zone, now_ms, snapshots_complete=not inventory.repository_errors
                ),
            }

        return {
            "answer": build_restore_headline(snapshots, inventory.repository_errors, window, report),
            "archive": to_json_form(report.archive) | {"restore_command": end_command} if report else None,
            "newest": newest and newest.id,
            "restore_commands": {snapshot.id: inventory.format_restore_command(snapshot) for snapshot in offered},
            "list_commands": [
                shlex.join(["quiesce", "snapshots", "--repository", status.address_with_profile])
                for status in inventory.repositories.values()
                if status.address_with_profile
            ],
            "policies": [
                *(
                    {"paused": policy.paused, "next_ms": policy.next_ms, "drill": policy.drill}
                    | build_calendar_row(policy.spec.name, runs)
                    for policy, runs in zip(visible_policies, due, strict=True)
                ),
                build_calendar_row("", ()),
            ],
            "hidden": len(policies) - len(visible_policies),
            "snapshots": list(map(inventory.describe_snapshot, snapshots[:STATUS_SNAPSHOTS])),
            "older": max(len(snapshots) - STATUS_SNAPSHOTS, 0),
        }

    async def read_repositories(self, lineage: Lineage | None) -> dict[str, Any]:
        """Return the repositories with their sizes, their protection and their copies."""
        policies, jobs = await self._fetch_policies_and_jobs()
        inventory = await self._build_inventory(jobs, measure=True)
        newest = find_newest_snapshot(inventory.select_by_lineage(lineage))
        return {
            "answer": build_repositories_headline(inventory.list_intact_copies(newest.id) if newest else []),
            "repositories": [inventory.describe_repository(name, policies, lineage) for name in inventory.repositories],
        }

    async def _fetch_policies_and_jobs(self) -> tuple[list[Policy], list[Job]]:
        policies, jobs = await asyncio.gather(
            self.coordinator.policies.list(), self.coordinator.backups.list(limit=STATUS_JOBS)
        )
        return to_protos(policies), to_protos(jobs)

    async def read_job(self, job_id: str) -> dict[str, Any]:
        """Return one backup, or the latest one that has ended if the id is empty."""
        if not job_id:
            # Only one backup runs at a time.
            ended = [job for job in to_protos(await self.coordinator.backups.list(limit=2)) if job.ended_ms]
            if not ended:
                return {"answer": build_impact_headline(None), "job": None}
            job_id = ended[0].id
        job = (await self.coordinator.backups.get(job_id)).proto
        return {"answer": build_impact_headline(job), "job": job}

    async def read_retention_plans(self) -> dict[str, Any]:
        """Return what will happen to each snapshot after the next backup of its policy."""
        names = [policy.name for policy in await self.coordinator.policies.list()][:STATUS_POLICIES]
        answers = await asyncio.gather(*(self.coordinator.retention.plan(name, after_next_run=True) for name in names))
        plans = [to_protos(answer) for answer in answers]
        decisions = {decision.snapshot_id: decision for plan in plans for decision in plan}
        return {"answer": build_retention_headline(dict(zip(names, plans, strict=True))), "decisions": decisions}

    async def read_snapshot_details(self, snapshot_id: str, repository: str) -> dict[str, Any]:
        """Return the databases of a snapshot, and the nodes that had the same content."""
        manifest = decode_manifest(
            (await self.coordinator.snapshots.get(snapshot_id, repository=repository)).proto.manifest
        )
        content_ids = manifest.replica_content_ids or {}
        nodes = [node for node, content_id in content_ids.items() if content_id == manifest.content_id]
        return {"databases": manifest.databases, "nodes": nodes}

    async def _list_due_times(self, policy: Policy, now_ms: int) -> list[int]:
        """Return when backups of a policy were due in the days of the calendar, and later.

        The list is used for some minutes: the coordinator needs half a second for a thousand times.
        """
        schedule = policy.spec.schedule.SerializeToString(deterministic=True), policy.paused
        cached_schedule, cached_at_s, times_ms = self._due_times_cache.get(policy.spec.name, (None, 0.0, []))
        if cached_schedule != schedule or time.monotonic() > cached_at_s + _DUE_TIMES_CACHE_S:
            since_ms = now_ms - CALENDAR_DAYS * DAY_MS
            runs = to_protos(
                await self.coordinator.policies.list_next_runs(
                    policy.spec.name, count=_MAX_DUE_TIMES, since=to_datetime(since_ms)
                )
            )
            times_ms = extend_due_times([run.at_ms for run in runs], now_ms, complete=len(runs) < _MAX_DUE_TIMES)
            self._due_times_cache[policy.spec.name] = schedule, time.monotonic(), times_ms
        return times_ms

    async def _build_inventory(self, jobs: Sequence[Job], *, measure: bool = False) -> SnapshotInventory:
        statuses = to_protos(await self.coordinator.snapshots.list_repositories(measure=measure))
        statuses.sort(key=lambda status: (status.name != DEFAULT_REPOSITORY, status.name))
        inventory = SnapshotInventory({status.name: status for status in statuses})
        last_job_id = next((job.id for job in jobs if job.ended_ms), "")
        await asyncio.gather(*(self._add_to_inventory(inventory, status, last_job_id) for status in statuses))
        return inventory

    async def _add_to_inventory(self, inventory: SnapshotInventory, status: RepositoryStatus, last_job_id: str) -> None:
        if status.error_reason:
            # Do not ask again: the repository may hang.
            status_error = reasons.build_error_from_reason(status.error_reason, dict(status.error_fields))
            if isinstance(status_error, RepositoryMissing) and not status.expected.id:
                # No backup has created it yet.
                inventory.snapshots[status.name] = {}
            else:
                inventory.repository_errors[status.name] = status_error
            return
        if status.HasField("stored_bytes"):
            # A size must not stand beside an older list.
            self._snapshot_cache.pop(status.name, None)
        try:
            snapshots = await self._list_snapshots(status.name, last_job_id)
        except QuiesceError as error:
            inventory.repository_errors[status.name] = error
        else:
            inventory.snapshots[status.name] = {snapshot.id: snapshot for snapshot in snapshots}

    async def _list_snapshots(self, repository: str, last_job_id: str) -> list[SnapshotSummary]:
        """Return the snapshots of a repository. The coordinator has to read every manifest for this.

        So the list is used for a minute, unless `last_job_id`, the id of the last backup, has changed.
        """
        cached_job_id, cached_at_s, snapshots = self._snapshot_cache.get(repository, ("", 0.0, []))
        if cached_job_id != last_job_id or time.monotonic() > cached_at_s + _SNAPSHOT_CACHE_S:
            snapshots = to_protos(await self.coordinator.snapshots.list(repository=repository))
            self._snapshot_cache[repository] = last_job_id, time.monotonic(), snapshots
        return [*snapshots]


def _list_repository_names(policy: Policy) -> list[str]:
    """Return the repository of a policy, and then those of its copies."""
    return [name or DEFAULT_REPOSITORY for name in (policy.spec.repository, *policy.spec.copy_to)]
