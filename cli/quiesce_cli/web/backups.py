"""Builds the status page's JSON about backups, snapshots and repositories.

All data comes from the coordinator, and is read with the logged-in user's credentials. Expensive results are cached,
because the page polls.
"""

import asyncio
import math
import shlex
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from quiesce.caching import load_in_task
from quiesce.client import AsyncCoordinator
from quiesce.errors import QuiesceError, RepositoryMissing, build_error_from_reason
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
    CalendarDay,
    build_calendar,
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
# The most run times that the coordinator returns in one response.
_MAX_DUE_TIMES = 1_000


class _CachedSnapshots(NamedTuple):
    last_job_id: str
    cached_at_s: float
    snapshots: list[SnapshotSummary]


class _CachedDueTimes(NamedTuple):
    # Identifies the schedule that the times were computed from.
    schedule_key: object
    cached_at_s: float
    times_ms: list[int]


@dataclass(slots=True)
class SnapshotInventory:
    """The snapshots in all of the coordinator's repositories. The dictionaries are keyed by repository name."""

    # The default repository comes first.
    repositories: dict[str, RepositoryStatus]
    # The inner key is the snapshot id. An unreadable repository appears in `repository_errors` instead.
    snapshots: dict[str, dict[str, SnapshotSummary]] = field(default_factory=dict)
    repository_errors: dict[str, QuiesceError] = field(default_factory=dict)

    def select_by_lineage(self, lineage: Lineage | None) -> list[SnapshotSummary]:
        """Return the snapshots of a cluster and its ancestors, newest first, or all snapshots if `lineage` is None.

        A damaged snapshot whose cluster id is unknown is always included.
        """
        ids = {snapshot_id for snapshots in self.snapshots.values() for snapshot_id in snapshots}
        best_copies = (self.snapshots[self._choose_repository(snapshot_id)][snapshot_id] for snapshot_id in ids)
        matching = (copy for copy in best_copies if lineage is None or not copy.cluster_id or lineage.includes(copy))
        return sorted(matching, key=lambda snapshot: (snapshot.log_position.time_ms, snapshot.id), reverse=True)

    def list_intact_copies(self, snapshot_id: str) -> list[str]:
        """Return the names of the repositories that store a copy of this snapshot with no known damage."""
        return [
            name
            for name in self.repositories
            if (copy := self.snapshots.get(name, {}).get(snapshot_id)) is not None and not copy.damage
        ]

    def _choose_repository(self, snapshot_id: str) -> str:
        """Return the repository to read a snapshot from, preferring one with an intact copy."""
        names = self.list_intact_copies(snapshot_id)
        return names[0] if names else next(name for name, copies in self.snapshots.items() if snapshot_id in copies)

    def format_restore_command(self, snapshot: SnapshotSummary) -> str:
        """Return the command that restores a snapshot, or "" if it is damaged or the repository address is unknown."""
        address = self.repositories[self._choose_repository(snapshot.id)].address_with_profile
        command = ["quiesce", "restore", snapshot.id, "--repository", address, "--data", "restored"]
        return shlex.join(command) if address and not snapshot.damage else ""

    def find_archive_end(self, archive: ArchiveStatus, newest: SnapshotSummary) -> tuple[ArchivePeriod | None, str]:
        """Find the archive that continues from the `newest` snapshot. After a restore, it is the old cluster's archive.

        Returns:
            The archive's latest restorable period and the command that restores to its end, or `(None, "")` if no
            readable repository contains such an archive.
        """
        for copy in (archive, *archive.copies):
            if copy.repository not in self.snapshots:
                continue
            address = self.repositories[copy.repository].address_with_profile
            for timeline in (copy, *copy.earlier):
                if timeline.cluster_id == newest.cluster_id and timeline.restorable.index >= newest.log_position.index:
                    window = next((period for period in reversed(timeline.periods) if not period.gap), None)
                    return window, _format_restore_to_end(timeline, address, is_current=timeline is copy)
        return None, ""

    def describe_snapshot(self, snapshot: SnapshotSummary) -> dict[str, Any]:
        """Return a snapshot as JSON, including the repository to read it from and the locations of intact copies."""
        repository = self._choose_repository(snapshot.id)
        copies = self.list_intact_copies(snapshot.id)
        return {**to_json_form(snapshot), "repository": repository, "copies": copies}

    def describe_repository(self, name: str, policies: Sequence[Policy], lineage: Lineage | None) -> dict[str, Any]:
        """Return a repository as JSON, counting only intact snapshots of this cluster and its ancestors (`lineage`).

        The `policies` key lists the policies that back up directly to this repository. The `copies` key lists the
        policies that copy snapshots to it, and shows whether each policy's newest snapshot has arrived.
        `_list_repository_names` returns a policy's backup repository first, followed by its copy targets.
        """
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
            "daily_sizes": list(status.daily_sizes),
            **(to_json_form(status.actual) if status.HasField("actual") else {}),
            "snapshots": len(stored),
            "newest_ms": stored[0].log_position.time_ms if stored else 0,
            "policies": [policy.spec.name for policy in policies if _list_repository_names(policy)[0] == name],
            "copies": [describe_copies(policy) for policy in policies if name in _list_repository_names(policy)[1:]],
        }


class BackupReader:
    """Reads and caches backup information from the coordinator on behalf of one user."""

    def __init__(self, coordinator: AsyncCoordinator) -> None:
        self.coordinator = coordinator
        # Keyed by repository name.
        self._snapshot_cache: dict[str, _CachedSnapshots] = {}
        # Keyed by policy name.
        self._due_times_cache: dict[str, _CachedDueTimes] = {}

    async def read_overview(
        self, lineage: Lineage | None, zone: ZoneInfo, fetch_report: Callable[[], Awaitable[HealthReport]]
    ) -> dict[str, Any]:
        """Return the JSON that shows what can be restored: the recovery window, snapshots and backup calendars.

        Args:
            lineage: selects the snapshots of this cluster and its ancestors. None selects all snapshots.
            zone: the time zone of the calendars.
            fetch_report: fetches the health report with the archive status. Called only for continuous backup.
        """
        now_ms = clock_ms()
        policies, jobs = await self._fetch_policies_and_jobs()
        inventory = await self._build_inventory(jobs)
        snapshots = inventory.select_by_lineage(lineage)
        newest = find_newest_snapshot(snapshots)

        has_continuous_backup = any(policy.spec.continuous_ms for policy in policies)
        report = await fetch_report() if has_continuous_backup else None
        window = None
        end_command = ""
        if report and newest:
            # The latest period that allows point-in-time restores, and the command that restores to its end.
            window, end_command = inventory.find_archive_end(report.archive, newest)

        # The page needs a restore command for each snapshot that appears in the list, the headline or a calendar.
        calendar_start_ms = now_ms - CALENDAR_DAYS * DAY_MS
        shown_snapshots = [
            snapshot
            for rank, snapshot in enumerate(snapshots)
            if rank < STATUS_SNAPSHOTS or snapshot is newest or snapshot.log_position.time_ms > calendar_start_ms
        ]
        calendar_rows = await self._build_calendar_rows(
            policies, jobs, snapshots, zone, now_ms, snapshots_complete=not inventory.repository_errors
        )

        return {
            "answer": build_restore_headline(snapshots, inventory.repository_errors, window, report),
            "archive": to_json_form(report.archive) | {"restore_command": end_command} if report else None,
            "newest": newest.id if newest else None,
            "restore_commands": {
                snapshot.id: inventory.format_restore_command(snapshot) for snapshot in shown_snapshots
            },
            "list_commands": [
                shlex.join(["quiesce", "snapshots", "--repository", status.address_with_profile])
                for status in inventory.repositories.values()
                if status.address_with_profile
            ],
            "policies": calendar_rows,
            "hidden": max(len(policies) - STATUS_POLICIES, 0),
            "snapshots": list(map(inventory.describe_snapshot, snapshots[:STATUS_SNAPSHOTS])),
            "older": max(len(snapshots) - STATUS_SNAPSHOTS, 0),
        }

    async def _build_calendar_rows(
        self,
        policies: Sequence[Policy],
        jobs: Sequence[Job],
        snapshots: Sequence[SnapshotSummary],
        zone: ZoneInfo,
        now_ms: int,
        *,
        snapshots_complete: bool,
    ) -> list[dict[str, Any]]:
        """Return a backup calendar for each visible policy, then an unnamed one for backups that have no policy.

        The unnamed row covers manual backups and deleted policies. `snapshots_complete` is false if a repository
        could not be read.
        """

        def build_days(policy_names: set[str], due_times_ms: Sequence[int]) -> list[CalendarDay]:
            # A damaged snapshot's policy is unknown, so every row gets it. Its job determines where it belongs.
            row_snapshots = {
                snapshot.id: snapshot for snapshot in snapshots if snapshot.damage or snapshot.policy in policy_names
            }
            runs = [job for job in jobs if job.policy in policy_names]
            return build_calendar(
                runs, row_snapshots, due_times_ms, zone, now_ms, snapshots_complete=snapshots_complete
            )

        visible_policies = policies[:STATUS_POLICIES]
        due_times = await asyncio.gather(*(self._list_due_times(policy, now_ms) for policy in visible_policies))
        rows: list[dict[str, Any]] = [
            {
                "paused": policy.paused,
                "next_ms": policy.next_ms,
                "drill": policy.drill,
                "name": policy.spec.name,
                "days": build_days({policy.spec.name}, due_times_ms),
            }
            for policy, due_times_ms in zip(visible_policies, due_times, strict=True)
        ]

        referenced_names = {job.policy for job in jobs} | {snapshot.policy for snapshot in snapshots}
        existing_names = {policy.spec.name for policy in policies}
        rows.append({"name": "", "days": build_days(referenced_names - existing_names, ())})
        return rows

    async def read_repositories(self, lineage: Lineage | None) -> dict[str, Any]:
        """Return the repositories with their sizes, their protection and their copies."""
        policies, jobs = await self._fetch_policies_and_jobs()
        inventory = await self._build_inventory(jobs, measure=True)
        newest = find_newest_snapshot(inventory.select_by_lineage(lineage))
        copies = inventory.list_intact_copies(newest.id) if newest else []
        return {
            "answer": build_repositories_headline(copies, unreadable=inventory.repository_errors),
            "repositories": [inventory.describe_repository(name, policies, lineage) for name in inventory.repositories],
        }

    async def _fetch_policies_and_jobs(self) -> tuple[list[Policy], list[Job]]:
        policies, jobs = await asyncio.gather(
            self.coordinator.policies.list(), self.coordinator.backups.list(limit=STATUS_JOBS)
        )
        return to_protos(policies), to_protos(jobs)

    async def read_job(self, job_id: str) -> dict[str, Any]:
        """Return a backup job with its events."""
        return {"job": (await self.coordinator.backups.get(job_id)).proto}

    async def read_retention_plans(self) -> dict[str, Any]:
        """Return what will happen to each snapshot after the next backup of its policy."""
        names = [policy.name for policy in await self.coordinator.policies.list()][:STATUS_POLICIES]
        answers = await asyncio.gather(*(self.coordinator.retention.plan(name, after_next_run=True) for name in names))
        plans = [to_protos(answer) for answer in answers]
        decisions = {decision.snapshot_id: decision for plan in plans for decision in plan}
        return {"answer": build_retention_headline(dict(zip(names, plans, strict=True))), "decisions": decisions}

    async def read_snapshot_details(self, snapshot_id: str, repository: str) -> dict[str, Any]:
        """Return the full id of a snapshot, its databases, and the nodes whose replicas matched its content."""
        snapshot = await self.coordinator.snapshots.get(snapshot_id, repository=repository)
        manifest = decode_manifest(snapshot.proto.manifest)
        content_ids = manifest.replica_content_ids or {}
        nodes = [node for node, content_id in content_ids.items() if content_id == manifest.content_id]
        return {"id": manifest.snapshot_id, "databases": manifest.databases, "nodes": nodes}

    async def _list_due_times(self, policy: Policy, now_ms: int) -> list[int]:
        """Return a policy's scheduled run times in Unix milliseconds, from the start of the calendar onwards.

        The result is cached, because the coordinator needs half a second to compute a thousand run times.
        """
        name = policy.spec.name
        schedule_key = policy.spec.schedule.SerializeToString(deterministic=True), policy.paused
        cached = self._due_times_cache.get(name, _CachedDueTimes(schedule_key=None, cached_at_s=0.0, times_ms=[]))
        if cached.schedule_key == schedule_key and time.monotonic() <= cached.cached_at_s + _DUE_TIMES_CACHE_S:
            return cached.times_ms

        since = to_datetime(now_ms - CALENDAR_DAYS * DAY_MS)
        runs = to_protos(await self.coordinator.policies.list_next_runs(name, count=_MAX_DUE_TIMES, since=since))
        times_ms = extend_due_times([run.at_ms for run in runs], now_ms, complete=len(runs) < _MAX_DUE_TIMES)
        self._due_times_cache[name] = _CachedDueTimes(schedule_key, time.monotonic(), times_ms)
        return times_ms

    async def _build_inventory(self, jobs: Sequence[Job], *, measure: bool = False) -> SnapshotInventory:
        """List the snapshots in all repositories. With `measure`, also fetch each repository's size."""
        statuses = to_protos(await self.coordinator.snapshots.list_repositories(measure=measure))
        statuses.sort(key=lambda status: (status.name != DEFAULT_REPOSITORY, status.name))
        inventory = SnapshotInventory({status.name: status for status in statuses})
        last_job_id = next((job.id for job in jobs if job.ended_ms), "")
        await asyncio.gather(*(self._add_to_inventory(inventory, status, last_job_id) for status in statuses))
        return inventory

    async def _add_to_inventory(self, inventory: SnapshotInventory, status: RepositoryStatus, last_job_id: str) -> None:
        """Add a repository's snapshots to the inventory, or the error that prevents listing them."""
        if status.error_reason:
            # Reuse the reported error, because another request to this repository could hang.
            status_error = build_error_from_reason(status.error_reason, dict(status.error_fields))
            if isinstance(status_error, RepositoryMissing) and not status.expected.id:
                # No backup has created it yet.
                inventory.snapshots[status.name] = {}
            else:
                inventory.repository_errors[status.name] = status_error
            return
        if status.HasField("stored_bytes"):
            # Do not show a fresh size next to a stale snapshot list.
            self._snapshot_cache.pop(status.name, None)
        try:
            snapshots = await self._list_snapshots(status.name, last_job_id)
        except QuiesceError as error:
            inventory.repository_errors[status.name] = error
        else:
            inventory.snapshots[status.name] = {snapshot.id: snapshot for snapshot in snapshots}

    async def _list_snapshots(self, repository: str, last_job_id: str) -> list[SnapshotSummary]:
        """Return the snapshots in a repository.

        The coordinator has to read every manifest for this, so the result is cached for a minute, or until another
        backup finishes and changes `last_job_id`.
        """
        key = (self, repository, last_job_id)
        return await load_in_task(key, lambda: self._get_or_fetch_snapshots(repository, last_job_id))

    async def _get_or_fetch_snapshots(self, repository: str, last_job_id: str) -> list[SnapshotSummary]:
        cached = self._snapshot_cache.get(
            repository, _CachedSnapshots(last_job_id="", cached_at_s=-math.inf, snapshots=[])
        )
        if cached.last_job_id != last_job_id or time.monotonic() > cached.cached_at_s + _SNAPSHOT_CACHE_S:
            snapshots = to_protos(await self.coordinator.snapshots.list(repository=repository))
            cached = _CachedSnapshots(last_job_id, time.monotonic(), snapshots)
            self._snapshot_cache[repository] = cached
        return list(cached.snapshots)


def _format_restore_to_end(timeline: ArchiveStatus, address: str, *, is_current: bool) -> str:
    """Return the command that restores the last recovery point of a timeline from the repository at `address`."""
    if timeline.successor_id:
        source = [timeline.snapshot_id]
        target = str(ChangePosition.from_message(timeline.restorable))
    else:
        # A cluster id selects the current timeline. Only a snapshot id can select an earlier timeline.
        source = ["--source-cluster", timeline.cluster_id] if is_current else [timeline.snapshot_id]
        target = "end"
    return shlex.join(["quiesce", "restore", *source, "--at", target, "--repository", address, "--data", "restored"])


def _list_repository_names(policy: Policy) -> list[str]:
    """Return the repository that a policy backs up to, followed by the repositories that it copies to."""
    return [name or DEFAULT_REPOSITORY for name in (policy.spec.repository, *policy.spec.copy_to)]
