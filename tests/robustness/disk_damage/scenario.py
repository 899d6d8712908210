"""Runs cases one after the other on one cluster, and then checks its archive.

All cases damage the same node, the victim. Each case ends with a new store, or with a restart and a scrub pass without
findings, so that no hidden damage to the store is left for the next case. Damage to applied entries of the log can
remain, because a node reads those only for a follower, or in the log's own scrub every ten minutes.
"""

import asyncio
import contextlib
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from random import Random

from dev.harness import archiving
from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster, set_variables
from dev.harness.daemon import Daemon
from dev.harness.waiting import PATIENCE, async_until, until
from quiesce import AsyncClient
from quiesce.client.connections import ConnectionPool
from quiesce.errors import AwaitingReplacement, DamagedLog, LogRolledBack, NodesDiverged, QuiesceError
from quiesce.records.changes import ChangePosition
from quiesce.rpc import methods_pb2 as rpc
from quiesce.text import clock_ms
from quiesce.v1.node_pb2 import SERVING_STATE_SERVING, GetStatusRequest, NodeStatus, ServingState
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_core.repository import RecoveryPoint, open_repository
from quiesce_core.repository.snapshots.targets import resolve_target
from tests.robustness.disk_damage.application import (
    DATABASE,
    Application,
    Item,
    assert_equal,
    decode_records,
    is_refusal,
)
from tests.robustness.disk_damage.cases import Case, NodeState, SecondEvent, Sequel
from tests.robustness.disk_damage.files import (
    Damage,
    NothingToDamage,
    Target,
    damage_files,
    find_irreplaceable_extents,
    forget_repairs,
    list_paths,
)
from tests.support.e2e.replicas import read_restored_records

STEPS_FILE = "steps.txt"
_SHORT_SCRUB_PERIOD = "2s"
_LONG_SCRUB_PERIOD = "7d"
_TIMEOUT_S = 15
_ABSENCE_TIMEOUT_S = 60
_POLL_S = 0.1
_DAMAGE_ATTEMPTS = 10
_LOST_LOG_ERRORS = (DamagedLog, LogRolledBack)


class Outcome(StrEnum):
    SERVED = "served with its own store"
    REPAIRED = "repaired its store"
    REFUSED = "refused, because it had lost its term, its vote or unapplied entries"
    FAILED = "failed the test"


class _NotYet(Exception):
    """The state that a step waits for has not been reached."""


class _LogLost(Exception):
    """The victim refuses to work, because its Raft log is damaged or was rolled back."""


@contextlib.asynccontextmanager
async def start_scenario(directory: Path, seed: int) -> AsyncIterator[Scenario]:
    """Run three nodes with continuous backup during the block."""
    # A segment has a sixteenth of this size. With the longer log, an older store can often catch up from its own log.
    log_retention = Random(seed).choice(["1MiB", "2MiB"])
    cluster = Cluster(directory, node_options={"log-retention": log_retention}, stable_leader=False)
    async with contextlib.AsyncExitStack() as resources:
        resources.callback(cluster.kill)
        await asyncio.to_thread(cluster.start)
        client = AsyncClient(cluster.addresses, timeout=PATIENCE * _TIMEOUT_S, **cluster.credentials)
        await resources.enter_async_context(client)
        connections = ConnectionPool(cluster.credentials)
        resources.push_async_callback(connections.close)
        scenario = Scenario(cluster, client, connections, seed)
        await scenario.prepare()
        yield scenario


class Scenario:
    def __init__(self, cluster: Cluster, client: AsyncClient, connections: ConnectionPool, seed: int) -> None:
        self._cluster = cluster
        self._client = client
        self._connections = connections
        self._application = Application(client, connections, seed)
        self._random = Random(seed)
        self._victim = self._random.choice(list(cluster.members))
        self._address = cluster.members[self._victim]
        self._older_data = cluster.directory / "older-data"
        # Whether the current case has hit the term, the vote or an unapplied entry.
        self._may_refuse = False
        self._case_began_ms = 0
        self._scrub_period = _LONG_SCRUB_PERIOD
        # For each case, a log index after its damage.
        self._recovery_indexes: list[int] = []

    @property
    def _daemon(self) -> Daemon:
        return self._cluster.nodes[self._victim]

    @property
    def _data(self) -> Path:
        return self._cluster.data(self._victim)

    @property
    def _other_nodes(self) -> list[int]:
        return [node for node in self._cluster.members if node != self._victim]

    async def prepare(self) -> None:
        await self._application.create_database()
        await asyncio.to_thread(archiving.turn_on, self._cluster)
        await self._restart_and_scrub()

    async def run_case(self, case: Case) -> Outcome:
        """Run a case under load. After an exception, the cluster is of no use for other cases."""
        self._log(f"Seed {case.seed}: {case}")
        self._random = Random(case.seed)
        self._may_refuse = False
        self._case_began_ms = clock_ms()
        async with self._application.keep_working(self._address):
            await self._cause_damage(case)
            first_write = len(self._application.log_indexes) - 1
            try:
                outcome = await self._check_return(case)
            except _LogLost as error:
                if not self._may_refuse:
                    raise AssertionError(f"the node refuses, although its Raft state is intact: {error}") from None
                await self._replace_victim()
                outcome = Outcome.REFUSED
            await self._check_node(self._random.choice(self._other_nodes))
        self._recovery_indexes.append(self._random.choice(self._application.log_indexes[first_write:]))
        forget_repairs(self._data)
        return outcome

    # --- the damage

    async def _cause_damage(self, case: Case) -> None:
        if case.state is NodeState.RUNNING and self._scrub_period != _SHORT_SCRUB_PERIOD:
            await self._restart_and_scrub()
        if case.damage is Damage.OLDER:
            await self._copy_data(case)
        # A flush or a compaction can remove the last file of a kind at any time.
        for _ in range(_DAMAGE_ATTEMPTS):
            await self._assign_role(is_leader=case.is_leader)
            await self._fill_files(self._victim)
            applied_index = (await self._wait_until_serving(self._victim)).applied_index
            await self._end_victim(case.state)
            with _suspend(self._daemon), contextlib.suppress(NothingToDamage):
                extents = find_irreplaceable_extents(self._data, applied_index)
                self._log(damage_files(self._data, case.target, case.damage, self._random, self._older_data))
                self._may_refuse = not all(extent.is_intact() for extent in extents)
                return
            if case.state is not NodeState.RUNNING:
                await self._start_victim(scrub_period=_SHORT_SCRUB_PERIOD)
        raise NothingToDamage(str(case))

    async def _copy_data(self, case: Case) -> None:
        await self._fill_files(self._victim)
        shutil.rmtree(self._older_data, ignore_errors=True)
        with _suspend(self._daemon):
            # The scrub worker still runs, and changes the files of its step.
            shutil.copytree(self._data, self._older_data, ignore=shutil.ignore_patterns("step"))
        # Some files change only at a start or in a scrub.
        if case.target in (Target.CURRENT, Target.OTHER_FILE) or self._random.random() < 0.2:
            await self._restart_and_scrub()

    async def _fill_files(self, node: int) -> None:
        """Write until the node has several segments, and two WALs because only some column families were flushed."""

        async def write_and_look() -> bool:
            await self._application.write(self._random.randint(5, 20))
            return all(list_paths(self._cluster.data(node), kind) for kind in (Target.OLD_WAL, Target.OLD_SEGMENT))

        for _ in range(self._random.randrange(3)):
            await write_and_look()
        await async_until(write_and_look, _TIMEOUT_S, "the node has two WALs and two segments")

    # --- after the damage

    async def _check_return(self, case: Case) -> Outcome:
        if case.sequel is Sequel.SECOND_LOG:
            await self._damage_second_log(case)
        elif case.state is not NodeState.RUNNING:
            # A quick scrub would hide that the node serves from a store which it should have refused at the start.
            await self._start_victim(scrub_period=_LONG_SCRUB_PERIOD)
        # While the victim may still lose its vote, the quorum needs both other nodes, so the second event must wait.
        if not self._may_refuse:
            await self._cause_second_event(case)
        await self._check_node(self._victim)
        if case.state is NodeState.RUNNING and case.sequel is not Sequel.SECOND_LOG:
            await self._wait_for_scrub(clock_ms())
            await self._check_node(self._victim)
        if case.sequel is Sequel.BACKUP:
            await asyncio.to_thread(self._run_command, "backup", "--coordinator", self._cluster.coordinator_address)
        elif case.sequel is Sequel.ROLLING_RESTART:
            await self._restart_other_nodes()
        await self._assign_role(is_leader=True)
        await self._application.check_constraints()
        await self._application.write(5)
        # A new store has no hidden damage, so most of these cases save the restart.
        if not await self._has_new_store() or self._random.random() < 0.2:
            await self._restart_and_scrub(NodeState.KILLED if self._random.random() < 0.2 else NodeState.STOPPED)
        await self._check_node(self._victim)
        if self._may_refuse:
            self._may_refuse = False
            await self._cause_second_event(case)
        return Outcome.REPAIRED if await self._has_new_store() else Outcome.SERVED

    async def _cause_second_event(self, case: Case) -> None:
        if case.second_event is SecondEvent.NOTHING:
            return
        # A node under repair cannot lead. After this write, a node that can has every entry of the victim's log.
        await self._application.write(1)
        if case.is_leader:
            # The victim will then send its store, unless it has found the damage first and has been repaired.
            await self._assign_role(is_leader=True)
        self._log(f"second event: {case.second_event}")
        node = self._random.choice(self._other_nodes)
        match case.second_event:
            case SecondEvent.REPLACEMENT:
                await asyncio.to_thread(self._cluster.nodes[node].stop)
                node = await self._replace_node(node)
            case SecondEvent.ELECTION:
                await self._cause_election()
            case _:
                await self._keep_node_away(node, exceeds_log=case.second_event is SecondEvent.LONG_ABSENCE)
        await self._check_node(node)

    async def _cause_election(self) -> None:
        """Crash the leader. A victim that leads transfers its leadership instead, because it has its own fault."""
        leader_id = (await self._wait_until_serving(self._other_nodes[0])).leader_id
        if leader_id == self._victim:
            await self._assign_role(is_leader=False)
        else:
            self._cluster.nodes[leader_id].kill()
            self._cluster.nodes[leader_id].start()

    async def _keep_node_away(self, node: int, *, exceeds_log: bool) -> None:
        """Stop a node during some writes. With `exceeds_log`, it needs a state transfer when it returns."""
        [third_node] = set(self._other_nodes) - {node}
        # `_check_alive` must not see the stopped daemon.
        daemon = self._cluster.nodes.pop(node)
        try:
            await asyncio.to_thread(daemon.stop)
            await self._application.write(20)
            missed_index = self._application.log_indexes[-1]

            async def write_and_look() -> bool:
                await self._application.write(20)
                return (await self._wait_until_serving(third_node)).first_log_index > missed_index

            if exceeds_log:
                await async_until(write_and_look, _ABSENCE_TIMEOUT_S, "the log is compacted past the absent node")
        finally:
            self._cluster.nodes[node] = daemon
        daemon.start()

    async def _has_new_store(self) -> bool:
        status = await self._wait_until_serving(self._victim)
        return status.repair.store_replaced_ms >= self._case_began_ms

    async def _damage_second_log(self, case: Case) -> None:
        """Damage applied entries of another node, too, and restart both nodes together."""
        node = self._random.choice(self._other_nodes)
        daemon = self._cluster.nodes[node]
        await self._fill_files(node)
        await self._check_node(node)
        with _suspend(daemon):
            self._log(f"node {node}, {damage_files(self._cluster.data(node), case.target, case.damage, self._random)}")
        await self._end_victim(NodeState.STOPPED)
        await asyncio.to_thread(daemon.stop)
        daemon.start()
        await self._start_victim(scrub_period=_LONG_SCRUB_PERIOD)
        await self._check_node(node)

    async def _restart_other_nodes(self) -> None:
        for node in self._other_nodes:
            await asyncio.to_thread(self._cluster.nodes[node].stop)
            self._cluster.nodes[node].start()
            await self._wait_until_serving(node)

    async def _replace_victim(self) -> None:
        """Do the work of the operator, so that the next case has three nodes."""
        self._log("the node refuses, and is replaced")
        self._may_refuse = False
        await self._replace_node(self._victim)
        await self._check_node(self._victim)

    async def _replace_node(self, old_node: int) -> int:
        """Replace a node with an empty one at the same address. Return the new node's id."""
        cluster = self._cluster
        new_node = max(cluster.members) + 1
        cluster.nodes.pop(old_node).kill()
        address = cluster.members.pop(old_node)
        daemon = cluster.joiner(new_node, address=address, join=cluster.addresses)
        if old_node == self._victim:
            self._victim = new_node
        admin = self._client.admin
        await self._retry("the node is removed", lambda: admin.remove_node(old_node, force=True))
        await self._retry("a new node is added", lambda: admin.add_node(new_node, address))
        if new_node == self._victim:
            await self._start_victim(scrub_period=_SHORT_SCRUB_PERIOD)
        else:
            daemon.start()
        await self._retry("the new node is promoted", lambda: admin.promote_node(new_node))
        return new_node

    # --- the archive

    async def check_archive(self) -> None:
        """Compare one recovery point of each case, and a restore of the end of the archive, with the model."""
        self._log("Checking the archive")
        await asyncio.to_thread(archiving.wait_until_restorable, self._cluster)
        database = await self._client.raw.get_definition(DATABASE)
        self._cluster.kill()
        repository = open_repository(self._cluster.repository)
        for log_index in self._recovery_indexes:
            position = ChangePosition(log_index)
            resolved = resolve_target(repository, RecoveryTarget(position=position.to_message()))
            point = RecoveryPoint(repository, repository.read_manifest(resolved.snapshot_id), until=position)
            [reader] = point.open_databases([DATABASE])
            archived = decode_records(record for page in reader.read_pages(reader.list_pages()) for record in page)
            assert_equal(archived, self._application.get_contents(log_index), f"the archive at log index {log_index}")
        directory = self._cluster.directory / "restored"
        options = ("--repository", str(self._cluster.repository), "--data", str(directory), "--nodes", "1")
        self._run_command("restore", "--at", "end", *options)
        restored = {rid: Item.decode(*record) for rid, record in read_restored_records(directory, database.id).items()}
        assert_equal(restored, self._application.get_contents(self._application.log_indexes[-1]), "the restore")

    # --- the nodes

    async def _end_victim(self, state: NodeState) -> None:
        self._check_alive()
        self._log(f"node {self._victim} is {state}")
        if state is NodeState.KILLED:
            self._daemon.kill()
        elif state is NodeState.STOPPED and await asyncio.to_thread(self._daemon.stop) != 0:
            self._check_alive()

    async def _start_victim(self, *, scrub_period: str) -> None:
        if self._may_refuse:
            # No protocol survives the loss of an entry that only one other node has. This write needs both other
            # nodes, so they have every acknowledged write before the victim returns with a shorter log.
            await self._application.write(1)
        self._log(f"node {self._victim} starts")
        self._scrub_period = scrub_period
        with set_variables(QUIESCE_NODE_SCRUB_PERIOD=scrub_period, QUIESCE_NODE_BACKUP_PRIORITY="1"):
            self._daemon.start()

    async def _restart_and_scrub(self, state: NodeState = NodeState.STOPPED) -> None:
        await self._end_victim(state)
        started_ms = clock_ms()
        await self._start_victim(scrub_period=_SHORT_SCRUB_PERIOD)
        await self._wait_for_scrub(started_ms)

    async def _wait_for_scrub(self, after_ms: int) -> None:
        async def check_scrub() -> None:
            scrub = (await self._fetch_serving_status(self._victim)).scrub
            pass_began_ms = scrub.deadline_ms - scrub.period_ms
            if scrub.damage or not after_ms <= pass_began_ms <= scrub.completed_ms:
                raise _NotYet(scrub)

        await self._retry("a new scrub pass finds no damage", check_scrub)

    async def _assign_role(self, *, is_leader: bool) -> None:
        async def transfer_leadership() -> None:
            status = await self._fetch_serving_status(self._victim)
            if (status.leader_id == self._victim) != is_leader:
                await self._client.admin.transfer_leadership(self._victim if is_leader else self._other_nodes[0])
                raise _NotYet(f"node {status.leader_id} leads")

        await self._retry(f"node {self._victim} {'leads' if is_leader else 'follows'}", transfer_leadership)

    async def _check_node(self, node: int) -> None:
        async def read_all_records() -> None:
            try:
                await self._application.check_node(self._cluster.members[node])
            except QuiesceError as error:
                if not is_refusal(error):
                    raise AssertionError(f"node {node} gave a wrong answer: {error.message()}") from None
                raise

        await self._retry(f"node {node} has the right records", read_all_records)

    async def _wait_until_serving(self, node: int) -> NodeStatus:
        return await self._retry(f"node {node} serves", lambda: self._fetch_serving_status(node))

    async def _fetch_serving_status(self, node: int) -> NodeStatus:
        call = rpc.Node.GetStatus.with_request(GetStatusRequest())
        status = await self._connections.call(self._cluster.members[node], call, _TIMEOUT_S)
        if status.serving != SERVING_STATE_SERVING or not status.leader_id:
            raise _NotYet(f"the node is in {ServingState.Name(status.serving)}, with leader {status.leader_id}")
        return status

    async def _retry[Result](self, goal: str, attempt: Callable[[], Awaitable[Result]]) -> Result:
        """Repeat `attempt` until it succeeds. Raises _LogLost if the victim gives up meanwhile."""
        deadline_s = time.monotonic() + PATIENCE * _TIMEOUT_S
        while True:
            try:
                result = await attempt()
            except (QuiesceError, _NotYet) as error:
                if isinstance(error, QuiesceError) and _reports_lost_log(error):
                    raise _LogLost(error) from None
                obstacle = str(error)
            else:
                self._log(goal)
                return result
            self._check_alive()
            assert time.monotonic() < deadline_s, f"timeout while waiting until {goal}: {obstacle}"
            await asyncio.sleep(_POLL_S)

    def _check_alive(self) -> None:
        for daemon in [*self._cluster.nodes.values(), self._cluster.coordinator]:
            if daemon.exit_code is None:
                continue
            if daemon is self._daemon and daemon.failure in _LOST_LOG_ERRORS:
                raise _LogLost(daemon.tail(1))
            raise AssertionError(f"{daemon.log.stem} has exited with code {daemon.exit_code}:\n{daemon.tail(5)}")

    def _run_command(self, *arguments: str) -> None:
        answer = quiesce(*arguments)
        # A backup that meets the damaged node publishes its snapshot, and then names the node.
        assert answer.code == 0 or answer.failure is NodesDiverged, answer.error
        self._log(f"quiesce {arguments[0]} has succeeded")

    def _log(self, text: str) -> None:
        with (self._cluster.directory / STEPS_FILE).open("a") as steps:
            print(f"{datetime.now(UTC):%H:%M:%S.%f} {text}", file=steps)


def _reports_lost_log(error: QuiesceError) -> bool:
    """Return whether the error comes from a node that waits for its replacement because of its Raft log."""
    causes = [kind.name for kind in _LOST_LOG_ERRORS]
    return type(error) is AwaitingReplacement and error.fields["cause"] in causes


@contextlib.contextmanager
def _suspend(daemon: Daemon) -> Iterator[None]:
    """Keep a daemon, if it runs, from changing its files during the block."""
    if not daemon.running:
        yield
        return
    daemon.pause()
    try:
        until(lambda: daemon.is_paused, description="all threads have stopped", every_s=0.002)
        yield
    finally:
        daemon.resume()
