"""The gRPC service `Standby`: demotion, its cancellation, and promotion.

No call keeps state in this process. Each one reads the role, writes at most a marker, and changes the role last. So it
can be repeated after a crash at any step. See docs/decisions/0180.
"""

# ruff: noqa: ARG002, N802
from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice

from quiesce import reasons
from quiesce.errors import InvalidRequest, QuiesceError
from quiesce.indexing import plan_index
from quiesce.internal.v1.change_log_pb2 import ChangeRoleRequest
from quiesce.records.changes import ChangePosition, WatchToken, format_statement_id
from quiesce.v1 import changes_pb2, standby_pb2
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_DEMOTED, CLUSTER_ROLE_STANDBY, Replication
from quiesce.v1.databases_pb2 import DATABASE_STATE_IMPORTING, Database
from quiesce.v1.standby_pb2 import (
    CancelDemotionRequest,
    DemoteRequest,
    DemoteResponse,
    ExpectStandbysRequest,
    ExpectStandbysResponse,
    PromoteRequest,
    PromoteResponse,
)
from quiesce.v1.standby_pb2_grpc import StandbyServicer
from quiesce_coordinator.cluster_state.change_log import fetch_change_log
from quiesce_coordinator.cluster_state.standbys import StandbyRosterStore
from quiesce_coordinator.policies.policies import find_continuous_policy
from quiesce_coordinator.standby.failover import REPOSITORY_TIMEOUT_S, Failover
from quiesce_coordinator.standby.fencing import Fencing, sign_marker
from quiesce_coordinator.standby.readiness import SwitchoverCheck
from quiesce_coordinator.standby.supervisor import StandbySupervisor
from quiesce_coordinator.upkeep.copier import Copier
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkPostponed, WorkQueue
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.promotions import PromotionMarker, PromotionMarkers
from quiesce_core.repository.archive.standby_reports import MAX_STANDBYS
from quiesce_core.repository.storage.waiting import limit_repository_wait
from quiesce_core.server.calls import Context
from quiesce_core.snapshot.lineage import build_takeover

STANDBY_SERVICE = standby_pb2.DESCRIPTOR.services_by_name["Standby"].full_name
_CATCH_UP_POLL_S = 0.2
# For a repository that the operator has given up.
_OPTIONAL_CALL_S = 5.0
_DEMOTION_WAIT_MS = 60_000
_MAX_WARNINGS = 50


class StandbyService(StandbyServicer):
    """Implements `Standby` of standby.proto. `queue` has the errors of the archive follower.

    `check_no_other_leader` raises CoordinatorNotLeader, which forwards the call to the coordinator that runs the queue.
    """

    def __init__(
        self,
        context: UpkeepContext,
        queue: WorkQueue,
        supervisor: StandbySupervisor,
        fencing: Fencing,
        copier: Copier,
        check_no_other_leader: Callable[[], None],
    ) -> None:
        self._create_failover = partial(Failover, context=context, queue=queue, supervisor=supervisor)
        self._fencing = fencing
        self._context = context
        self._copier = copier
        self._check_no_other_leader = check_no_other_leader
        self._client = context.client
        self._admin = context.client.admin
        self._policies = context.policies
        self._repositories = context.repositories
        self._clock = context.clock
        self._queue = queue

    async def _change_role(self, request: ChangeRoleRequest) -> Replication:
        hit_failpoint("standby.role.before")
        replication = await self._admin.change_role(request)
        hit_failpoint("standby.role.after")
        # The role decides which upkeep runs.
        self._policies.changed.set()
        return replication

    async def _try_repository(self, name: str, call: Callable[[Repository], object]) -> None:
        """Make a call, and only log a warning if it fails or hangs."""
        with warn_on_error("a change of the role continues without a repository", QuiesceError):
            async with limit_repository_wait(name, _OPTIONAL_CALL_S):
                await self._repositories.get(name).run(call)

    # --- on the primary

    async def Expect(self, request: ExpectStandbysRequest, context: Context) -> ExpectStandbysResponse:
        """Store the number of standbys that must report."""
        if request.count > MAX_STANDBYS:
            raise InvalidRequest(detail=f"a cluster can expect at most {MAX_STANDBYS} standbys, not {request.count}")
        if request.count and find_continuous_policy(await self._policies.load_policies()) is None:
            raise InvalidRequest(detail="a standby needs continuous backup. Give a policy `--continuous` first")
        rosters = StandbyRosterStore(self._client)
        await rosters.update_roster(lambda roster: roster.with_expected(request.count, self._clock()))
        self._queue.request(WorkKind.WATCH_STANDBYS)
        return ExpectStandbysResponse()

    async def Demote(self, request: DemoteRequest, context: Context) -> DemoteResponse:
        """Check the lag, and stop the writes. The archiver and the copies bring the demotion to the standby."""
        warnings: list[str] = []
        if (await self._admin.get_replication()).role == changes_pb2.CLUSTER_ROLE_PRIMARY:
            warnings = await self._prepare_demotion(request)
        replication = await self._change_role(ChangeRoleRequest(demote=ChangeRoleRequest.Demotion()))
        self._copier.expedite(ChangePosition.from_message(replication.demoted_at))
        token = changes_pb2.WatchToken(cluster_id=self._client.cluster_id or "", position=replication.demoted_at)
        return DemoteResponse(token=token, warnings=warnings[:_MAX_WARNINGS])

    async def _prepare_demotion(self, request: DemoteRequest) -> list[str]:
        """Wait until a standby could take over, and return warnings."""
        policy = find_continuous_policy(await self._policies.load_policies())
        if policy is None or policy.paused:
            detail = "continuous backup is off or paused, so no standby would get the last writes. Turn it on"
            raise reasons.role_change_refused(detail=detail)
        if request.force:
            return ["The lag of the standby was not checked."]
        self._check_no_other_leader()
        position = ChangePosition.from_message((await fetch_change_log(self._client)).last)
        self._copier.expedite(position)
        check = SwitchoverCheck(self._context, self._queue, policy, position)
        return await check.wait_until_ready((request.wait_ms or _DEMOTION_WAIT_MS) / 1000)

    async def CancelDemotion(self, request: CancelDemotionRequest, context: Context) -> Replication:
        """Make the token invalid in each repository that a standby may follow, and then accept writes."""
        replication = await self._admin.get_replication()
        policy = find_continuous_policy(await self._policies.load_policies())
        cancel = partial(self._cancel_token, replication, force=request.force)
        if request.force:
            # A marker that stays would end the history of this cluster in that repository.
            names = self._repositories.configured
            await asyncio.gather(*(self._try_repository(name, cancel) for name in names))
        elif replication.role == CLUSTER_ROLE_DEMOTED:
            if replication.successor_id:
                raise reasons.standby_was_promoted(cluster_id=replication.successor_id)
            if policy is None:
                detail = "no policy has continuous backup, so the standby's repository is unknown. Create it again"
                raise reasons.role_change_refused(detail=detail)
            for name in policy.repositories:
                await self._repositories.get(name).run(cancel)
        return await self._change_role(ChangeRoleRequest(cancel_demotion=replication))

    def _cancel_token(self, replication: Replication, repository: Repository, *, force: bool) -> None:
        markers = PromotionMarkers(repository, self._client.cluster_id or "")
        if force:
            markers.remove_promotions()
        if replication.role == CLUSTER_ROLE_DEMOTED:
            decision = markers.put(PromotionMarker(), ChangePosition.from_message(replication.demoted_at))
            # A forced promotion has its marker under another name.
            if successor_id := decision.successor_id or min(markers.list_successors(), default=""):
                raise reasons.standby_was_promoted(cluster_id=successor_id)

    # --- on the standby

    async def Promote(self, request: PromoteRequest, context: Context) -> PromoteResponse:
        """Catch up, write the marker, and accept writes."""
        has_failover_options = request.without_catch_up or request.allow_obsolete or request.dry_run
        if not request.force and (not request.HasField("after") or has_failover_options):
            raise InvalidRequest(detail="a promotion needs `force`, or else `after` without further options")
        replication = await self._admin.get_replication()
        if not replication.HasField("source") or replication.role == CLUSTER_ROLE_DEMOTED:
            raise reasons.role_change_refused(detail="this cluster is no standby. Check the context of the command")
        if not request.force and request.after.cluster_id != replication.source.cluster_id:
            detail = f"the token is not of cluster {replication.source.cluster_id}, which this standby follows"
            raise reasons.role_change_refused(detail=detail)
        warnings: list[str] = []
        if replication.role == CLUSTER_ROLE_STANDBY and request.force:
            warnings = await self._fail_over(replication, request)
        elif replication.role == CLUSTER_ROLE_STANDBY:
            await self._prepare_switchover(replication, WatchToken.from_message(request.after), request.wait_ms)
            await self._change_role(ChangeRoleRequest(promote=ChangeRoleRequest.Promotion()))
        replication = await self._admin.get_replication()
        if not request.dry_run:
            databases = await self._client.raw.list_databases(all=True)
            for database in databases:
                warnings += _describe_cut_statements(replication, database)
            warnings += _describe_unfinished_work(databases)
        return PromoteResponse(
            replication=replication,
            warnings=islice(dict.fromkeys(warnings), _MAX_WARNINGS),
            paused_policies=[policy.spec.name for policy in await self._policies.load_policies() if policy.paused],
        )

    async def _fail_over(self, replication: Replication, request: PromoteRequest) -> list[str]:
        """Promote this standby without the help of its primary, and return the warnings."""
        failover = self._create_failover(
            replication=replication, allow_obsolete=request.allow_obsolete, wait_s=request.wait_ms / 1000
        )
        await failover.survey_repositories()
        if request.dry_run:
            return failover.warnings
        if not request.without_catch_up:
            deadline_s = time.monotonic() + failover.wait_s
            await failover.catch_up(deadline_s)
            # Only the builds of unique indexes can remain.
            await self._wait_for_catch_up(ChangePosition(0), round((deadline_s - time.monotonic()) * 1000))
        await failover.claim_succession()
        promoted = await self._change_role(ChangeRoleRequest(promote=ChangeRoleRequest.Promotion(forced=True)))
        failover.warn_of_unapplied_changes(ChangePosition.from_message(promoted.cursor.position))
        # The markers come last, so that a promotion that fails never stops the primary.
        await asyncio.gather(*(self._announce_promotion(name, failover.warnings) for name in failover.archive_ends))
        return failover.warnings

    async def _announce_promotion(self, name: str, warnings: list[str]) -> None:
        try:
            async with limit_repository_wait(name, REPOSITORY_TIMEOUT_S):
                await self._fencing.announce_promotion(name)
        except (QuiesceError, WorkPostponed):
            warnings.append(
                f"The promotion marker is not in repository `{name}` yet, so the old primary may not learn of the "
                "promotion. The coordinator keeps trying."
            )

    async def _prepare_switchover(self, replication: Replication, token: WatchToken, wait_ms: int) -> None:
        """Wait for the demotion, and win the race against its cancellation and against other standbys."""
        source = replication.source
        own_id = self._client.cluster_id or ""

        def claim_demotion(repository: Repository) -> None:
            archive = Archive(repository, source.timeline_id)
            number = archive.find_files(token.position.previous(), token.position).start
            if token.position not in archive.read_file_header(number).demotions:
                detail = f"the primary was not demoted at {token}. Repeat `quiesce standby demote` to get the token"
                raise reasons.role_change_refused(detail=detail)
            if source.staging:
                return
            markers = PromotionMarkers(repository, source.cluster_id)
            successor_id = min(markers.list_successors() - {own_id}, default="")
            # Later writes show a cancellation even if its marker is missing.
            if not successor_id and not archive.has_data_changes(token.position):
                marker = sign_marker(source.cluster_id, own_id, takeover)
                successor_id = markers.put(marker, token.position).successor_id
            if not successor_id:
                detail = "the demotion was cancelled. Finish `quiesce standby demote --cancel`, and demote again"
                raise reasons.role_change_refused(detail=detail)
            if successor_id == own_id:
                # Another standby may be in a failover, which writes its marker only at the end.
                successor_id = markers.claim_succession(own_id)
            if successor_id != own_id:
                raise reasons.standby_was_promoted(cluster_id=successor_id)

        await self._wait_for_catch_up(token.position, wait_ms)
        takeover = build_takeover(await self._admin.get_replication())
        await self._repositories.get(source.repository).run(claim_demotion)

    async def _wait_for_catch_up(self, position: ChangePosition, wait_ms: int) -> None:
        deadline_s = time.monotonic() + wait_ms / 1000
        while obstacle := await self._find_obstacle(position):
            if time.monotonic() >= deadline_s:
                raise reasons.standby_not_ready(detail=obstacle)
            await asyncio.sleep(_CATCH_UP_POLL_S)

    async def _find_obstacle(self, position: ChangePosition) -> str:
        reached = ChangePosition.from_message((await self._admin.get_replication()).cursor.position)
        if reached < position:
            keys = WorkKey(WorkKind.FOLLOW), WorkKey(WorkKind.CHECK_SOURCE)
            error = (await self._queue.load_results()).get_worst(*keys).error
            return f"it has reached position {reached} of {position}. {error}".rstrip(". ")
        for database in await self._client.raw.list_databases():
            for index in database.indexes:
                # Until the build ends, a write could store a duplicate that the primary would have refused.
                if index.HasField("build") and not index.build.on_primary and plan_index(database.id, index).unique:
                    return f"it has not built the unique index `{database.name}/{index.name}` yet"
        return ""


def _describe_cut_statements(replication: Replication, database: Database) -> Iterator[str]:
    for statement in replication.open_statements:
        if statement.database_id != database.id:
            continue
        statement_id = format_statement_id(statement.statement_id)
        yield (
            f"Statement {statement_id} in database `{database.name}` was cut in the middle, so only some of its "
            f"records are changed. To revert them, resume the policies, and run `quiesce undo {statement_id}`."
        )


def _describe_unfinished_work(databases: Sequence[Database]) -> Iterator[str]:
    for database in databases:
        if database.state == DATABASE_STATE_IMPORTING or any(cluster.importing for cluster in database.clusters):
            yield f"An import or a recovery into database `{database.name}` had not ended. Repeat it."
        for index in database.indexes:
            if index.HasField("build"):
                state = "has failed. Create the index again" if index.build.failure else "continues"
                yield f"The build of index `{database.name}/{index.name}` {state}."
