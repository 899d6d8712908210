"""Rolling checksums follow the records through every kind of change, and the log records diverged replicas."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dev.harness.reference_segments import encode_page
from quiesce.internal.v1.checkpoints_pb2 import RecordVerificationRequest
from quiesce.internal.v1.peer_pb2 import Command, Membership
from quiesce.v1 import databases_pb2 as db
from quiesce_core._native import record_hash, segment_checksum
from quiesce_node.state.divergence import list_diverged_members
from quiesce_node.store import keys
from tests.support.nodes import entries
from tests.support.nodes.checksums import add_people, assert_checksums_match, record_verification
from tests.support.nodes.entries import Replica, body, command, create, delete, fill, update
from tests.support.nodes.hostile_commands import COMMANDS, prelude
from tests.support.sampling import examples


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    replica = Replica(tmp_path)
    yield replica
    replica.state.close()


def test_the_hash_is_xxh3_of_position_version_kind_and_body() -> None:
    # From the reference implementation in C. A change here would invalidate all stores and snapshots.
    assert record_hash(1030, keys.RECORD_HEADER.pack(7, 1) + b'{"a":1}') == 0x8C9CD93CA563CF4A02EDF8B180A2DE64
    assert (
        record_hash(2**63 - 1, keys.RECORD_HEADER.pack(1, 2) + bytes(range(256)) * 9)
        == 0x769FE175BE5C422E9383B99AD7419237
    )


def test_a_segment_has_the_sum_of_its_records() -> None:
    records = [(1024 + n, n + 1, 1 + n % 2, b"x" * n * 40) for n in range(20)]
    [(segment, _)] = encode_page(1, records)
    hashes = (record_hash(position, keys.RECORD_HEADER.pack(*header) + text) for position, *header, text in records)
    assert int.from_bytes(segment_checksum(1, segment)) == sum(hashes) % 2**128
    assert segment_checksum(2, segment) != segment_checksum(1, segment)


def test_checksums_follow_batches_imports_and_drops(replica: Replica) -> None:
    cluster = add_people(replica, 5)
    imported = [(3, 2, body(n=3)), (2000, 1, body(n=4))]
    for change in (
        # The class's write plan is cached by now, so these records are created in native code.
        entries.write(create("Person"), create("Person")),
        entries.write(update(cluster, 0, body("Person", a=1)), update(cluster, 0, body("Person")), delete(cluster, 0)),
        entries.write(create("Person"), update(cluster, 7, body("Person", a=1)), delete(cluster, 1)),
        entries.new_database("copy", importing=True),
        entries.alter(db.SchemaChange(create_cluster=db.RecordCluster(id=20, name="c")), database="copy"),
        entries.write(fill(20, imported[0]), database="copy"),
        entries.write(fill(20, *imported), fill(20, *imported), database="copy"),
        command(publish_database=db.PublishDatabaseRequest(name="copy")),
        entries.alter(db.SchemaChange(drop_class="Person")),
        command(drop_database=db.DropDatabaseRequest(name="copy")),
    ):
        replica.apply_ok(change)
        assert_checksums_match(replica)


def test_a_failed_write_changes_no_checksum(replica: Replica) -> None:
    cluster = add_people(replica, 2)
    replica.apply_refused(entries.write(create("Person"), delete(cluster, 0), delete(cluster, 99)))


@pytest.mark.extended
@settings(max_examples=examples(60), deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(st.lists(COMMANDS, min_size=1, max_size=4), min_size=3, max_size=8))
def test_checksums_follow_random_commands(log: list[list[Command]]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        replica = Replica(Path(directory))
        try:
            for commands in (*([first] for first in prelude()), *log):
                replica(*commands)
                assert_checksums_match(replica)
        finally:
            replica.state.close()


def test_only_a_later_checkpoint_clears_a_diverged_node(replica: Replica) -> None:
    replica.apply_ok(entries.adopt(1, 2, 3))
    replica.apply_ok(record_verification(1, diverged=(2, 9)))
    replica.reopen()
    replica.apply_ok(record_verification(1, cleared=(2,)))
    assert list_diverged_members(replica.state.store.state) == [2]
    replica.apply_ok(record_verification(3, cleared=(2,)))
    assert list_diverged_members(replica.state.store.state) == []


def test_only_one_node_takes_itself_out_of_service(replica: Replica) -> None:
    replica.apply_ok(entries.adopt(1, 2, 3))
    for node in (3, 2):
        replica.apply_ok(command(record_verification=RecordVerificationRequest(diverged_nodes=[node], only_first=True)))
    assert list_diverged_members(replica.state.store.state) == [3]


def test_one_voter_always_keeps_serving(replica: Replica) -> None:
    replica.apply_ok(entries.adopt(1, 2, 3), record_verification(1, diverged=(1, 2)))
    assert replica.apply_refused(record_verification(2, diverged=(3,)))[0] == "CLUSTER_DEGRADED"


def test_removed_nodes_and_salvaged_clusters_are_not_diverged(replica: Replica) -> None:
    replica.apply_ok(entries.adopt(1, 2, 3), record_verification(1, diverged=(1, 2)), entries.change(remove=2))
    assert list_diverged_members(replica.state.store.state) == [1]
    replica.state.start_new_cluster(100, 2, Membership(nodes=[Membership.Node(node_id=1, address="n:1")]))
    assert list_diverged_members(replica.state.store.state) == []
