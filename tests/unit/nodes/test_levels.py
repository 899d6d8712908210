"""The level of the cluster: when it rises, what it allows, and which nodes it refuses."""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from google.protobuf.descriptor import Descriptor
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool

from dev.harness.paths import ROOT
from quiesce.errors import LevelTooLow, NodeBelowLevel, NotLeader, UpgradeRequired
from quiesce.internal.v1.peer_pb2 import AdvanceClock, Command, Outcome
from quiesce.v1.node_pb2 import ClusterLevel, HoldLevelRequest, ReleaseLeaseRequest
from quiesce_node import levels
from quiesce_node.levels import compute_next_level
from quiesce_node.store import keys
from quiesce_node.store.engine import META
from tests.support.nodes.entries import Replica, command, tick
from tests.support.nodes.unguarded import build_proposer

# The commands of the first level. Never add one: newer commands need a level in nodes/quiesce_node/levels.py.
FIRST_COMMANDS = {
    "open_session", "write", "create_database", "drop_database", "alter_schema", "publish_database", "acquire_lease",
    "renew_lease", "release_lease", "checkpoint", "advance_clock",
    "acquire_backup_lease", "renew_backup_lease", "release_backup_lease",
    "compare_replicas", "change_membership", "adopt_membership",
    "change_addresses", "build_index", "change_account", "hold_level", "append_audit_entries", "record_verification",
    "set_key_owners", "publish_recovered", "set_change_log", "record_archived", "trim_changes",
    "apply_changes", "change_role",
}  # fmt: skip
# New fields that cannot enter the log too early: the state machine only creates the first three at their level, and the
# others exist only between a client and a node.
FIELDS_WITHOUT_LEVEL = {
    "Database.former_ids", "Database.copy_of", "User.grants",
    "Database.closed_clusters", "WriteRequest.value_rules_digest",
}  # fmt: skip


@pytest.mark.parametrize(
    ("present", "supported", "expected"),
    [
        (1, {1: 2, 2: 2, 3: 2}, 2),
        # One member has the previous version.
        (1, {1: 2, 2: 2, 3: 1}, None),
        # A member that is down may come back with the previous version.
        (1, {1: 2, 2: 2}, None),
        # A version may be skipped.
        (1, {1: 4, 2: 3, 3: 4}, 3),
        # The level never falls.
        (3, {1: 2, 2: 2, 3: 2}, None),
        # A node that is not a member does not count.
        (1, {1: 2, 2: 2, 3: 2, 4: 1}, 2),
    ],
)
def test_the_level_rises_to_what_all_members_support(
    present: int, supported: dict[int, int], expected: int | None
) -> None:
    assert compute_next_level(ClusterLevel(level=present), [1, 2, 3], supported) == expected
    assert compute_next_level(ClusterLevel(level=present, held=True), [1, 2, 3], supported) is None


def raise_to(level: int) -> Command:
    """Return the command without its own level, so that this version applies every one."""
    return Command(raise_level=ClusterLevel(level=level, version=f"0.{level}.0"))


def test_held_level_does_not_rise_in_either_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(levels, "LEVEL", 6)
    replica = Replica(tmp_path)
    assert replica.state.level == ClusterLevel(level=4)
    replica.apply_ok(raise_to(5))
    replica.apply_ok(command(hold_level=HoldLevelRequest(held=True)), raise_to(6))
    replica.reopen()
    assert replica.state.level == ClusterLevel(level=5, version="0.5.0", held=True)
    replica.apply_ok(command(hold_level=HoldLevelRequest(held=False)), raise_to(4))
    assert replica.state.level == ClusterLevel(level=5, version="0.5.0")


def test_a_node_below_the_level_does_not_start_and_installs_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    newer = Replica(tmp_path / "newer", 1)
    older = Replica(tmp_path / "older", 2)
    older.apply_ok(tick(1))
    newer.apply_ok(raise_to(5))
    # An older version need not know the format of a newer store.
    engine = newer.state.store.engine
    engine.add_changes(batch := engine.create_batch(), {META: {keys.FORMAT: b"next"}})
    engine.write(batch)
    newer.state.create_checkpoint(tmp_path / "copy")
    newer.state.close()
    monkeypatch.setattr(levels, "LEVEL", 4)
    with pytest.raises(NodeBelowLevel, match=r"is 5, but .* up to 4\..*Install version 0\.5\.0"):
        Replica(newer.directory, 1)
    with pytest.raises(NodeBelowLevel):
        older.state.install_checkpoint(tmp_path / "copy")
    assert older.state.applied == (1, 1)
    # The entry that raises the level stops an older node, too.
    monkeypatch.setattr(levels, "LEVEL", 4)
    late = Replica(tmp_path / "late", 3)
    with pytest.raises(UpgradeRequired):
        late(Command(raise_level=ClusterLevel(level=5), level=5))


class FakeConsensus:
    """The consensus of a leader."""

    is_leader = True

    def __init__(self) -> None:
        self.proposed: list[Command] = []

    def check_can_propose(self) -> None:
        if not self.is_leader:
            raise NotLeader(node_id=4, leader_address="node-1:7101")

    async def propose(self, command: Command, *, timeout_s: float) -> Outcome:
        self.proposed.append(command)
        return Outcome()


class Clock:
    def now_ms(self) -> int:
        return 1


async def test_command_above_cluster_level_is_not_proposed() -> None:
    log = FakeConsensus()
    level = ClusterLevel(level=1)
    proposals = build_proposer(log, Clock(), lambda: level)
    with pytest.raises(LevelTooLow, match=r"requires cluster level .* 2, but the cluster is at level 1"):
        await proposals.propose(timeout_s=1, release_lease=ReleaseLeaseRequest(), level=2)
    assert not log.proposed
    await proposals.propose(timeout_s=1, advance_clock=AdvanceClock())
    await proposals.propose(timeout_s=1, raise_level=ClusterLevel(level=2))
    level = ClusterLevel(level=2)
    await proposals.propose(timeout_s=1, release_lease=ReleaseLeaseRequest(), level=2)
    assert [command.level for command in log.proposed] == [0, 2, 2]


def test_each_new_command_has_a_level() -> None:
    kinds = {field.name for field in Command.DESCRIPTOR.oneofs_by_name["command"].fields}
    required = {kind: levels.get_required_level(Command(**{kind: {}})) for kind in kinds - {"raise_level"}}
    assert {kind for kind, level in required.items() if not level} == FIRST_COMMANDS
    assert max(required.values()) <= levels.LEVEL


def test_version_list_starts_with_current_version() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    changelog = (ROOT / "CHANGELOG.md").read_text()
    headings = re.findall(r"^## (\S+) \((.+)\)\n\nCluster level (\d+)\.$", changelog, re.MULTILINE)
    assert headings[0][2] == str(levels.LEVEL)
    # The packages get a new number only when that version is recorded.
    assert next(name for name, commit, _ in headings if commit != "unreleased") == version


async def test_joining_node_redirects_to_leader_before_level_check() -> None:
    log = FakeConsensus()
    log.is_leader = False
    proposals = build_proposer(log, Clock(), lambda: ClusterLevel(level=1))
    with pytest.raises(NotLeader):
        await proposals.propose(timeout_s=1, append_audit_entries={}, level=2)


def test_each_field_that_the_last_release_lacks_has_a_level() -> None:
    """An older node stops at a log entry with an unknown field."""
    baseline = DescriptorPool()
    for file in FileDescriptorSet.FromString((ROOT / "tests/compat/upgrade/protocol.binpb").read_bytes()).file:
        baseline.Add(file)

    def set_new_fields(message: Descriptor, parents: tuple[Descriptor, ...] = ()) -> Iterator[tuple[str, dict]]:
        old_fields = baseline.FindMessageTypeByName(message.full_name).fields_by_number
        for field in message.fields:
            if field.message_type is not None and field.message_type.GetOptions().map_entry:
                if field.number not in old_fields:
                    yield f"{message.name}.{field.name}", {field.name: {"a": b"a"}}
                continue
            if field.number not in old_fields:
                value = {field.TYPE_MESSAGE: {}, field.TYPE_BYTES: b"a", field.TYPE_STRING: "a"}.get(field.type, 1)
                variants = [(f"{message.name}.{field.name}", value)]
            elif field.message_type is None or field.message_type in parents:
                continue
            else:
                variants = set_new_fields(field.message_type, (*parents, message))
            for name, value in variants:
                yield name, {field.name: [value] if field.is_repeated else value}

    new_fields = set_new_fields(Command.DESCRIPTOR)
    without_level = {name for name, fields in new_fields if levels.get_required_level(Command(**fields)) < levels.LEVEL}
    assert without_level == FIELDS_WITHOUT_LEVEL


@pytest.mark.parametrize("level", [5, 6])
async def test_optional_fields_wait_for_their_level(level: int) -> None:
    log = FakeConsensus()
    proposals = build_proposer(log, Clock(), lambda: ClusterLevel(level=level))
    await proposals.propose(timeout_s=1, replace_definition={"statement_continues": True})
    await proposals.propose(timeout_s=1, alter_schema={"database_id": 1})
    step, change = log.proposed
    assert (step.replace_definition.statement_continues, change.alter_schema.database_id) == (level == 6, level == 6)
    assert (step.level, change.level) == ((6, 6) if level == 6 else (5, 0))


@pytest.mark.parametrize(
    ("index", "level"), [({"id": 1, "name": "old"}, 5), ({"name": "new"}, 5), ({"id": 1, "name": "new"}, 6)]
)
def test_index_rename_needs_level_6(index: dict, level: int) -> None:
    step = {"expected_definition": {"indexes": [{"id": 1, "name": "old"}]}, "definition": {"indexes": [index]}}
    assert levels.get_required_level(Command(replace_definition=step)) == level
