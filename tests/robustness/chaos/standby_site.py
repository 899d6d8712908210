"""A standby that follows the failing bucket, while a second nemesis disturbs its nodes and its coordinator.

After each fault, the store of one node is copied. At the end, each copy must have the content id of a restore to its
position, and each node must have the content id of the primary's nodes.
"""

import asyncio
import contextlib
import math
import shutil
import uuid
from pathlib import Path
from random import Random

from dev.harness.cli import quiesce
from dev.harness.standby import seed_standby, wait_for_indexes, wait_for_standby
from dev.harness.waiting import async_until
from quiesce.records.changes import ChangePosition
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_core.repository import Repository
from quiesce_core.repository.snapshots.targets import resolve_target
from quiesce_node.data_directory import DataDirectory
from quiesce_node.offline.restore import restore_node
from quiesce_node.store import Store
from tests.robustness.chaos.backup_site import BackupSite, FailingBucket
from tests.robustness.chaos.fault_context import FaultContext
from tests.robustness.chaos.faults.schedule import BUCKET_FAULTS, STORE_FAULTS, steps
from tests.robustness.chaos.monitor import NodeMonitor
from tests.robustness.chaos.nemesis import Nemesis
from tests.robustness.chaos.nodes import NamespacedCluster, Nodes
from tests.robustness.chaos.recorder import Recorder
from tests.robustness.chaos.workloads.key_pool import DATABASE
from tests.support.e2e.second_site import compute_content_id

STANDBY_NODES = 3
_CAUGHT_UP_WITHIN_S = 300.0


class StandbySite:
    """The second site of a run. It takes the last free places of the primary's network, and has a log of its own."""

    def __init__(self, primary: NamespacedCluster, bucket: FailingBucket, recorder: Recorder, seed: int) -> None:
        self._primary = primary
        self._primary_recorder = recorder
        self._seed = seed
        places = [primary.free_places.pop() for _ in range(STANDBY_NODES + 1)]
        directory = primary.directory / "standby"
        options = {"repository": bucket.address}
        self._cluster = NamespacedCluster(directory, primary.network, STANDBY_NODES, options, places)
        # The sites have different log indexes, but a violation at either one ends the run.
        self.recorder = Recorder(directory / "chaos.log")
        self.recorder.violations = recorder.violations
        self.recorder.violated = recorder.violated
        self.nodes = Nodes(self._cluster)
        self._monitor = NodeMonitor(self.nodes, self.recorder, DATABASE)
        self._site = BackupSite(self._cluster, self.recorder, bucket)
        context = FaultContext(self.nodes, primary.network, self._monitor, self.recorder, self._site)
        self.nemesis = Nemesis(context, seed + 1)
        self._copies: list[Path] = []

    async def keep_running(self) -> None:
        """Run the coordinator and the monitor, until cancelled."""
        await asyncio.gather(self._site.keep_running(), self._monitor.run(), self._record_commits())

    async def _record_commits(self) -> None:
        """Tell the nemesis when the log grows, because no client writes here."""
        last_index = 0
        while True:
            await asyncio.sleep(0.2)
            if self.recorder.floor > last_index:
                last_index = self.recorder.floor
                self.recorder.count("commit", "ok", changed=True)

    async def seed(self) -> None:
        await self.nodes.start(self.nodes.ids)
        await asyncio.to_thread(seed_standby, self._cluster)

    async def disturb(self, names: list[str], primary_faults: asyncio.Task[None]) -> None:
        """Cause faults as long as the primary has some, and each one at least once."""
        # The stores are copied and checked between the steps, so they must be intact.
        names = [name for name in names if name not in BUCKET_FAULTS | STORE_FAULTS]
        rng = Random(f"{self._seed} standby")
        for step in steps(rng, names) if names else ():
            if self.recorder.violated.is_set() or (primary_faults.done() and step.number > len(names)):
                return
            await self.nemesis.run(iter([step]), math.inf, names)
            if step.patient:
                await self._copy_node(rng.choice(self.nodes.ids))

    async def _copy_node(self, node: int) -> None:
        await self.nodes.kill([node])
        self._copies.append(self._cluster.directory / f"copy-{len(self._copies)}")
        source = DataDirectory(self._cluster.data(node))
        target = DataDirectory(self._copies[-1])
        await asyncio.to_thread(shutil.copytree, source.store, target.store)
        await self.nodes.start([node])

    async def catch_up(self) -> None:
        """Wait until all nodes have the last change of the primary, and stop them."""
        try:
            await asyncio.to_thread(wait_for_standby, self._primary, self._cluster, _CAUGHT_UP_WITHIN_S)
            await asyncio.to_thread(wait_for_indexes, self._cluster)
        except TimeoutError as error:
            self.recorder.violate(str(error))
        # A node that answers a linearizable read has applied everything before it.
        since_s = self.recorder.seconds()
        await async_until(lambda: min(self._monitor.read_at.values()) > since_s, 60, "the standby's nodes answer")
        await self.nodes.end_all()

    def judge(self, primary_data: Path, repository: Repository) -> None:
        """Compare the stopped nodes with a stopped node of the primary, and the copies with restores."""
        for data in map(self._cluster.data, self.nodes.ids):
            self._compare(data, primary_data, "the end")
            if (answer := quiesce("nodes", "check", str(data), timeout_s=300)).code:
                self.recorder.violate(f"the check of {data} fails: {answer}")
        for copy in self._copies:
            with contextlib.closing(Store(DataDirectory(copy).store)) as store:
                state = store.state
            # A content id covers the finished indexes, and the standby finishes an index later than the primary.
            if state.list_index_builds():
                continue
            target = resolve_target(repository, RecoveryTarget(position=state.replication.cursor.position))
            position = ChangePosition.from_message(target.position)
            restored = copy.with_suffix(".restored")
            members = {1: "127.0.0.1:1"}
            restore_node(restored, repository, target.snapshot_id, 1, uuid.uuid4().hex, members, until=position)
            self._compare(copy, restored, f"position {position}")

    def _compare(self, data: Path, expected_data: Path, position: str) -> None:
        if compute_content_id(data) != compute_content_id(expected_data):
            self.recorder.violate(f"at {position}, the standby in {data} differs from {expected_data}")
        self._primary_recorder.count("standby compared", "ok")
