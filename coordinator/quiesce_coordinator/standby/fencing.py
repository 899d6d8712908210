"""Fencing through the repositories: a promoted standby leaves a signed marker, and the old primary demotes itself.

This cannot stop a primary that reaches none of these repositories, or has no coordinator.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import structlog

from quiesce import reasons
from quiesce.errors import RepositoryFull, RepositoryMissing, RepositoryUnusable
from quiesce.internal.v1.change_log_pb2 import ChangeRoleRequest
from quiesce.records.changes import ChangePosition
from quiesce.rpc.tls import read_file
from quiesce.v1.changes_pb2 import StandbySource
from quiesce_coordinator.cluster_state.change_log import fetch_change_log
from quiesce_coordinator.policies.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.policies.timetable import RunRetry
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.upkeep.queue import ARCHIVING_ROLES, UpkeepContext, WorkItem, WorkPostponed, postpone_on_error
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import list_archived_timelines
from quiesce_core.repository.archive.promotions import PromotionMarker, PromotionMarkers
from quiesce_core.server.daemon_certificate import CERTIFICATE, KEY, get_process_certificate
from quiesce_core.server.signed_tokens import is_statement_signed, sign_statement
from quiesce_core.snapshot.lineage import build_takeover
from quiesce_core.snapshot.manifest import Takeover

log = structlog.get_logger("standby")

_LOOK_INTERVAL_MS = 10_000
# Requests to a bucket cost money, and a primary without writes has none to lose.
_IDLE_LOOK_INTERVAL_MS = 600_000
_LOOK_RETRY = RunRetry(first_ms=_LOOK_INTERVAL_MS, max_ms=_LOOK_INTERVAL_MS)
_ANNOUNCE_RETRY = RunRetry(first_ms=2_000, max_ms=30_000)


def _format_statement(primary_id: str, successor_id: str) -> str:
    # It names the primary, so that a marker cannot be copied to the folder of another cluster.
    return f"cluster {primary_id} is replaced by cluster {successor_id}"


def sign_marker(primary_id: str, successor_id: str, takeover: Takeover | None = None) -> PromotionMarker:
    """Return the marker of a promotion, signed with the certificate of this process if it has one."""
    if (certificate := get_process_certificate()) is None:
        return PromotionMarker(successor_id, takeover=takeover)
    statement = _format_statement(primary_id, successor_id)
    directory = certificate.directory
    return PromotionMarker(successor_id, sign_statement(directory / CERTIFICATE, directory / KEY, statement), takeover)


def _is_trusted(marker: PromotionMarker, primary_id: str) -> bool:
    if (certificate := get_process_certificate()) is None:
        return False
    statement = _format_statement(primary_id, marker.successor_id)
    return is_statement_signed(marker.signature, read_file(certificate.authorities.path), statement)


def _has_backups(repository: Repository, source: StandbySource) -> bool:
    if source.timeline_id in list_archived_timelines(repository):
        return True
    return any(manifest.cluster_id == source.cluster_id for manifest in repository.list_snapshots(lambda _: None))


@contextlib.contextmanager
def _postpone_while_missing() -> Iterator[None]:
    """The first backup or copy creates a repository. If it should exist already, the status says so."""
    try:
        yield
    except RepositoryMissing:
        raise WorkPostponed from None


class _Look(NamedTuple):
    """A look that found no marker: the opened markers, the cluster's last change before it, and its time."""

    markers: PromotionMarkers
    last_change: ChangePosition
    time_ms: int


class Fencing:
    """Plans and runs both sides of the fence. Other checks report a repository that is unreachable."""

    def __init__(self, context: UpkeepContext) -> None:
        self._context = context
        self._admin = context.client.admin
        # By the name of the repository.
        self._looks: dict[str, _Look] = {}
        # The marker that has fenced this cluster, and the names of the repositories that are known to have it.
        self._obeyed_marker: PromotionMarker | None = None
        self._marked_names: set[str] = set()

    def plan(self, policies: Sequence[BackupPolicy], _decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield the work for each repository, so that one at a lost site delays no other."""
        for name in self._context.repositories.configured:
            key = WorkKey(WorkKind.ANNOUNCE_PROMOTION, name)
            yield WorkItem(key, partial(self.announce_promotion, name), retry=_ANNOUNCE_RETRY)
        policy = find_continuous_policy(policies)
        for name in policy.repositories if policy and not policy.is_paused_since_restore else ():
            key = WorkKey(WorkKind.FENCE, name)
            run = partial(self.look_for_promotion, name)
            yield WorkItem(key, run, period_ms=_LOOK_INTERVAL_MS, retry=_LOOK_RETRY, roles=ARCHIVING_ROLES)

    async def announce_promotion(self, name: str) -> None:
        """If this cluster was promoted, store its marker beside the old backups, as soon as they are reachable."""

        def put_marker(repository: Repository) -> None:
            if _has_backups(repository, source):
                marker = sign_marker(
                    source.cluster_id, self._context.client.cluster_id or "", build_takeover(replication)
                )
                PromotionMarkers(repository, source.cluster_id).put(marker)

        with postpone_on_error(unless=(RepositoryUnusable, RepositoryFull)), _postpone_while_missing():
            replication = await self._admin.get_replication()
            source = replication.source
            if source.cluster_id and not source.staging:
                await self._context.get_repository(name).run(put_marker)

    async def look_for_promotion(self, name: str) -> None:
        """Demote this cluster if a repository has the marker of a promoted standby. Raises PromotionNotTrusted."""
        with postpone_on_error(), _postpone_while_missing():
            replication = await self._admin.get_replication()
            if replication.successor_id:
                await self._share_marker(name, replication.successor_id)
                return
            promotions = await self._read_promotions(name, is_expected=replication.HasField("demoted_at"))
            for marker in promotions.values():
                if marker is not None and _is_trusted(marker, self._context.client.cluster_id or ""):
                    self._obeyed_marker = marker
                    self._marked_names = {name}
                    demotion = ChangeRoleRequest.Demotion(successor_id=marker.successor_id)
                    await self._admin.change_role(ChangeRoleRequest(demote=demotion))
                    log.warning("a standby was promoted, so this cluster refuses writes", successor=marker.successor_id)
                    return
        if promotions:
            raise reasons.promotion_not_trusted(marker=min(promotions), repository=name)

    async def _share_marker(self, name: str, successor_id: str) -> None:
        """Copy the marker to a repository that the successor may not reach, so that restores from it know the end."""
        own_id = self._context.client.cluster_id or ""

        def find_or_put_marker(repository: Repository) -> PromotionMarker | None:
            markers = PromotionMarkers(repository, own_id)
            # After a restart, this process must first find the marker again.
            for marker in markers.read_promotions().values():
                if marker is not None and marker.successor_id == successor_id:
                    return marker
            if self._obeyed_marker is not None and self._obeyed_marker.successor_id == successor_id:
                return markers.put(self._obeyed_marker)
            return None

        if name in self._marked_names:
            return
        if (stored := await self._context.get_repository(name).run(find_or_put_marker)) is not None:
            self._obeyed_marker = stored
            self._marked_names.add(name)

    async def _read_promotions(self, name: str, *, is_expected: bool) -> dict[str, PromotionMarker | None]:
        client = self._context.client
        handle = self._context.get_repository(name)
        now_ms = self._context.clock()
        last_change = ChangePosition.from_message((await fetch_change_log(client)).last)
        look = self._looks.get(name)
        is_idle = look and look.last_change == last_change and 0 <= now_ms - look.time_ms < _IDLE_LOOK_INTERVAL_MS
        if is_idle and not is_expected:
            return {}
        # Opening takes several requests. So it is repeated only after an error or a marker.
        self._looks.pop(name, None)
        open_markers = partial(PromotionMarkers, cluster_id=client.cluster_id or "")
        markers = look.markers if look else await handle.run(open_markers)
        if not (promotions := await handle.run_blocking(markers.read_promotions)):
            self._looks[name] = _Look(markers, last_change, now_ms)
        return promotions
