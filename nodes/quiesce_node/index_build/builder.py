"""The leader's side of an index build: runs the sorter on a checkpoint, and proposes its output step by step.

An interrupted build restarts from a new checkpoint. This is safe because steps are idempotent: they skip entries that
are already in the index, and entries that writes have removed since the checkpoint.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path

import structlog

from quiesce.errors import DamagedStore, DiskFailed, DiskFull, IndexNotBuilt, QuiesceError, ReadOnlyCluster
from quiesce.internal.v1.peer_pb2 import BuildIndex
from quiesce.limits import CLIENT_TIMEOUT_S
from quiesce_core.base.durable_files import remove_tree
from quiesce_core.base.waiting import retry, subscribe
from quiesce_core.daemon.children import URGENT_NICE, ChildFailed, ChildProgram, run_child
from quiesce_node.raft import Consensus
from quiesce_node.serving.proposals import Proposer
from quiesce_node.state import ReplicatedState
from quiesce_node.state.commands import to_failure_outcome
from quiesce_node.state.databases import find_index_build

SORTER = ChildProgram(
    "index sorter",
    "quiesce_node.index_build.steps:report_build_steps",
    BuildIndex,
    may_quote_records=True,
    nice=URGENT_NICE,
)
# Without a retry limit, a sort that fills the disk would keep interrupting client writes.
MAX_FAILED_SORTS = 3
ERROR_BACKOFF_S = 1.0
# The sorter is considered hung if it sends no report for this long.
_SILENCE_S = 600.0
_log = structlog.get_logger("indexes")


class IndexBuilder:
    """Builds new indexes while this node is the leader. Keep `run` running for the lifetime of the node.

    Args:
        directory: holds the checkpoint and the temporary sort files. It exists only during a build.
        has_clients: returns whether clients are active, in which case the build pauses between steps.
        on_damage: called if the store is damaged. The node must then stop, so that another node builds the index.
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
        # The error message of each failed sort, by (database id, index id).
        self._sort_errors: defaultdict[tuple[int, int], list[str]] = defaultdict(list)

    async def run(self) -> None:
        """Build indexes until cancelled."""
        with subscribe(self._state.changed, self._consensus.leader_changed) as changes:
            while True:
                try:
                    if self._directory.exists():
                        await asyncio.to_thread(remove_tree, self._directory)
                    if self._consensus.is_leader and (builds := self._state.store.state.list_index_builds()):
                        schema, index = builds[0]
                        await self._attempt_build(schema.id, index.id, index.name)
                    else:
                        await changes.wait()
                except (QuiesceError, ChildFailed, OSError) as error:
                    if _is_sort_failure(error):
                        _log.warning("index sort failed", error=str(error))
                    else:
                        _log.info("index build interrupted", error=str(error))
                    if isinstance(error, DamagedStore):
                        self._on_damage(error)
                    # There is no backoff, because each attempt takes a checkpoint and sorts the whole class.
                    await asyncio.sleep(ERROR_BACKOFF_S)

    async def _attempt_build(self, database_id: int, index_id: int, name: str) -> None:
        """Build this index and any others that are queued. After too many failed sorts, mark it as failed instead."""
        step = BuildIndex(database_id=database_id, index_id=index_id)
        sort_errors = self._sort_errors[database_id, index_id]
        if len(sort_errors) >= MAX_FAILED_SORTS:
            last_error = sort_errors[-1].rstrip(".")
            detail = f"sorting its entries failed repeatedly on node {self._state.node_id}: {last_error}"
            step.failure.CopyFrom(to_failure_outcome(IndexNotBuilt(index=name, detail=detail)).failure)

        # Even an empty step is rejected while the disk is full, so proposing one first makes the build wait for free
        # space before it takes a checkpoint.
        is_still_building = await self._propose_step(step)
        if not is_still_building:
            return
        try:
            await self._sort_and_propose()
        except (QuiesceError, ChildFailed, OSError) as error:
            if _is_sort_failure(error):
                sort_errors.append(str(error))
            raise

    async def _sort_and_propose(self) -> None:
        """Take a checkpoint, run the sorter on it, and propose each step that the sorter reports."""
        checkpoint = self._directory / "checkpoint"
        await asyncio.to_thread(self._state.create_local_checkpoint, checkpoint)
        async with run_child(SORTER, checkpoint, silence_s=_SILENCE_S) as child:
            async for step in child:
                # Acknowledge first, so that the child prepares the next step while this step is being applied.
                child.send_order(True)
                started_s = time.monotonic()
                is_still_building = await self._propose_step(step)
                if not is_still_building and not step.complete:
                    # The build failed, or the index was dropped.
                    return
                if self._has_clients():
                    # Pause for as long as the step took, because other commands must get at least half of the time.
                    await asyncio.sleep(time.monotonic() - started_s)

    async def _propose_step(self, step: BuildIndex) -> bool:
        """Propose a step, and return whether its index is still being built afterwards.

        Retries until the step is applied, because skipping it would leave the index incomplete.

        Raises:
            QuiesceError: the disk is full, the cluster was demoted, or this node is no longer the leader.
        """
        propose = partial(
            self._proposals.propose,
            timeout_s=CLIENT_TIMEOUT_S,
            frees_space=step.HasField("failure"),
            build_index=step,
        )
        await retry(
            propose,
            QuiesceError,
            when=lambda error: self._consensus.is_leader and not isinstance(error, DiskFull | ReadOnlyCluster),
            warning="retrying index build step",
        )
        return find_index_build(self._state.store.state, step) is not None


def _is_sort_failure(error: Exception) -> bool:
    """Return whether the sort itself failed. Other errors, such as a leader change, merely interrupt the build."""
    return isinstance(error, (ChildFailed | DiskFailed | OSError, DiskFull))
