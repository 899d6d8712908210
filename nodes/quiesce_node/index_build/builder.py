"""The leader's part of an index build: it has a checkpoint sorted, and proposes the result step by step.

After any interruption, the build starts again from a new checkpoint. That is safe, because a step changes nothing if
its entries are in the index already, or if writes have removed them.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import structlog

from quiesce import reasons
from quiesce.errors import DamagedStore, DiskFailed, QuiesceError, is_error
from quiesce.internal.v1.peer_pb2 import BuildIndex
from quiesce_core.base.durable_files import remove_tree
from quiesce_core.daemon.children import ChildFailed, ChildProgram, run_child
from quiesce_node.raft import Consensus
from quiesce_node.serving.proposals import Proposer
from quiesce_node.state import ReplicatedState
from quiesce_node.state.commands import to_failure_outcome
from quiesce_node.state.databases import find_index_build

SORTER = ChildProgram(
    "index sorter", "quiesce_node.index_build.steps:report_build_steps", BuildIndex, may_quote_records=True
)
# Without a limit, a sort that fills the disk would interrupt the writes of clients again and again.
MAX_FAILED_SORTS = 3
ERROR_BACKOFF_S = 1.0
_POLL_INTERVAL_S = 0.1
_PROPOSE_TIMEOUT_S = 10.0
_SILENCE_S = 600.0
_log = structlog.get_logger("indexes")


class IndexBuilder:
    """Fills new indexes while this node leads. `run` must run as long as the node.

    Args:
        directory: for the checkpoint and the files of the sort. It exists only during a build.
        has_clients: returns whether the build must pause for clients.
        on_damage: is called if the store is damaged. The node must stop then, so that another one builds the index.
    """

    def __init__(
        self,
        consensus: Consensus,
        state: ReplicatedState,
        proposals: Proposer,
        directory: Path,
        *,
        has_clients: Callable[[], bool],
        on_damage: Callable[[QuiesceError], None],
    ) -> None:
        self._consensus = consensus
        self._state = state
        self._proposals = proposals
        self._directory = directory
        self._has_clients = has_clients
        self._on_damage = on_damage
        # By database id and index id.
        self._sort_errors: defaultdict[tuple[int, int], list[str]] = defaultdict(list)

    async def run(self) -> None:
        """Build indexes until cancelled."""
        while True:
            try:
                if self._directory.exists():
                    await asyncio.to_thread(remove_tree, self._directory)
                if self._consensus.is_leader and (builds := self._state.store.state.list_index_builds()):
                    schema, index = builds[0]
                    await self._attempt_build(schema.id, index.id, index.name)
                else:
                    await asyncio.sleep(_POLL_INTERVAL_S)
            except (QuiesceError, ChildFailed, OSError) as error:
                if _is_sort_failure(error):
                    _log.warning("the sort of an index has failed", error=str(error))
                else:
                    _log.info("the build of an index is interrupted", error=str(error))
                if isinstance(error, DamagedStore):
                    self._on_damage(error)
                await asyncio.sleep(ERROR_BACKOFF_S)

    async def _attempt_build(self, database_id: int, index_id: int, name: str) -> None:
        """Build an index and those that wait behind it, or end its build after too many failures."""
        step = BuildIndex(database_id=database_id, index_id=index_id)
        sort_errors = self._sort_errors[database_id, index_id]
        if len(sort_errors) >= MAX_FAILED_SORTS:
            detail = f"its sort has failed repeatedly on node {self._state.node_id}: {sort_errors[-1].rstrip('.')}"
            step.failure.CopyFrom(to_failure_outcome(reasons.index_not_built(index=name, detail=detail)).failure)
        # A full disk refuses even an empty step. So the build waits for free space before it takes a checkpoint.
        if await self._propose_step(step):
            try:
                await self._sort_and_propose()
            except (QuiesceError, ChildFailed, OSError) as error:
                if _is_sort_failure(error):
                    sort_errors.append(str(error))
                raise

    async def _sort_and_propose(self) -> None:
        checkpoint = self._directory / "checkpoint"
        await asyncio.to_thread(self._state.create_checkpoint, checkpoint, durable=False)
        async with run_child(SORTER, checkpoint, silence_s=_SILENCE_S) as child:
            async for step in child:
                # The child prepares the next step while this one is applied.
                child.send_order(True)
                started_s = time.monotonic()
                if not await self._propose_step(step) and not step.complete:
                    return
                if self._has_clients():
                    # Other commands get at least half of the time.
                    await asyncio.sleep(time.monotonic() - started_s)

    async def _propose_step(self, step: BuildIndex) -> bool:
        """Propose a step until it is applied, because none may be missing. Return whether its build continues.

        Raises:
            QuiesceError: the disk is full, the cluster is demoted, or this node does not lead any more.
        """
        while True:
            try:
                await self._proposals.propose(
                    timeout_s=_PROPOSE_TIMEOUT_S, frees_space=step.HasField("failure"), build_index=step
                )
                return find_index_build(self._state.store.state, step) is not None
            except QuiesceError as error:
                if is_error(error, reasons.disk_full, reasons.read_only_cluster) or not self._consensus.is_leader:
                    raise
                _log.info("a step of an index build is repeated", error=str(error))
                await asyncio.sleep(ERROR_BACKOFF_S)


def _is_sort_failure(error: Exception) -> bool:
    """Return whether the sort itself has failed. Other errors, such as an election, only interrupt a build."""
    return isinstance(error, ChildFailed | DiskFailed | OSError) or is_error(error, reasons.disk_full)
