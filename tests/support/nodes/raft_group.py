"""A Raft group in one process: real logs and connections, but a dictionary as its state, and no service for clients."""

import asyncio
import json
import os
import socket
import threading
from collections.abc import Awaitable, Callable, Collection, Container, Sequence
from pathlib import Path

from dev.harness.waiting import async_until
from quiesce.addresses import to_internal_address
from quiesce.errors import MembershipChanging, NoLeader, NotLeader, QuiesceError
from quiesce.internal.v1.peer_pb2 import (
    Command,
    Failure,
    LogEntry,
    Membership,
    MembershipChange,
    Outcome,
    PeerHello,
    RaftBatch,
    TermHistory,
)
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER
from quiesce_node.raft import (
    CheckpointMetadata,
    CommittedEntry,
    Consensus,
    ConsensusOptions,
    StateTransferChecks,
    initialise_log,
)
from quiesce_node.raft.transport import PeerServer, open_peer_call
from quiesce_node.state.membership import adopt_initial_members, apply_change, change_addresses
from quiesce_node.store.verification import verify_store_file
from tests.support.nodes.unguarded import build_consensus_options

CLUSTER_ID = "c1"
# The state machines of these tests have neither rolling checksums nor ties, so only their files can be verified.
FILE_CHECKS = StateTransferChecks(
    trim_checkpoint=lambda _directory, _index: asyncio.sleep(0),
    verify_file=verify_store_file,
    verify_records=lambda _: asyncio.sleep(0),
    check_store_sender=lambda _: None,
    check_may_send_store=lambda: None,
    on_damage_found=lambda: None,
)


class DictStateMachine:
    """A state machine that writes all of itself to one file whenever it is asked to be durable."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self._lock = threading.Lock()
        self.values: dict[str, int] = {}
        self.position = (0, 0)
        self.membership: Membership | None = None
        self.gate: Callable[[], None] = lambda: None
        if (directory / "state.json").exists():
            self._load(directory / "state.json")

    @property
    def applied(self) -> tuple[int, int]:
        return self.position

    @property
    def term_history(self) -> TermHistory:
        return TermHistory()

    def apply(self, entries: Sequence[CommittedEntry], awaited_ids: Container[int] | None) -> list[tuple[int, Outcome]]:
        self.gate()
        outcomes = []
        with self._lock:
            for entry in entries:
                assert entry.index > self.position[0]
                assert len(entries) == 1 or not entry.changes_members
                commands = LogEntry.FromString(entry.data).commands
                outcomes += [(command.proposal_id, self._apply(command, entry.index)) for command in commands]
                self.position = (entry.index, entry.term)
        assert awaited_ids is not None
        return [(proposal_id, outcome) for proposal_id, outcome in outcomes if proposal_id in awaited_ids]

    def _apply(self, command: Command, index: int) -> Outcome:
        try:
            match command.WhichOneof("command"):
                case "change_membership":
                    self.membership = apply_change(self.membership, command.change_membership)
                    return Outcome(membership=self.membership)
                case "adopt_membership":
                    self.membership = adopt_initial_members(self.membership, command.adopt_membership)
                    return Outcome(membership=self.membership)
                case "change_addresses":
                    self.membership = change_addresses(self.membership, command.change_addresses)
                    return Outcome(membership=self.membership)
        except QuiesceError as error:
            return Outcome(failure=Failure(reason=error.reason, fields=error.fields))
        key = command.create_database.name
        self.values[key] = self.values.get(key, 0) + 1
        outcome = Outcome()
        outcome.log_position.index = index
        return outcome

    def create_checkpoint(self, directory: Path) -> CheckpointMetadata:
        directory.mkdir(parents=True)
        (directory / "deep").mkdir()
        (directory / "deep" / "empty").touch()
        with self._lock:
            self._dump(directory / "state.json")
            return CheckpointMetadata(*self.position, self.membership)

    def install_checkpoint(self, directory: Path) -> None:
        assert (directory / "deep" / "empty").exists()
        with self._lock:
            self._load(directory / "state.json")
            self._dump(self.directory / "state.json")

    def sync_applied_entries(self) -> int:
        with self._lock:
            self._dump(self.directory / "state.json")
            return self.position[0]

    def _dump(self, path: Path) -> None:
        part = path.with_suffix(".part")
        with part.open("w") as file:
            held = self.membership.SerializeToString().hex() if self.membership is not None else None
            json.dump({"position": self.position, "values": self.values, "membership": held}, file)
            file.flush()
            os.fsync(file.fileno())
        part.rename(path)

    def _load(self, path: Path) -> None:
        found = json.loads(path.read_text())
        self.position = tuple(found["position"])
        self.values = found["values"]
        held = found["membership"]
        self.membership = None if held is None else Membership.FromString(bytes.fromhex(held))


def command(key: str, padding: int = 0) -> Command:
    made = Command(time_ms=1)
    made.create_database.name = key
    if padding:
        # Unknown to the dictionary, but in the log.
        made.create_database.name = key + "x" * padding
    return made


def free_address(node_id: int) -> str:
    """Return an address with a free internal port. Nothing listens on the port for clients."""
    # On 127.0.0.1, another test or an outgoing connection could take the port while the node is stopped.
    host = f"127.{os.getpid() >> 8 & 255}.{os.getpid() & 255}.{node_id + 1}"
    with socket.socket() as probe:
        probe.bind((host, 0))
        return f"{host}:{node_id}@{probe.getsockname()[1]}"


class RaftMember:
    def __init__(
        self,
        node_id: int,
        members: dict[int, str],
        root: Path,
        options: ConsensusOptions,
        state: Callable[[Path], DictStateMachine] = DictStateMachine,
        checks: StateTransferChecks = FILE_CHECKS,
    ) -> None:
        self.id = node_id
        self.directory = root / str(node_id)
        self.state = state(self.directory / "store")
        self.gone = asyncio.Event()
        self.consensus = Consensus(
            node_id=node_id,
            cluster_id=CLUSTER_ID,
            members=members,
            directory=self.directory / "raft",
            state=self.state,
            on_removed=self.gone.set,
            transfer_checks=checks,
            options=options,
        )
        self.server = PeerServer(node_id, to_internal_address(members[node_id]))

    async def start(self) -> None:
        await self.consensus.start()
        await self.server.start()
        self.server.set_handlers(self.consensus.peer_handlers)

    async def stop(self) -> None:
        await self.server.stop()
        await self.consensus.stop()


async def send(
    node: RaftMember, sender: int, *messages: bytes, cluster_id: str = CLUSTER_ID, wait_s: float = 30
) -> None:
    """Send messages as a peer does, and raise the refusal if one arrives within `wait_s`."""
    caller = PeerHello(cluster_id=cluster_id, from_node_id=sender)
    async with open_peer_call(node.id, node.server.address, PeerHello.METHOD_SEND_MESSAGES, caller) as call:
        await call.send(RaftBatch(messages=messages), timeout_s=10)
        await asyncio.wait([call.ended], timeout=wait_s)
        if call.ended.done():
            await call.receive_response(RaftBatch, timeout_s=10)


class RaftGroup:
    def __init__(
        self,
        root: Path,
        size: int = 3,
        state: Callable[[Path], DictStateMachine] = DictStateMachine,
        late: Collection[int] = (),
        checks: StateTransferChecks = FILE_CHECKS,
        **options: object,
    ) -> None:
        self.root = root
        self.state = state
        self.checks = checks
        # Members that are not started with the others.
        self.late = late
        self.failures: list[BaseException] = []
        # One slow fsync must not cost the leader its quorum. A single node has none to lose.
        quick = {
            "tick_ms": 10,
            "heartbeat_ticks": 2,
            "election_ticks": 20 if size == 1 else 80,
            "on_fatal": self.failures.append,
        }
        self.options = build_consensus_options(**{**quick, **options})
        self.members = {node: free_address(node) for node in range(1, size + 1)}
        self.nodes: dict[int, RaftMember] = {}

    async def __aenter__(self) -> RaftGroup:
        for node in self.members:
            initialise_log(self.root / str(node) / "raft", voters=list(self.members))
        for node in self.members:
            if node not in self.late:
                await self.start(node)
        await self.leader()
        return self

    async def adopt(self) -> None:
        """Have the state say who the members are."""
        initial_members = [Membership.Node(node_id=node, address=address) for node, address in self.members.items()]
        await self.propose(Command(time_ms=1, adopt_membership=Membership(nodes=initial_members)))

    async def join(self, node_id: int) -> RaftMember:
        """Start a node that knows nothing."""
        self.members[node_id] = free_address(node_id)
        initialise_log(self.root / str(node_id) / "raft", index=0, term=0, voters=[])
        return await self.start(node_id, {node_id: self.members[node_id]})

    async def add(self, node_id: int) -> RaftMember:
        """Start a node, and have it added."""
        node = await self.join(node_id)
        await self.change(add=Membership.Node(node_id=node_id, address=self.members[node_id]))
        return node

    async def change(self, **change: object) -> Outcome:
        """Have the membership changed; errors that say that nothing has happened are retried."""
        made = MembershipChange(**change)
        return await self._retry(lambda leader: leader.propose(Command(change_membership=made), timeout_s=10))

    async def __aexit__(self, *_: object) -> None:
        for node in list(self.nodes):
            await self.stop(node)
        assert self.failures == []

    async def start(self, node_id: int, members: dict[int, str] | None = None) -> RaftMember:
        node = RaftMember(node_id, members or self.members, self.root, self.options, self.state, self.checks)
        await node.start()
        self.nodes[node_id] = node
        return node

    async def stop(self, node_id: int) -> None:
        await self.nodes.pop(node_id).stop()

    async def leader(self) -> RaftMember:
        """Return the leader once all running nodes that it knows follow it."""
        return await async_until(self._find_leader, description="a leader is elected")

    def _find_leader(self) -> RaftMember | None:
        statuses = {node.id: node.consensus.get_status() for node in self.nodes.values()}
        leaders = [node for node, status in statuses.items() if status.role == NODE_ROLE_LEADER]
        if len(leaders) == 1:
            known = {*statuses[leaders[0]].voters, *statuses[leaders[0]].learners} & statuses.keys()
            if leaders[0] in known and all(statuses[node].leader_id == leaders[0] for node in known):
                return self.nodes[leaders[0]]
        return None

    async def write(self, key: str, padding: int = 0) -> Outcome:
        """Propose until a leader takes it; only errors that say that nothing has happened are retried."""
        return await self.propose(command(key, padding))

    async def propose(self, proposed_command: Command) -> Outcome:
        return await self._retry(lambda leader: leader.propose(proposed_command, timeout_s=10))

    async def _retry(self, ask: Callable[[Consensus], Awaitable[Outcome]]) -> Outcome:
        async def ask_leader() -> Outcome | None:
            try:
                return await ask((await self.leader()).consensus)
            except QuiesceError as error:
                if not isinstance(error, NotLeader | NoLeader | MembershipChanging):
                    raise
                return None

        return await async_until(ask_leader, description="a leader accepts the proposal")

    async def wait_until_settled(self) -> None:
        """Wait until all running nodes have applied the same entries."""

        def is_settled() -> bool:
            positions = {node.state.applied for node in self.nodes.values()}
            commits = {node.consensus.get_status().commit_index for node in self.nodes.values()}
            return len(positions) == 1 and commits == {index for index, _ in positions}

        await async_until(is_settled, description="all nodes have applied the same entries")
