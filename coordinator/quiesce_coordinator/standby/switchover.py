"""The `Standby` gRPC service: demotes a primary, cancels a demotion, and promotes a standby.

In a planned switchover, the demotion returns a token, which is its position in the log. The standby is promoted once
it reaches that position. A failover (`force`) promotes the standby without the primary's help.

No call keeps state in this process. Each one reads the role, writes at most a marker, and then changes the role, so it
can be repeated after a crash at any step. See docs/decisions/0180.
"""

# ruff: noqa: ARG002, N802
import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from itertools import islice

from quiesce.durations import POLL_S
from quiesce.errors import InvalidRequest, QuiesceError, RoleChangeRefused, StandbyNotReady, StandbyWasPromoted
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
from quiesce_coordinator.scheduling.policies import find_continuous_policy
from quiesce_coordinator.standby.failover import REPOSITORY_TIMEOUT_S, Failover
from quiesce_coordinator.standby.fencing import Fencing, sign_marker
from quiesce_coordinator.standby.readiness import SwitchoverCheck
from quiesce_coordinator.standby.resumption import PolicyResumption, resume_policies
from quiesce_coordinator.standby.supervisor import StandbySupervisor
from quiesce_coordinator.upkeep.copier import Copier
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkPostponed, WorkQueue
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.waiting import retry
from quiesce_core.recovery.undo_ids import is_job_statement
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.promotions import PromotionMarker, PromotionMarkers
from quiesce_core.repository.archive.standby_reports import MAX_STANDBYS
from quiesce_core.repository.storage.waiting import limit_repository_wait
from quiesce_core.server.calls import Context, get_caller_timeout_s
from quiesce_core.snapshot.lineage import build_takeover

STANDBY_SERVICE = standby_pb2.DESCRIPTOR.services_by_name["Standby"].full_name
# The share of the caller's time for a best-effort call to a repository that may be lost.
_OPTIONAL_CALL_SHARE = 0.1
_DEMOTION_WAIT_MS = 60_000
_MAX_WARNINGS = 50


class StandbyService(StandbyServicer):
    """Implements the `Standby` service in standby.proto. `queue` provides the archive follower's errors.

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
        # Wake the work queue, because the role determines which work runs.
        self._policies.changed.notify()
        return replication

    async def _try_repository(self, name: str, call: Callable[[Repository], object]) -> None:
        """Run a best-effort call on a repository. If it fails or hangs, only log a warning."""
        with warn_on_error("skipping a repository during the role change", QuiesceError):
            repository = self._repositories.get(name)
            async with limit_repository_wait(repository.location, get_caller_timeout_s(_OPTIONAL_CALL_SHARE)):
                await repository.run(call)

    # --- on the primary

    async def Expect(self, request: ExpectStandbysRequest, context: Context) -> ExpectStandbysResponse:
        """Store the number of standbys that must report."""
        if request.count > MAX_STANDBYS:
            raise InvalidRequest(detail=f"a cluster can expect at most {MAX_STANDBYS} standbys, not {request.count}")
        if request.count and find_continuous_policy(await self._policies.load_policies()) is None:
            raise InvalidRequest(detail="a standby needs continuous backup. Set `continuous=` on a policy first")
        rosters = StandbyRosterStore(self._client)
        await rosters.update_roster(lambda roster: roster.with_expected(request.count, self._clock()))
        self._queue.request(WorkKind.WATCH_STANDBYS)
        return ExpectStandbysResponse()

    async def Demote(self, request: DemoteRequest, context: Context) -> AsyncIterator[DemoteResponse]:
        """Check the standby's lag, then stop accepting writes. The demotion reaches the standby through the archive."""
        warnings: list[str] = []
        if (await self._admin.get_replication()).role == changes_pb2.CLUSTER_ROLE_PRIMARY:
            warnings = await self._prepare_demotion(request)
        replication = await self._change_role(ChangeRoleRequest(demote=ChangeRoleRequest.Demotion()))
        self._copier.expedite(ChangePosition.from_message(replication.demoted_at))
        token = changes_pb2.WatchToken(cluster_id=self._client.cluster_id or "", position=replication.demoted_at)
        yield DemoteResponse(token=token, warnings=warnings[:_MAX_WARNINGS])

    async def _prepare_demotion(self, request: DemoteRequest) -> list[str]:
        """Wait until a standby could take over, and return warnings."""
        policy = find_continuous_policy(await self._policies.load_policies())
        if policy is None or policy.paused:
            detail = (
                "continuous backup is off or paused, so a standby would not receive the latest writes. "
                "Enable or resume it first"
            )
            raise RoleChangeRefused(detail=detail)
        if request.force:
            return ["The standby's lag was not checked."]
        self._check_no_other_leader()
        position = ChangePosition.from_message((await fetch_change_log(self._client)).last)
        self._copier.expedite(position)
        check = SwitchoverCheck(self._context, self._queue, policy, position)
        wait_s = (request.wait_ms or _DEMOTION_WAIT_MS) / 1000
        return await check.wait_until_ready(wait_s, allow_undeclared=request.allow_undeclared)

    async def CancelDemotion(self, request: CancelDemotionRequest, context: Context) -> Replication:
        """Invalidate the demotion token in every repository that a standby may follow, then accept writes again.

        With `force`, existing promotion markers are removed too, and repository errors are ignored.
        """
        replication = await self._admin.get_replication()
        policy = find_continuous_policy(await self._policies.load_policies())
        cancel = partial(self._cancel_token, replication, force=request.force)
        if request.force:
            # Try every repository, because a leftover marker would end this cluster's history there.
            names = self._repositories.configured
            await asyncio.gather(*(self._try_repository(name, cancel) for name in names))
        elif replication.role == CLUSTER_ROLE_DEMOTED:
            if replication.successor_id:
                raise StandbyWasPromoted(cluster_id=replication.successor_id)
            if policy is None:
                detail = (
                    "no policy has continuous backup, so the standby's repository is unknown. Recreate the policy first"
                )
                raise RoleChangeRefused(detail=detail)
            for name in policy.repositories:
                await self._repositories.get(name).run(cancel)
        return await self._change_role(ChangeRoleRequest(cancel_demotion=replication))

    def _cancel_token(self, replication: Replication, repository: Repository, *, force: bool) -> None:
        """Write an empty marker under the name that a promotion would use. Raise if a standby was promoted first."""
        markers = PromotionMarkers(repository, self._client.cluster_id or "")
        if force:
            markers.remove_promotions()
        if replication.role == CLUSTER_ROLE_DEMOTED:
            decision = markers.put(PromotionMarker(), ChangePosition.from_message(replication.demoted_at))
            # A forced promotion stores its marker under a different name.
            if successor_id := decision.successor_id or min(markers.list_successors(), default=""):
                raise StandbyWasPromoted(cluster_id=successor_id)

    # --- on the standby

    async def Promote(self, request: PromoteRequest, context: Context) -> AsyncIterator[PromoteResponse]:
        """Promote this standby to primary, resume its policies, and yield warnings about interrupted work.

        With `force`, this is a failover. Otherwise it is a planned switchover, and `after` is the token from the
        primary's demotion. Repeating the call after a promotion only resumes the policies that are still waiting.
        """
        has_failover_options = request.without_catch_up or request.allow_obsolete or request.dry_run
        if not request.force and (not request.HasField("after") or has_failover_options):
            raise InvalidRequest(
                detail="a promotion requires either `after` or `force`, and the failover options require `force`"
            )
        replication = await self._admin.get_replication()
        if not replication.HasField("source") or replication.role == CLUSTER_ROLE_DEMOTED:
            detail = "this cluster is not a standby. Check that you are using the right context"
            raise RoleChangeRefused(detail=detail)
        if not request.force and request.after.cluster_id != replication.source.cluster_id:
            detail = f"the token was not issued by this standby's primary, cluster {replication.source.cluster_id}"
            raise RoleChangeRefused(detail=detail)

        warnings: list[str] = []
        if replication.role == CLUSTER_ROLE_STANDBY and request.force:
            warnings = await self._fail_over(replication, request)
        elif replication.role == CLUSTER_ROLE_STANDBY:
            await self._prepare_switchover(replication, WatchToken.from_message(request.after), request.wait_ms)
            await self._change_role(ChangeRoleRequest(promote=ChangeRoleRequest.Promotion()))

        replication = await self._admin.get_replication()
        resumption = PolicyResumption()
        if not request.dry_run:
            # The policies of a staging standby name the repositories of production.
            if not replication.source.staging:
                resumption = await resume_policies(self._context, replication.source.timeline_id)
            warnings += resumption.warnings
            databases = await self._client.raw.list_databases(all=True)
            for database in databases:
                warnings += _describe_interrupted_statements(replication, database)
            warnings += _describe_unfinished_work(databases)
        yield PromoteResponse(
            replication=replication,
            warnings=islice(dict.fromkeys(warnings), _MAX_WARNINGS),
            resumed_policies=resumption.resumed,
            policies_ms=resumption.snapshot_ms,
            paused_policies=[policy.spec.name for policy in await self._policies.load_policies() if policy.paused],
        )

    async def _fail_over(self, replication: Replication, request: PromoteRequest) -> list[str]:
        """Promote this standby without its primary: catch up, claim the succession, promote, and fence the primary.

        The claim ensures that only one standby succeeds the primary. Fencing writes promotion markers to the
        repositories, which stop the old primary when it reads them. Return the warnings for the operator.
        """
        failover = self._create_failover(
            replication=replication, allow_obsolete=request.allow_obsolete, wait_s=request.wait_ms / 1000
        )
        # Raises if another cluster has already replaced the primary, so a dry run detects that too.
        await failover.survey_repositories()
        if request.dry_run:
            return failover.warnings

        if not request.without_catch_up:
            deadline_s = time.monotonic() + failover.wait_s
            await failover.catch_up(deadline_s)
            # All changes are applied. Position 0 is always reached, so this only waits for unique indexes to be built.
            remaining_ms = round((deadline_s - time.monotonic()) * 1000)
            await self._wait_for_catch_up(ChangePosition(0), remaining_ms)

        await failover.claim_succession()
        promoted = await self._change_role(ChangeRoleRequest(promote=ChangeRoleRequest.Promotion(forced=True)))
        failover.warn_of_unapplied_changes(ChangePosition.from_message(promoted.cursor.position))
        # Write the markers last, so that a failed promotion never stops the primary.
        await asyncio.gather(*(self._announce_promotion(name, failover.warnings) for name in failover.archive_ends))
        return failover.warnings

    async def _announce_promotion(self, name: str, warnings: list[str]) -> None:
        try:
            async with limit_repository_wait(self._repositories.get(name).location, REPOSITORY_TIMEOUT_S):
                await self._fencing.announce_promotion(name)
        except QuiesceError, WorkPostponed:
            warnings.append(
                f"The promotion marker is not in repository `{name}` yet, so the old primary may not learn of the "
                "promotion. The coordinator keeps trying."
            )

    async def _prepare_switchover(self, replication: Replication, token: WatchToken, wait_ms: int) -> None:
        """Catch up with the demoted primary, and secure the exclusive right to replace it in a planned switchover.

        `token` is the position at which the primary was demoted and stopped accepting writes. Since then, an operator
        may have cancelled the demotion or promoted another standby. Promoting this one would then create two primaries,
        so the shared repository decides who was first.

        Raises:
            StandbyNotReady: the standby did not catch up within `wait_ms`.
            RoleChangeRefused: the token is not a demotion, or the demotion was cancelled.
            StandbyWasPromoted: another standby was first.
        """
        source = replication.source
        own_id = self._client.cluster_id or ""

        def claim_demotion(repository: Repository) -> None:
            """Register this standby in the repository as the demoted primary's only successor, or raise an error.

            This prevents two primaries. After validating the token, the standby must win two races. Each is for an
            object that can be created only once, and each write returns the winner:

            1. The marker for this demotion. Other standbys compete for it, and so does a cancellation of the demotion,
               which writes an empty successor id.
            2. The succession claim. A forced failover writes this first and its marker last, so race 1 can miss it.

            A staging standby only rehearses the promotion, so it writes nothing.
            """
            archive = Archive(repository, source.timeline_id)
            demotion_file_number = archive.find_files(token.position.previous(), token.position).start
            if token.position not in archive.read_file_header(demotion_file_number).demotions:
                detail = f"the primary was not demoted at {token}. Run `quiesce standby demote` again to get the token"
                raise RoleChangeRefused(detail=detail)
            if source.staging:
                return

            markers = PromotionMarkers(repository, source.cluster_id)
            other_successor_ids = markers.list_successors() - {own_id}
            successor_id = min(other_successor_ids, default="")
            # Writes after the demotion prove that it was cancelled, even if the cancellation marker is missing.
            if not successor_id and not archive.has_data_changes(token.position):
                marker = sign_marker(source.cluster_id, own_id, takeover_point)
                successor_id = markers.put(marker, token.position).successor_id
            is_demotion_cancelled = not successor_id
            if is_demotion_cancelled:
                detail = (
                    "the demotion was cancelled. Make sure that `quiesce standby cancel-demotion` has completed, "
                    "then demote the primary again"
                )
                raise RoleChangeRefused(detail=detail)

            if successor_id == own_id:
                successor_id = markers.claim_succession(own_id)
            if successor_id != own_id:
                raise StandbyWasPromoted(cluster_id=successor_id)

        await self._wait_for_catch_up(token.position, wait_ms)
        takeover_point = build_takeover(await self._admin.get_replication())
        await self._repositories.get(source.repository).run(claim_demotion)

    async def _wait_for_catch_up(self, position: ChangePosition, wait_ms: int) -> None:
        async def check_caught_up() -> None:
            if obstacle := await self._find_obstacle(position):
                raise StandbyNotReady(detail=obstacle)

        await retry(check_caught_up, StandbyNotReady, max_pause_s=POLL_S, timeout_s=wait_ms / 1000)

    async def _find_obstacle(self, position: ChangePosition) -> str:
        """Return why the standby is not ready to be promoted at `position`, or an empty string if it is."""
        reached = ChangePosition.from_message((await self._admin.get_replication()).cursor.position)
        if reached < position:
            keys = WorkKey(WorkKind.FOLLOW), WorkKey(WorkKind.CHECK_SOURCE)
            error = (await self._queue.load_results()).get_worst(*keys).error
            return f"it has reached position {reached} of {position}. {error}".rstrip(". ")
        for database in await self._client.raw.list_databases():
            for index in database.indexes:
                # Until the index is built, a write could store a duplicate that the primary would have rejected.
                if index.HasField("build") and not index.build.on_primary and plan_index(database.id, index).unique:
                    return f"it has not built the unique index `{database.name}/{index.name}` yet"
        return ""


def _describe_interrupted_statements(replication: Replication, database: Database) -> Iterator[str]:
    for statement in replication.open_statements:
        if statement.database_id != database.id:
            continue
        statement_id = format_statement_id(statement.statement_id)
        if is_job_statement(statement.statement_id):
            remedy = "It was an undo or a recovery. Unless you have already repeated that command, run it again."
        else:
            remedy = f"To revert it, resume the policies and run `quiesce undo {statement_id}`."
        yield (
            f"Statement {statement_id} in database `{database.name}` was interrupted and is only partially applied. "
            f"{remedy}"
        )


def _describe_unfinished_work(databases: Sequence[Database]) -> Iterator[str]:
    for database in databases:
        if database.state == DATABASE_STATE_IMPORTING or any(cluster.importing for cluster in database.clusters):
            yield f"An import or recovery into database `{database.name}` did not finish. Run it again."
        for index in database.indexes:
            if index.HasField("build"):
                state = "failed. Create the index again" if index.build.failure else "is still in progress"
                yield f"The build of index `{database.name}/{index.name}` {state}."
