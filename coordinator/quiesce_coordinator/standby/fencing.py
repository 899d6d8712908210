"""Fences the old primary after a promotion, so that two clusters do not keep accepting writes.

The promoted standby writes a signed promotion marker to the repositories. The primary polls for markers, and demotes
itself when it finds a valid one. After a restart of all its voters, a primary with a declared standby holds back
writes and reads until such a poll. This cannot stop a primary that has no coordinator, or that cannot
reach any of these repositories.
"""

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import structlog

from quiesce.errors import PromotionNotTrusted, QuiesceError, RepositoryFull, RepositoryMissing, RepositoryUnusable
from quiesce.internal.v1.change_log_pb2 import ChangeRoleRequest
from quiesce.records.changes import ChangePosition
from quiesce.rpc.tls import read_file
from quiesce.v1.changes_pb2 import StandbySource
from quiesce_coordinator.cluster_state.change_log import fetch_change_log
from quiesce_coordinator.cluster_state.standbys import StandbyRosterStore
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.scheduling.timetable import RunRetry
from quiesce_coordinator.upkeep.queue import (
    ARCHIVING_ROLES,
    PLAN_INTERVAL_S,
    UpkeepContext,
    WorkItem,
    WorkPostponed,
    postpone_on_error,
)
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import list_archived_timelines
from quiesce_core.repository.archive.promotions import PromotionMarker, PromotionMarkers
from quiesce_core.server.daemon_certificate import get_process_certificate
from quiesce_core.server.signed_tokens import is_statement_signed, sign_statement
from quiesce_core.server.system_cache import share_validation
from quiesce_core.snapshot.lineage import build_takeover
from quiesce_core.snapshot.manifest import Takeover

log = structlog.get_logger("standby")

_POLL_INTERVAL_MS = 10_000
# An idle primary polls less often, because bucket requests cost money and it has no writes to lose.
_IDLE_POLL_INTERVAL_MS = 600_000
_POLL_RETRY = RunRetry(first_ms=_POLL_INTERVAL_MS, max_ms=_POLL_INTERVAL_MS)
# Writes may wait this long if the nodes restart while their coordinator keeps running.
_RESTART_POLL_INTERVAL_MS = 3_000
_ANNOUNCE_RETRY = RunRetry(first_ms=2_000, max_ms=30_000)


def _format_statement(primary_id: str, successor_id: str) -> str:
    # The signed text includes the primary's id, so that a marker is invalid if copied to another cluster's folder.
    return f"cluster {primary_id} is replaced by cluster {successor_id}"


def sign_marker(primary_id: str, successor_id: str, takeover: Takeover | None = None) -> PromotionMarker:
    """Build a promotion marker, signed with this process's certificate if it has one."""
    if (certificate := get_process_certificate()) is None:
        return PromotionMarker(successor_id, takeover=takeover)
    statement = _format_statement(primary_id, successor_id)
    return PromotionMarker(successor_id, sign_statement(certificate.load_key_pair(), statement), takeover)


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
    """Postpone the work until the first backup or copy creates the repository. The status reports a lost one."""
    try:
        yield
    except RepositoryMissing:
        raise WorkPostponed from None


class _LastPromotionPoll(NamedTuple):
    """The most recent poll of a repository, if it found no promotion marker."""

    # Kept open for the next poll.
    markers: PromotionMarkers
    # The cluster's latest change just before the poll.
    last_change: ChangePosition
    time_ms: int


class Fencing:
    """Writes promotion markers on a new primary, and polls for them on the old one.

    Unreachable repositories are reported by other checks.
    """

    def __init__(self, context: UpkeepContext) -> None:
        self._context = context
        self._admin = context.client.admin
        self._rosters = StandbyRosterStore(context.client)
        # Keyed by repository name.
        self._last_polls: dict[str, _LastPromotionPoll] = {}
        # The marker that fenced this cluster.
        self._obeyed_marker: PromotionMarker | None = None
        # The names of the repositories that are known to contain that marker.
        self._marked_names: set[str] = set()

    def plan(self, policies: Sequence[BackupPolicy], _decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield separate work items per repository, so that a repository at a lost site does not delay the others."""
        for name in self._context.repositories.configured:
            key = WorkKey(WorkKind.ANNOUNCE_PROMOTION, name)
            yield WorkItem(key, partial(self.announce_promotion, name), retry=_ANNOUNCE_RETRY)
        policy = find_continuous_policy(policies)
        names = [] if policy is None or policy.is_paused_since_restore else policy.repositories
        yield WorkItem(
            WorkKey(WorkKind.FENCE),
            partial(self.check_after_restart, names),
            inputs=names,
            period_ms=_RESTART_POLL_INTERVAL_MS,
        )
        for name in names:
            key = WorkKey(WorkKind.FENCE, name)
            run = partial(self.poll_for_promotion, name)
            yield WorkItem(key, run, period_ms=_POLL_INTERVAL_MS, retry=_POLL_RETRY, roles=ARCHIVING_ROLES)

    async def announce_promotion(self, name: str) -> None:
        """If this cluster was promoted, write its marker to a repository that contains the old primary's backups."""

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
                await self._context.repositories.get(name).run(put_marker)

    async def check_after_restart(self, names: Sequence[str]) -> None:
        """If the nodes wait for a check, poll all of these repositories, and then let the writes proceed.

        Errors are left to the next run. The nodes report a check that is overdue, and those of 0.7.0 need none.
        """

        async def try_poll(name: str) -> bool:
            try:
                await self.poll_for_promotion(name, is_after_restart=True)
            except WorkPostponed:
                return False
            except PromotionNotTrusted:
                # Anyone who can write backups could have stored that marker, and it has its own condition.
                pass
            return True

        try:
            # The work queue validates the cache at this interval anyway, so a cluster without a standby gets no call.
            with share_validation(max_age_s=PLAN_INTERVAL_S):
                if not (await self._rosters.load_roster()).expected:
                    return
            check_id = await self._admin.confirm_promotion_check()
            if check_id and all(await asyncio.gather(*map(try_poll, names))):
                await self._admin.confirm_promotion_check(check_id)
        except QuiesceError as error:
            log.debug("could not confirm the promotion check", error=error.message())

    async def poll_for_promotion(self, name: str, *, is_after_restart: bool = False) -> None:
        """Demote this cluster if the repository contains a validly signed promotion marker.

        If the cluster is already fenced, copy the marker to the repository instead.

        Raises:
            PromotionNotTrusted: the repository contains markers, but none has a valid signature.
        """
        with postpone_on_error(), _postpone_while_missing():
            replication = await self._admin.get_replication()
            if replication.successor_id:
                await self._share_marker(name, replication.successor_id)
                return
            if is_after_restart:
                # Open the repository again, because a directory that is no longer mounted would list no markers.
                self._last_polls.pop(name, None)
            is_expected = is_after_restart or replication.HasField("demoted_at")
            promotions = await self._read_promotions(name, is_expected=is_expected)
            for marker in promotions.values():
                if marker is not None and _is_trusted(marker, self._context.client.cluster_id or ""):
                    self._obeyed_marker = marker
                    self._marked_names = {name}
                    demotion = ChangeRoleRequest.Demotion(successor_id=marker.successor_id)
                    await self._admin.change_role(ChangeRoleRequest(demote=demotion))
                    log.warning("a standby was promoted, so this cluster refuses writes", successor=marker.successor_id)
                    return
        if promotions:
            raise PromotionNotTrusted(marker=min(promotions), repository=name)

    async def _share_marker(self, name: str, successor_id: str) -> None:
        """Copy the marker that fenced this cluster to a repository, which the new primary may be unable to reach.

        A restore from that repository needs the marker to determine where this cluster's history ends.
        """
        own_id = self._context.client.cluster_id or ""

        def find_or_put_marker(repository: Repository) -> PromotionMarker | None:
            markers = PromotionMarkers(repository, own_id)
            # After a restart, the marker is no longer in memory and must first be found in one of the repositories.
            for marker in markers.read_promotions().values():
                if marker is not None and marker.successor_id == successor_id:
                    return marker
            if self._obeyed_marker is not None and self._obeyed_marker.successor_id == successor_id:
                return markers.put(self._obeyed_marker)
            return None

        if name in self._marked_names:
            return
        stored = await self._context.repositories.get(name).run(find_or_put_marker)
        if stored is not None:
            self._obeyed_marker = stored
            self._marked_names.add(name)

    async def _read_promotions(self, name: str, *, is_expected: bool) -> dict[str, PromotionMarker | None]:
        """Return the promotion markers in a repository by object name, with None for a damaged marker.

        To save requests, the read is skipped if a recent poll found nothing and the cluster has had no writes since.
        `is_expected` forces the read, because the cluster is demoted or has restarted.
        """
        client = self._context.client
        handle = self._context.repositories.get(name)
        now_ms = self._context.clock()
        last_change = ChangePosition.from_message((await fetch_change_log(client)).last)
        last_poll = self._last_polls.get(name)
        if last_poll is not None and not is_expected:
            is_recent = 0 <= now_ms - last_poll.time_ms < _IDLE_POLL_INTERVAL_MS
            if is_recent and last_poll.last_change == last_change:
                return {}

        # Opening a repository takes several requests, so reopen it only after an error or after finding a marker.
        self._last_polls.pop(name, None)
        if last_poll is not None:
            markers = last_poll.markers
        else:
            markers = await handle.run(partial(PromotionMarkers, cluster_id=client.cluster_id or ""))
        promotions = await handle.run_blocking(markers.read_promotions)
        if not promotions:
            self._last_polls[name] = _LastPromotionPoll(markers, last_change, now_ms)
        return promotions
