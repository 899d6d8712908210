"""Applies commands, and compares the rolling checksums with the records."""

from quiesce.internal.v1.checkpoints_pb2 import RecordVerificationRequest
from quiesce.internal.v1.peer_pb2 import Command
from tests.robustness.simulation.content import check_checksums
from tests.support.nodes import entries
from tests.support.nodes.entries import Replica, command, create, dump_store


def assert_checksums_match(replica: Replica) -> None:
    rows = {family: dict(pairs) for family, pairs in dump_store(replica.state.store).items()}
    check_checksums("the store", rows["records"], rows["meta"])


def add_people(replica: Replica, count: int) -> int:
    """Create a database with records, and return their record cluster."""
    replica.apply_ok(entries.new_database(), entries.alter(entries.new_class("Person")))
    return replica.write(*(create("Person", n=n) for n in range(count))).write.written[0].cluster


def record_verification(index: int, diverged: tuple[int, ...] = (), cleared: tuple[int, ...] = ()) -> Command:
    request = RecordVerificationRequest(index=index, diverged_nodes=diverged, cleared_nodes=cleared)
    return command(record_verification=request)
