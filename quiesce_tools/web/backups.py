"""The backups in the status page: what a user's clients for the coordinator return, as JSON for the page."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any
from zoneinfo import ZoneInfo

from quiesce.client import AsyncBackups, AsyncPolicies, AsyncRetention, AsyncSnapshots
from quiesce.errors import QuiesceError, UnknownRepository
from quiesce.limits import STATUS_JOBS, STATUS_POLICIES, STATUS_REQUEST_S, STATUS_SNAPSHOTS
from quiesce.rpc.credentials import Credentials
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1.backup_pb2 import Job, JobState
from quiesce.v1.policy_pb2 import Policy
from quiesce.v1.snapshot_pb2 import SnapshotSummary
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.snapshot import decode_manifest
from quiesce_tools.json_forms import fields_to_json, job_to_json, summary_to_json
from quiesce_tools.web.headlines import (
    CALENDAR_DAYS,
    build_calendar,
    build_impact_headline,
    build_restore_headline,
    build_retention_headline,
    extend_due_times,
    find_newest_snapshot,
)

_SNAPSHOT_CACHE_S = 60.0
_DUE_TIMES_CACHE_S = 600.0
# The maximum of one answer.
_MAX_DUE_TIMES = 1_000
_JOBS_IN_MENU = 50


@dataclass(slots=True)
class SnapshotInventory:
    """The snapshots in all repositories of the policies and of the known backups."""

    snapshots: list[SnapshotSummary]
    # The name of each snapshot's repository, by id, or its address if no policy names it. Empty: the default.
    repositories: dict[str, str]
    # The errors of repositories that cannot be read.
    repository_errors: dict[str, QuiesceError]
    # The addresses of the repositories by name, as far as backups tell them.
    addresses: dict[str, str] = field(default_factory=dict)

    def select_by_cluster(self, cluster_id: str | None) -> list[SnapshotSummary]:
        """Return the snapshots of one cluster, the newest first. A damaged one may belong to any cluster.

        None: the cluster is unknown. Then all snapshots count.
        """
        matching = (
            snapshot for snapshot in self.snapshots if cluster_id is None or snapshot.cluster_id in ("", cluster_id)
        )
        return sorted(matching, key=lambda snapshot: snapshot.log_position.time_ms, reverse=True)

    def snapshot_to_json(self, snapshot: SnapshotSummary) -> dict[str, Any]:
        """Return a snapshot as JSON, with the name and the address of its repository."""
        repository = self.repositories[snapshot.id]
        address = self.addresses.get(repository, repository if "/" in repository else "")
        return {**summary_to_json(snapshot), "place": repository, "repository": address}


class BackupReader:
    """Reads from the coordinator with the rights of one user."""

    def __init__(self, addresses: str, credentials: Credentials) -> None:
        self._backups = AsyncBackups(addresses, **credentials)
        self._policies = AsyncPolicies(addresses, **credentials)
        self._snapshots = AsyncSnapshots(addresses, timeout_s=STATUS_REQUEST_S, **credentials)
        self._retention = AsyncRetention(addresses, timeout_s=STATUS_REQUEST_S, **credentials)
        self._snapshot_cache: dict[str, tuple[str, float, list[SnapshotSummary]]] = {}
        self._due_times_cache: dict[str, tuple[object, float, list[int]]] = {}

    async def read_overview(self, cluster_id: str | None, zone: ZoneInfo) -> dict[str, Any]:
        """Return the policies with their calendars, the snapshots, and the latest backups."""
        now_ms = clock_ms()
        policies, jobs = await asyncio.gather(self._policies.list(), self._backups.list(limit=STATUS_JOBS))
        inventory = await self._build_inventory(policies, jobs)
        snapshots = inventory.select_by_cluster(cluster_id)
        newest = find_newest_snapshot(snapshots)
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
            "answer": build_restore_headline(policies, snapshots, now_ms, inventory.repository_errors),
            "newest": newest and newest.id,
            "policies": [
                *(
                    _policy_to_json(policy) | build_calendar_row(policy.spec.name, runs)
                    for policy, runs in zip(visible_policies, due, strict=True)
                ),
                build_calendar_row("", ()),
            ],
            "hidden": len(policies) - len(visible_policies),
            "snapshots": list(map(inventory.snapshot_to_json, snapshots[:STATUS_SNAPSHOTS])),
            "older": max(len(snapshots) - STATUS_SNAPSHOTS, 0),
            "jobs": [fields_to_json(job, "id", "state") for job in jobs[:_JOBS_IN_MENU]],
        }

    async def read_job(self, job_id: str) -> dict[str, Any]:
        """Return one backup, or the latest one if the id is empty."""
        if not job_id:
            latest = await self._backups.list(limit=1)
            if not latest:
                return {"answer": build_impact_headline(None), "job": None}
            job_id = latest[0].id
        job = await self._backups.get(job_id)
        timeline = [[point.at_ms, point.reads_p99_us, point.writes_p99_us] for point in job.clients.timeline]
        return {"answer": build_impact_headline(job), "job": job_to_json(job) | {"timeline": timeline}}

    async def read_retention_plans(self) -> dict[str, Any]:
        """Return what will happen to each snapshot after the next backup of its policy."""
        names = [policy.spec.name for policy in await self._policies.list()][:STATUS_POLICIES]
        plans = await asyncio.gather(*(self._retention.plan(name, after_next_run=True) for name in names))
        decisions = {
            decision.snapshot_id: fields_to_json(decision, "keep", "reasons") for plan in plans for decision in plan
        }
        return {"answer": build_retention_headline(dict(zip(names, plans, strict=True))), "decisions": decisions}

    async def read_snapshot_details(self, snapshot_id: str, repository: str) -> dict[str, Any]:
        """Return the databases of a snapshot, and the nodes that had the same content."""
        manifest = decode_manifest((await self._snapshots.get(snapshot_id, repository=repository)).manifest)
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
            runs = await self._policies.list_next_runs(policy.spec.name, count=_MAX_DUE_TIMES, since_ms=since_ms)
            times_ms = extend_due_times([run.at_ms for run in runs], now_ms, complete=len(runs) < _MAX_DUE_TIMES)
            self._due_times_cache[policy.spec.name] = schedule, time.monotonic(), times_ms
        return times_ms

    async def _build_inventory(self, policies: Sequence[Policy], jobs: Sequence[Job]) -> SnapshotInventory:
        last_job_id = next((job.id for job in jobs if job.ended_ms), "")
        policy_repositories = {name for policy in policies for name in (policy.spec.repository, *policy.spec.copy_to)}
        inventory = SnapshotInventory([], {}, {})
        # The empty name is the default repository. Its copies of a snapshot come first.
        for repository in ("", *sorted(policy_repositories - {"", DEFAULT_REPOSITORY})):
            await self._add_to_inventory(inventory, repository, last_job_id)
        targets = {policy.spec.name: policy.spec.repository for policy in policies}
        for job in jobs:
            target = targets.get(job.policy, "")
            if inventory.repositories.get(job.snapshot_id) == target:
                inventory.addresses.setdefault(target, job.repository)
        # Manual backups may use other repositories.
        job_addresses = {job.repository for job in jobs if job.state == JobState.JOB_STATE_SUCCEEDED}
        if DEFAULT_REPOSITORY in inventory.repository_errors:
            # Its address is unknown, so it could be asked twice.
            return inventory
        for address in sorted(job_addresses.difference(inventory.addresses.values())):
            await self._add_to_inventory(inventory, address, last_job_id)
            if isinstance(inventory.repository_errors.get(address), UnknownRepository):
                # It is no longer in the configuration of the coordinators.
                del inventory.repository_errors[address]
        return inventory

    async def _add_to_inventory(self, inventory: SnapshotInventory, repository: str, last_job_id: str) -> None:
        try:
            snapshots = await self._list_snapshots(repository, last_job_id)
        except QuiesceError as error:
            inventory.repository_errors[repository or DEFAULT_REPOSITORY] = error
            return
        inventory.snapshots += [snapshot for snapshot in snapshots if snapshot.id not in inventory.repositories]
        inventory.repositories = (
            dict.fromkeys((snapshot.id for snapshot in snapshots), repository) | inventory.repositories
        )

    async def _list_snapshots(self, repository: str, last_job_id: str) -> list[SnapshotSummary]:
        """Return the snapshots of a repository. The coordinator has to read every manifest for this.

        So the list is used for a minute, unless `last_job_id`, the id of the last backup, has changed.
        """
        cached_job_id, cached_at_s, snapshots = self._snapshot_cache.get(repository, ("", 0.0, []))
        if cached_job_id != last_job_id or time.monotonic() > cached_at_s + _SNAPSHOT_CACHE_S:
            snapshots = await self._snapshots.list(repository=repository)
            self._snapshot_cache[repository] = last_job_id, time.monotonic(), snapshots
        return [*snapshots]


def _policy_to_json(policy: Policy) -> dict[str, Any]:
    return {**fields_to_json(policy, "paused", "next_ms"), "drill_next_ms": policy.drill.next_ms}
