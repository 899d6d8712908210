"""Fills in the repository for requests that do not specify one.

The main repository is the one that currently receives the backups. That is usually `default`, but after a failover
`default` may have been lost with the primary site. Commands must then keep working without an extra option or a
configuration change. A request with a policy gets that policy's repository, and a restore compares all repositories.
A request for the newest archived changes gets the repository of continuous backup.
"""

import asyncio
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from quiesce.durations import PROBE_TIMEOUT_S
from quiesce.errors import QuiesceError
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.changes_pb2 import Replication
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.history_pb2 import GetHistoryRequest
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce.v1.restore_points_pb2 import ListRestorePointsRequest
from quiesce.v1.snapshot_records_pb2 import OpenSnapshotDatabaseRequest
from quiesce.v1.snapshots_pb2 import (
    GetSnapshotRequest,
    ListRepositoriesRequest,
    ListSnapshotsRequest,
    RestoreSnapshotRequest,
)
from quiesce_coordinator.health.state import HealthState
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.scheduling.policies import (
    BackupPolicy,
    choose_main_repository,
    choose_policy_repository,
    find_continuous_policy,
)
from quiesce_coordinator.upkeep.queue import UpkeepContext
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.repository.snapshots.choice import PointRequest
from quiesce_core.server.admission import RequestHook
from quiesce_core.snapshot.manifest import LATEST

# A single query makes thousands of these calls after opening a snapshot, so they use the cached repository name.
_PAGE_READS = {f"/quiesce.v1.SnapshotRecords/{name}" for name in ("ListPages", "ReadPages", "Get", "ReadSegments")}
_PAGE_READ_MAX_AGE_S = 30.0


class MainRepository:
    """Determines the main repository. If the cluster is unavailable, it uses the last known state."""

    def __init__(self, context: UpkeepContext, get_last_state: Callable[[], HealthState]) -> None:
        self._context = context
        self._get_last_state = get_last_state
        self._name = DEFAULT_REPOSITORY
        self._chosen_s = -math.inf

    @property
    def _is_default_alone(self) -> bool:
        return self._context.repositories.configured.keys() <= {DEFAULT_REPOSITORY}

    def build_hook(self, method: str) -> RequestHook | None:
        """Return the request hook for a gRPC method, or None if `default` is the only configured repository."""
        if self._is_default_alone:
            return None
        max_age_s = _PAGE_READ_MAX_AGE_S if method in _PAGE_READS else 0.0
        return partial(self._complete_request, max_age_s)

    async def find_archive_repository(self) -> RepositoryHandle | None:
        """Return the repository of this cluster's continuous backup, or None if there is none, or no other one."""
        repositories = self._context.repositories
        if self._is_default_alone:
            return None
        policies, _ = await self._load_state()
        policy = find_continuous_policy(policies)
        if policy is None or policy.is_paused_since_restore or not repositories.find_location(policy.repositories[0]):
            return None
        return repositories.get(policy.repositories[0])

    async def find_repository(self, request: PointRequest) -> RepositoryHandle:
        """Return the repository that a request reads. Raises UnknownRepository.

        The hook does not complete a request for `end`, because its handler must know whether the user named one.
        """
        name = request.repository
        if not name and request.target_kind == "end" and not self._is_default_alone:
            reads_own_archive = request.name == LATEST and not request.source_cluster
            name = await self._choose_name(request.policy, reads_own_archive=reads_own_archive)
        return self._context.repositories.get(name)

    async def _complete_request(self, max_age_s: float, request: Any) -> None:
        if not _means_main_repository(request):
            return
        policy = request.policy if isinstance(request, RecoverRequest | ListSnapshotsRequest) else ""
        name = await self._choose_name(policy, max_age_s, reads_own_archive=_reads_own_archive(request))
        if name != DEFAULT_REPOSITORY:
            request.repository = name

    async def _choose_name(self, policy: str, max_age_s: float = 0.0, *, reads_own_archive: bool) -> str:
        if policy:
            return choose_policy_repository(policy, *await self._load_state())
        if reads_own_archive and (continuous := await self.find_archive_repository()):
            return continuous.name
        if time.monotonic() - self._chosen_s >= max_age_s:
            self._name = choose_main_repository(*await self._load_state())
            self._chosen_s = time.monotonic()
        return self._name

    async def _load_state(self) -> tuple[list[BackupPolicy], Replication]:
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                policies = await self._context.policies.load_policies()
                replication = await self._context.client.admin.get_replication()
        except QuiesceError, TimeoutError:
            last_state = self._get_last_state()
            policies = list(last_state.policies or ())
            replication = last_state.replication
        return policies, replication


def _reads_own_archive(request: object) -> bool:
    """Return whether a request needs this cluster's archive up to its newest change."""
    if isinstance(request, RecoverRequest):
        return request.HasField("undo")
    if isinstance(request, ListRestorePointsRequest):
        return not request.source_cluster
    return isinstance(request, GetHistoryRequest)


def _means_main_repository(request: object) -> bool:
    """Return whether a request leaves `repository` empty to select the main repository.

    An empty value can also mean all repositories, an uploaded file, or the repository of a policy. For the target
    `end`, see `find_repository`.
    """
    if getattr(request, "repository", None) != "" or isinstance(
        request, ListRepositoriesRequest | RestoreSnapshotRequest
    ):
        return False
    if isinstance(request, GetSnapshotRequest):
        return request.id_only or not request.HasField("at")
    if isinstance(request, RecoverRequest | RunDrillRequest | OpenSnapshotDatabaseRequest) and request.at.end:
        return False
    if isinstance(request, RecoverRequest):
        return not request.upload_id
    if isinstance(request, RunDrillRequest | CreateBackupRequest):
        return not request.policy
    return True
