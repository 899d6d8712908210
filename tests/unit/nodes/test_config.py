import json
from dataclasses import fields
from pathlib import Path

import pytest

from dev.harness.paths import ROOT
from quiesce.addresses import format_members, parse_members
from quiesce.errors import DamagedStore, DataDirectoryTooOld, DirectoryInUse, DirectoryNotEmpty, InvalidConfiguration
from quiesce.internal.v1.peer_pb2 import Membership
from quiesce.v1.node_pb2 import CheckpointPosition
from quiesce_core.daemon.configuration import read_toml
from quiesce_core.snapshot.containers import seal_json, unseal_json
from quiesce_node.config import KEYS, NodeConfig, parse_node_config
from quiesce_node.data_directory import IDENTITY_FILE, DataDirectory, NodeIdentity, read_identity, write_identity
from quiesce_node.membership.addresses import (
    find_new_addresses,
    find_unknown_members,
    find_unreplicated_addresses,
    resolve_initial_members,
)
from tests.support.nodes.unguarded import build_consensus_options
from tests.support.sampling import sample

MINIMAL = {"node_id": 2, "data": "d", "members": "1=a:1,2=b:2,3=c:3", "cluster_name": "x"}


def test_defaults():
    config = parse_node_config(MINIMAL)
    assert config.listen == "127.0.0.1:7102"
    assert config.advertise == "b:2"
    assert config.members == {1: "a:1", 2: "b:2", 3: "c:3"}
    assert config.data == Path("d").absolute()


def test_every_key_is_a_field_and_is_documented():
    assert [key.name for key in KEYS] == [field.name for field in fields(NodeConfig)]
    guide = (ROOT / "docs" / "reference" / "settings.md").read_text()
    for key in KEYS:
        assert f"| `{key.name}` |" in guide


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("node_id", 0),
        ("node_id", "two"),
        ("node_id", None),
        ("data", None),
        ("data", ""),
        ("listen", "7101"),
        ("listen", "a:b"),
        ("listen", "a:70000"),
        ("listen", "::1:7101"),
        ("members", "1=a:1"),
        ("members", "1=a:1,1=b:2"),
        ("members", "1=a:1,2=a:1"),
        ("members", "a:1"),
        ("advertise", "other:2"),
        ("cluster_name", "a b"),
        ("log_level", "loud"),
        ("await_restore", "perhaps"),
        ("election_timeout", "10ms"),
        ("backup_priority", "seldom"),
        ("drain_grace", "nan"),
    ],
)
def test_invalid_value_error_names_its_key(key, value):
    with pytest.raises(InvalidConfiguration, match=key):
        parse_node_config({**MINIMAL, key: value})


@pytest.mark.parametrize("timeout_ms", [200, 219, 999, 1_000, 1_049, 60_000])
def test_election_timeout_covers_ten_heartbeats_and_never_slows_them_down(timeout_ms):
    options = build_consensus_options().with_election_timeout(timeout_ms)
    assert options.election_ticks * options.tick_ms == pytest.approx(timeout_ms, rel=0.05)
    assert options.heartbeat_ticks * options.tick_ms <= min(timeout_ms / 10, 100)


def test_join_addresses_are_parsed():
    assert parse_node_config(MINIMAL).join == ()
    assert parse_node_config({**MINIMAL, "join": "a:1,[::1]:2,a:1"}).join == ("a:1", "[::1]:2")
    assert parse_node_config({**MINIMAL, "join": ["a:1", "b:2"]}).join == ("a:1", "b:2")


def test_members_table_round_trip():
    members = parse_members("members", {"2": "b:2", "1": "[::1]:1"})
    assert members == {1: "[::1]:1", 2: "b:2"}
    assert parse_members("members", format_members(members)) == members


def test_config_file_is_parsed(tmp_path):
    path = tmp_path / "node.toml"
    path.write_text('node_id = 2\ndata = "d"\n[members]\n1 = "a:1"\n2 = "b:2"\n')
    assert parse_node_config(read_toml(path, KEYS)).members == {1: "a:1", 2: "b:2"}
    path.write_text("nodeid = 2")
    with pytest.raises(InvalidConfiguration, match="unknown key `nodeid`"):
        read_toml(path, KEYS)
    path.write_text("node_id = ")
    with pytest.raises(InvalidConfiguration, match=r"node\.toml"):
        read_toml(path, KEYS)
    with pytest.raises(InvalidConfiguration, match="absent"):
        read_toml(tmp_path / "absent", KEYS)


def test_identity_round_trip(tmp_path):
    assert read_identity(tmp_path) is None
    members = {1: "a:1", 2: "b:2"}
    for identity in (
        NodeIdentity(2, "x", members),
        NodeIdentity(2, "x", members, {1: "c:1", 2: "b:2"}),
        NodeIdentity(2, "x", members, members, removed=True),
    ):
        write_identity(tmp_path, identity)
        assert read_identity(tmp_path) == identity


def test_identity_of_the_first_format_is_too_old(tmp_path):
    old = {"format": 1, "node_id": 1, "cluster_id": "x", "members": {"1": "a:1", "2": "b:2"}}
    (tmp_path / IDENTITY_FILE).write_text(json.dumps(old))
    with pytest.raises(DataDirectoryTooOld):
        read_identity(tmp_path)


@pytest.mark.parametrize("identity", [NodeIdentity(1, "x", {2: "a:1"}), NodeIdentity(1, "", {1: "a:1"})])
def test_incomplete_identity_is_refused(tmp_path, identity):
    write_identity(tmp_path, identity)
    with pytest.raises(DamagedStore, match="is missing"):
        read_identity(tmp_path)


@pytest.mark.parametrize(
    "content",
    [
        "",
        "[]",
        "{}",
        json.dumps({"format": 9, "node_id": 1, "cluster_id": "x", "members": {"1": "a:1"}}),
        json.dumps({"format": 2, "node_id": 1, "cluster_id": "x", "members": {"1": "a:1"}}),
    ],
)
def test_damaged_identity_is_refused(tmp_path, content):
    (tmp_path / IDENTITY_FILE).write_text(content)
    with pytest.raises(DamagedStore, match=r"identity\.json"):
        read_identity(tmp_path)


def test_any_bit_flip_in_identity_is_detected(tmp_path):
    write_identity(tmp_path, NodeIdentity(2, "x", {1: "a:1", 2: "b:2"}))
    path = tmp_path / IDENTITY_FILE
    sound = path.read_bytes()
    for bit in sample(range(8 * len(sound)), one_in=7):
        flipped = bytearray(sound)
        flipped[bit // 8] ^= 1 << bit % 8
        path.write_bytes(flipped)
        with pytest.raises(DamagedStore, match=r"identity\.json"):
            read_identity(tmp_path)


def test_directory_lock_is_exclusive(tmp_path):
    first = DataDirectory(tmp_path / "d")
    second = DataDirectory(tmp_path / "d")
    first.lock()
    with pytest.raises(DirectoryInUse):
        second.lock()
    first.unlock()
    second.lock()
    second.unlock()


def test_interrupted_bootstrap_restarts_and_keeps_foreign_files(tmp_path):
    data = DataDirectory(tmp_path / "d")
    data.lock()
    data.begin_initialization()
    data.raft.mkdir()
    (data.raft / "log").touch()
    data.begin_initialization()
    assert not data.raft.exists()
    data.finish_initialization()
    (data.path / "photo.jpg").touch()
    with pytest.raises(DirectoryNotEmpty):
        data.begin_initialization()
    assert (data.path / "photo.jpg").exists()


def test_checkpoint_requires_its_log_position(tmp_path):
    data = DataDirectory(tmp_path)
    assert data.list_checkpoint_epochs() == []
    for name in ("9", "5", ".5.part"):
        (data.checkpoints / name).mkdir(parents=True)
    assert data.list_checkpoint_epochs() == [5, 9]
    assert data.find_checkpoint(9) is None
    data.record_log_position(CheckpointPosition(epoch=9, index=40, term=2))
    assert data.find_checkpoint(9) == (data.checkpoints / "9", CheckpointPosition(epoch=9, index=40, term=2))
    assert data.find_checkpoint(5) is None
    sound = (tmp_path / "log_position").read_bytes()
    # The machine was started again, and the checkpoint was never synced.
    (tmp_path / "log_position").write_bytes(seal_json({**unseal_json(sound), "boot": "earlier"}))
    assert data.find_checkpoint(9) is None
    for at in range(len(sound)):
        (tmp_path / "log_position").write_bytes(sound[:at] + bytes((sound[at] ^ 1 << at % 8,)) + sound[at + 1 :])
        assert data.find_checkpoint(9) is None
    data.remove_checkpoint(9)
    data.remove_checkpoint(9)
    assert data.find_checkpoint(9) is None


MEMBERS = {1: "a:1", 2: "b:2", 3: "c:3"}
IDENTITY = NodeIdentity(2, "x", MEMBERS, MEMBERS, cluster_name="x")


def build_membership(**addresses: str) -> Membership:
    nodes = [Membership.Node(node_id=int(name[1:]), address=address) for name, address in addresses.items()]
    return Membership(nodes=nodes)


def test_config_changes_initial_addresses_before_replication() -> None:
    assert resolve_initial_members(IDENTITY, {}) == MEMBERS
    assert resolve_initial_members(IDENTITY, MEMBERS) == MEMBERS
    moved = {**MEMBERS, 3: "d:3"}
    assert resolve_initial_members(IDENTITY, moved) == moved


@pytest.mark.parametrize("configured", [{1: "a:1", 2: "b:2"}, {1: "a:1", 2: "b:2", 4: "c:3"}])
def test_config_cannot_change_initial_member_ids(configured: dict[int, str]) -> None:
    with pytest.raises(InvalidConfiguration, match="members"):
        resolve_initial_members(IDENTITY, configured)


def test_unchanged_config_has_no_new_addresses() -> None:
    replicated = build_membership(n1="moved:1", n2="b:2", n4="d:4")
    assert find_new_addresses(IDENTITY, MEMBERS, replicated) == {}
    assert find_new_addresses(IDENTITY, {}, replicated) == {}


def test_changed_config_has_new_addresses() -> None:
    replicated = build_membership(n1="a:1", n2="b:2", n4="d:4")
    configured = {1: "a:1", 2: "new:2", 4: "d:4", 9: "i:9"}
    assert find_new_addresses(IDENTITY, configured, replicated) == {2: "new:2"}
    assert find_unknown_members(configured, replicated) == [9]


def test_new_address_is_dropped_after_any_change_or_removal() -> None:
    start = build_membership(n1="a:1", n2="b:2", n3="c:3")
    told = {1: "x:1", 2: "y:2", 3: "z:3"}
    assert find_unreplicated_addresses(told, start, start) == told
    assert find_unreplicated_addresses(told, start, build_membership(n1="x:1", n2="other:2")) == {}
    assert find_unreplicated_addresses(told, start, build_membership(n1="a:1", n2="y:2", n3="c:3")) == {
        1: "x:1",
        3: "z:3",
    }
