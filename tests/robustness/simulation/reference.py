"""The reference state: a replica without faults that applies each entry when the first node applies it.

Its caches are always warm, and those of a node are cold after each start. Their outcomes must be the same.
"""

import random
from pathlib import Path

from quiesce.internal.v1.peer_pb2 import LogEntry, Membership, Outcome
from quiesce.records.changes import ChangePosition
from quiesce.v1.records_pb2 import WriteRequest
from quiesce_node.raft.applier import CommittedEntry
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState
from quiesce_node.state.membership import list_voter_ids
from quiesce_node.store.engine import PAGES, RECORDS
from quiesce_node.store.keys import PAGE_SHIFT, RECORD, STAMP
from tests.robustness.simulation.content import check_content
from tests.robustness.simulation.disk import SimulatedDisk
from tests.robustness.simulation.engine import StoreImage, Tables, applied_of, is_between_entries
from tests.robustness.simulation.files import SimulatedFileSystem
from tests.robustness.simulation.history import RecordModel, Rid
from tests.robustness.simulation.violation import require
from tests.support.nodes.changes import ChangeReplay, read_changes

# Failures that a command can return in a correct run.
_EXPECTED_FAILURES = frozenset((
    "STALE_VERSION", "DUPLICATE_KEY", "UNKNOWN_RECORD", "SESSION_EXPIRED", "OUTCOME_FORGOTTEN", "DATABASE_EXISTS",
    "INVALID_SCHEMA_CHANGE", "LEASE_IN_USE", "LEASE_LOST", "UNKNOWN_DATABASE", "NODE_ID_TAKEN", "UNKNOWN_NODE",
    "MEMBERSHIP_CHANGE_REFUSED", "BATCH_TOO_LARGE", "USER_THROTTLED",
))  # fmt: skip
_NO_OUTCOME = frozenset(("SESSION_EXPIRED", "OUTCOME_FORGOTTEN", "USER_THROTTLED"))
# The whole content is checked after this many entries.
_FULL_CHECK = 25


class ReferenceState:
    """The state that every replica must have after each entry."""

    def __init__(self) -> None:
        root = Path("/reference")
        disk = SimulatedDisk(root, random.Random(0))
        self._state = ReplicatedState(root, 0, SimulatedFileSystem(disk), hooks=OFFLINE_HOOKS)
        image = disk.names[self._state.store.engine.directory]
        assert isinstance(image, StoreImage)
        self._image = image
        self._entries: dict[int, tuple[int, bytes]] = {}
        self._outcomes: dict[int, bytes] = {}
        self._refused: set[int] = set()
        self._digests: dict[int, int] = {}
        # The outcome of each write, by session and sequence.
        self._writes: dict[tuple[int, int], bytes] = {}
        self._deleted: dict[Rid, int] = {}
        self._made: dict[tuple[int, int, int], int] = {}
        self.truth = RecordModel()
        # The index of the last change of the membership, and the voters before it.
        self.changed_at = 0
        self.voters_before: list[int] = []
        # Number of writes that were proposed again and returned their first outcome.
        self.second_tries = 0
        self._replay = ChangeReplay()

    @property
    def index(self) -> int:
        """The greatest index that any node has applied."""
        return self._state.applied[0]

    @property
    def membership(self) -> Membership | None:
        """The membership at the greatest index that any node has applied."""
        return self._state.membership

    def entry(self, node: int, entry: CommittedEntry) -> None:
        """Record an entry that a node is about to apply. All nodes must apply the same entry at an index."""
        known = self._entries.get(entry.index)
        if known is None:
            self._entries[entry.index] = (entry.term, entry.data)
            self._first(entry)
            return
        require(known == (entry.term, entry.data), f"node {node} applies another entry {entry.index} than others did")

    def outcome(self, node: int, proposal_id: int, outcome: Outcome) -> None:
        """Check that the outcome of a command on a node is the outcome on the reference."""
        text = outcome.SerializeToString(deterministic=True)
        require(self._outcomes.get(proposal_id) == text, f"node {node} comes to another outcome: {outcome}")

    def refuse(self, proposal_ids: list[int]) -> None:
        """Record that the proposers were told that their proposals will never be applied."""
        self._refused.update(proposal_ids)
        done = [one for one in proposal_ids if one in self._outcomes]
        require(not done, f"proposals {done} were refused, and have taken effect")

    def state(self, node: int, tables: Tables) -> None:
        """Compare the whole state of a node with the reference. A state in the middle of an entry is skipped."""
        index = applied_of(tables)[0]
        if index and is_between_entries(tables):
            require(
                _digest(tables) == self._digests.get(index), f"the state of node {node} at {index} is not as it must be"
            )

    def check(self) -> None:
        """Check that the content of the reference state is consistent."""
        check_content(self._state, self._image.newest, self._made, self._deleted)

    def _first(self, entry: CommittedEntry) -> None:
        commands = LogEntry.FromString(entry.data).commands
        before = self._state.membership
        outcomes = self._state.apply([entry])
        for command, (proposal_id, outcome) in zip(commands, outcomes, strict=True):
            require(proposal_id not in self._outcomes, f"a proposal takes effect twice: {command}")
            require(proposal_id not in self._refused, f"a proposal takes effect that was refused: {command}")
            self._outcomes[proposal_id] = outcome.SerializeToString(deterministic=True)
            if outcome.HasField("failure"):
                reason = outcome.failure.reason
                require(reason in _EXPECTED_FAILURES, f"a command ended with {reason}: {command}")
            if command.HasField("write"):
                self._check_write(command.write, outcome, entry.index)
        if before is not None and self._state.membership != before:
            self.changed_at, self.voters_before = entry.index, list_voter_ids(before)
        draining = [lease for lease in self._state.store.state.leases if lease and not lease.keep_serving]
        require(len(draining) <= 1, f"two leases drain a node: {draining}")
        self._check_change_log(entry.index)
        self._image.sync()
        self._digests[entry.index] = _digest(self._image.newest)
        if entry.index % _FULL_CHECK == 0:
            self.check()

    def _check_change_log(self, index: int) -> None:
        """Check that the store is the replay of the changes. Each replica has the changes of the reference."""
        change_log = self._state.store.state.change_log
        records = self._image.newest[RECORDS].rows
        if change_log is None or change_log.enabled_at.log_index == index:
            self._replay = ChangeReplay(records)
            return
        if change_log.last.log_index == index:
            self._replay.apply(read_changes(self._state.store, ChangePosition(index - 1)))
        require(self._replay.records == records, f"the changes up to {index} do not give the records of the store")

    def _check_write(self, write: WriteRequest, outcome: Outcome, index: int) -> None:
        session = write.session_id
        sequence = write.sequence
        failed = outcome.HasField("failure")
        again = (session, sequence) in self._writes
        if session and not (failed and outcome.failure.reason in _NO_OUTCOME):
            text = outcome.SerializeToString(deterministic=True)
            known = self._writes.setdefault((session, sequence), text)
            require(known == text, f"sequence {sequence} of session {session} came to two outcomes: {outcome}")
        if failed:
            return
        if again:
            self.second_tries += 1
            return
        require(outcome.write.index == index, f"a write at {index} is said to have been made at {outcome.write.index}")
        (database,) = [one.id for one in self._state.store.state.databases.values() if one.name == write.database]
        for operation, written in zip(write.operations, outcome.write.written, strict=True):
            rid = written.cluster, written.position
            if operation.HasField("delete"):
                self._deleted[rid] = index
                self.truth.change(rid, index, None)
            else:
                made = *rid, written.version
                require(made not in self._made, f"version {written.version} of {rid} was made before")
                self._made[made] = index
                text = operation.update.body or operation.create.body
                self.truth.change(rid, index, (written.version, text))
            page = RECORD.pack(database, written.cluster, written.position >> PAGE_SHIFT)
            stamp = STAMP.unpack(self._image.newest[PAGES].rows.get(page, bytes(8)))[0]
            require(stamp == index, f"the page of {rid} has stamp {stamp}, and was touched at {index}")


def _digest(tables: Tables) -> int:
    digest = 0
    for family, table in tables.items():
        digest ^= hash((family, table.digest))
    return digest
