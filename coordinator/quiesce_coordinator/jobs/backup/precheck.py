"""The first step of a backup: finds out who can write to the repository, before any replica is drained."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import structlog

from quiesce.errors import (
    ClusterDegraded,
    DeadlineExceeded,
    NodeCannotWrite,
    NodeRefusesRepository,
    NoLeader,
    QuiesceError,
    RepositoryUnreachable,
    Unavailable,
    UnknownNode,
)
from quiesce.tasks import ask_all
from quiesce_coordinator.jobs.backup.cluster import survey_cluster
from quiesce_coordinator.jobs.backup.replicas import ClusterSurvey, ReplicaCriteria, choose_replica
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_core.server.daemon_client import DaemonAdmin

log = structlog.get_logger()


@dataclass(slots=True)
class _RepositoryAccess:
    """The result of asking the candidate nodes whether they can use a repository. Errors are keyed by node id."""

    asked_count: int = 0
    # These nodes cannot write to the repository.
    refused: dict[int, QuiesceError] = field(default_factory=dict)
    # These nodes cannot reach the repository right now, or their check timed out.
    unreachable: dict[int, QuiesceError] = field(default_factory=dict)

    def find_total_outage(self) -> QuiesceError | None:
        """Return NodeCannotWrite if every node reported a failure and at least one is an outage, otherwise None."""
        outages = {node: error for node, error in self.unreachable.items() if isinstance(error, RepositoryUnreachable)}
        if not outages or len(outages) + len(self.refused) < self.asked_count:
            return None
        node_id, error = next(iter(outages.items()))
        detail = error.message().removesuffix(".")
        return NodeCannotWrite(node_id=node_id, repository=error.fields["repository"], detail=detail)


@dataclass(frozen=True, slots=True)
class RepositoryPrecheck:
    """Checks a job's repository. Both `run` methods return their survey of the cluster, or None if it was unavailable.

    Nodes that cannot write are added to the job's failed nodes, and nodes that cannot reach the repository are added to
    `unreachable_nodes`. The choice of the replica avoids both.
    """

    runner: JobRunner
    nodes: DaemonAdmin
    repository: RepositoryHandle
    get_criteria: Callable[[], Awaitable[ReplicaCriteria]]
    unreachable_nodes: set[int]

    async def run_for_first_attempt(self, lineage_checker: LineageChecker) -> ClusterSurvey | None:
        """Check that the coordinator and the nodes can write to the repository, and that no lineage conflicts."""
        is_new = not self.repository.expected_protection.id
        # Create the repository automatically only on first use. Later, an empty directory indicates a missing mount.
        await self.repository.check_writable(create=self.runner.job.backup.request.create_repository or is_new)
        # Run both checks concurrently, because each takes several round trips to a remote bucket.
        lineage_result, access_result = await asyncio.gather(
            lineage_checker.check_lineage_conflicts(self.repository, on_progress=self.runner.report_progress),
            self._check_node_access(is_new_repository=is_new),
            return_exceptions=True,
        )
        if isinstance(lineage_result, BaseException):
            raise lineage_result
        if isinstance(access_result, BaseException):
            raise access_result
        return access_result

    async def run_for_retry(self) -> ClusterSurvey | None:
        """Check that the coordinator and the nodes can still write to the repository."""
        await self.repository.check_writable(create=False)
        return await self._check_node_access(is_new_repository=False)

    async def _check_node_access(self, *, is_new_repository: bool) -> ClusterSurvey | None:
        try:
            survey = await survey_cluster(self.nodes)
        except NoLeader, Unavailable:
            # The next step waits for the cluster.
            return None
        criteria = await self.get_criteria()
        # The nodes that will keep serving are asked only if there is a reason to expect a problem.
        if is_new_repository or criteria.failed or not await self._can_preferred_replica_write(survey, criteria):
            await self._check_all_candidates(survey, criteria, is_new_repository=is_new_repository)
        return survey

    async def _can_preferred_replica_write(self, survey: ClusterSurvey, criteria: ReplicaCriteria) -> bool:
        with contextlib.suppress(ClusterDegraded, UnknownNode):
            access = await self._ask_nodes([choose_replica(survey, criteria).node_id])
            return not access.refused and not access.unreachable
        return False

    async def _check_all_candidates(
        self, survey: ClusterSurvey, criteria: ReplicaCriteria, *, is_new_repository: bool
    ) -> None:
        """Check which nodes can write to the repository.

        `is_new_repository` means that the cluster has never used the address. If no node can reach it, the backup
        then fails instead of treating that as a temporary outage.

        Raises:
            NodeCannotWrite: no node can write to it.
        """
        replicas = [*survey.replicas, *survey.list_usable_learners(criteria.node_id)]
        healthy = [replica for replica in replicas if replica.healthy]
        if criteria.node_id:
            candidates = [replica.node_id for replica in healthy if replica.node_id == criteria.node_id]
        else:
            candidates = [replica.node_id for replica in healthy if not replica.nobackup]
        access = await self._ask_nodes(candidates)
        if is_new_repository and access.find_total_outage():
            # Either an outage has just begun, or the address works only on the coordinator (`localhost`, for example).
            # If the coordinator gets through again and the nodes still do not, the address is the problem.
            await self.repository.check_writable(create=False)
            access = await self._ask_nodes(candidates)
            if error := access.find_total_outage():
                raise error
        if access.refused and len(access.refused) == len(candidates):
            raise next(iter(access.refused.values()))

        self.unreachable_nodes.update(access.unreachable)
        backup = self.runner.job.backup
        backup.failed_nodes[:] = sorted({*backup.failed_nodes, *access.refused})
        for refusal in access.refused.values():
            self.runner.add_event(refusal.message())
        for node_id, outage in access.unreachable.items():
            if isinstance(outage, RepositoryUnreachable):
                self.runner.add_event(f"node {node_id} cannot reach the repository: {outage.fields['detail']}")

    async def _ask_nodes(self, node_ids: list[int]) -> _RepositoryAccess:
        """Ask the nodes for a test write. Other failures, such as a dead node, are left for the later steps.

        Raises:
            NodeRefusesRepository: a node found the repository unprotected. The backup must not use another node then.
        """
        protection = self.repository.expected_protection.to_message()
        address = self.repository.address_with_profile
        errors = await ask_all(node_ids, lambda node: self.nodes.check_repository(node, address, protection=protection))
        self.runner.report_progress()

        access = _RepositoryAccess(asked_count=len(node_ids))
        for node, error in errors.items():
            if isinstance(error, NodeRefusesRepository):
                raise error
            if isinstance(error, NodeCannotWrite):
                access.refused[node] = error
            elif isinstance(error, RepositoryUnreachable | DeadlineExceeded):
                access.unreachable[node] = error
            elif error is not None:
                log.info("could not check whether a node can write to the repository", node=node, error=error.message())
        return access
