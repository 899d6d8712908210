"""A standby's store equals its primary's, or stops before the change that differs. No daemon runs."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis.stateful import precondition, rule, run_state_machine_as_test

from quiesce.errors import (
    DamagedObject,
    InvalidRequest,
    ReadOnlyCluster,
    RoleChangeRefused,
    StandbyOutdated,
    StandbyStopped,
)
from quiesce.internal.v1.change_log_pb2 import ApplyChangesRequest, ChangeRoleRequest
from quiesce.records.changes import ChangePosition
from quiesce.v1 import databases_pb2 as db
from quiesce.v1.changes_pb2 import WatchResponse
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.records_pb2 import OpenSessionRequest
from quiesce_coordinator.standby.supervisor import read_source_end
from quiesce_core.repository import markers
from quiesce_core.repository.archive import archive_format
from quiesce_core.schema.system import SYSTEM
from quiesce_core.snapshot.containers import compute_digest
from quiesce_node.state.used_ids import VERSION_JUMP
from tests.support.nodes import entries
from tests.support.nodes.accounts import create_user
from tests.support.nodes.changes import set_change_log
from tests.support.nodes.entries import alter, body, command, create, delete, new_class, new_database, update, write
from tests.support.nodes.original_and_restored import HISTORY_SETTINGS, OriginalAndRestored, new_index
from tests.support.nodes.standby import StandbyReplica, demote, promote
from tests.support.repository.archived import ArchivedReplica

pytestmark = [pytest.mark.extended, pytest.mark.promise("P21")]


class PrimaryAndStandby(OriginalAndRestored):
    """The same generated commands, but the second store gets only the archive."""

    def __init__(self) -> None:
        super().__init__()
        self.original.state.close()
        self.primary = ArchivedReplica(self.directory)
        self.original = self.primary.replica
        self.original.apply_ok(new_database(SYSTEM), new_database("first"))
        self.standby = StandbyReplica(self.directory / "standby", self.primary)

    def teardown(self) -> None:
        try:
            self.standby.compare()
        finally:
            self.primary.close()
            self.standby.state.close()
            shutil.rmtree(self.directory)

    @rule()
    def follow_during_builds(self) -> None:
        """The standby's steps come from a checkpoint that is older than the changes."""
        steps = entries.sort_index(self.standby.state.store)
        self.standby.follow()
        self.standby.apply_ok(*steps)

    @precondition(lambda self: self.commands_since_snapshot >= 10)
    @rule()
    def back_up_and_restore(self) -> None:
        self.commands_since_snapshot = 0
        self.standby.reopen()
        self.standby.compare()


def test_generated_histories_give_equal_stores() -> None:
    run_state_machine_as_test(PrimaryAndStandby, settings=HISTORY_SETTINGS)


@pytest.fixture
def primary(tmp_path: Path) -> Iterator[ArchivedReplica]:
    with closing(ArchivedReplica(tmp_path)) as primary:
        primary.apply_ok(new_database(SYSTEM), new_database(), alter(new_class("A")), write(create("A", k="a")))
        yield primary


@pytest.fixture
def cluster(primary: ArchivedReplica) -> int:
    """The record cluster of class A."""
    return primary.replica.state.store.state.databases["people"].get_class("A").default_cluster_id


@pytest.fixture
def standby(tmp_path: Path, primary: ArchivedReplica) -> Iterator[StandbyReplica]:
    standby = StandbyReplica(tmp_path / "standby", primary)
    standby.follow()
    yield standby
    standby.state.close()


def build_request(standby: StandbyReplica) -> ApplyChangesRequest:
    standby.primary.write_file()
    request = standby.build_request()
    assert request is not None
    return request


def test_wrong_checksum_stops_before_the_change(
    primary: ArchivedReplica, standby: StandbyReplica, cluster: int
) -> None:
    end = primary.apply_ok(*(write(create("A", k=key)) for key in ("good", "right", "later")))
    request = build_request(standby)
    request.data = request.data.replace(b"right", b"wrong")
    [outcome] = standby(command(apply_changes=request))
    assert outcome.failure.reason == StandbyStopped.reason
    standby.reopen()
    assert entries.extract_field(standby.read_bodies(cluster), "k") == ["a", "good"]
    assert ChangePosition.from_message(standby.replication.cursor.position) == (end.log_index, 0)
    standby.compare()


def test_restart_inside_a_file_continues(primary: ArchivedReplica, standby: StandbyReplica, cluster: int) -> None:
    """benbjohnson/litestream#1385. The deletions are small, but touch too much for one request."""
    for operations in ([create("A", k="x" * 2**20)] * 10, [delete(cluster, position) for position in range(1, 11)]):
        primary.apply_ok(*map(write, operations))
        standby.apply_ok(command(apply_changes=build_request(standby)))
        assert 1 < len(standby.read_bodies(cluster)) < 11
        standby.reopen()
        standby.compare()


def test_large_change_needs_all_its_parts(primary: ArchivedReplica, standby: StandbyReplica) -> None:
    primary.apply_ok(write(create("A", k="b")))
    request = build_request(standby)
    part = request.data[:20]
    request.data = request.data[20:]
    request.parts.append(compute_digest(part))
    standby.apply_refused(command(apply_changes=request))
    standby.apply_ok(command(apply_changes=ApplyChangesRequest(after=request.after, data=part)))
    standby.apply_ok(command(apply_changes=request))
    assert standby.replication.cursor == request.until
    assert part not in (value for rows in entries.dump_store(standby.state.store).values() for _, value in rows)


def test_change_of_a_newer_version_is_not_applied(primary: ArchivedReplica, standby: StandbyReplica) -> None:
    primary.apply_ok(write(create("A", k="b")))
    request = build_request(standby)
    message = WatchResponse.FromString(request.data)
    # The unknown field 2047, with the value 1.
    message.changes[0].MergeFromString(b"\xf8\x7f\x01")
    request.data = message.SerializeToString()
    with pytest.raises(StandbyOutdated):
        standby(command(apply_changes=request))


def test_last_writer_keeps_its_dictionary_key(primary: ArchivedReplica, standby: StandbyReplica, cluster: int) -> None:
    primary.apply_ok(alter(new_index("A", "k", "DICTIONARY")))
    primary.apply_ok(write(create("A", k="b"), update(cluster, 0, body("A", k="b"))))
    standby.compare()


def test_index_build_waits_for_the_primary(
    primary: ArchivedReplica, standby: StandbyReplica, cluster: int, tmp_path: Path
) -> None:
    primary.apply_ok(write(create("A", k="a")), entries.alter_in_steps(new_index("A", "k", "UNIQUE")))
    with pytest.raises(InvalidRequest, match="was being built"):
        StandbyReplica(tmp_path / "second", primary)
    standby.follow()
    assert not standby.state.store.state.list_index_builds(), "it would meet the duplicate"
    primary.apply_ok(write(delete(cluster, 0)))
    standby.compare()
    assert len(standby.read_index("A.k")) == 1


def test_promotion_continues_an_index_build(primary: ArchivedReplica, standby: StandbyReplica) -> None:
    primary.apply_ok(entries.alter_in_steps(new_index("A", "k", "UNIQUE")), write(create("A", k="b")))
    steps = entries.sort_index(primary.replica.state.store)
    primary.apply_ok(demote())
    primary.replica.apply_refused(steps[0])
    standby.follow()
    standby.apply_ok(promote())
    standby.build_index()
    assert len(standby.read_index("A.k")) == 2


def test_standby_takes_no_database_id(primary: ArchivedReplica, standby: StandbyReplica) -> None:
    """cockroachdb/cockroach#152909."""
    drop_system = command(drop_database=db.DropDatabaseRequest(name=SYSTEM))
    for refused in (new_database("local"), drop_system, write(create("A")), alter(new_class("B")), set_change_log()):
        assert standby.apply_refused(refused)[0] == ReadOnlyCluster.reason
    primary.apply_ok(new_database("later"))
    standby.compare()


def test_promoted_standby_gives_new_ids(primary: ArchivedReplica, standby: StandbyReplica, cluster: int) -> None:
    """dolthub/dolt#9725."""
    primary.apply_ok(write(create("A"), delete(cluster, 1)), write(update(cluster, 0, body("A"))))
    primary.apply_ok(write(delete(cluster, 0)), alter(new_class("B")), alter(db.SchemaChange(drop_class="B")))
    standby.follow()
    standby.apply_ok(promote())
    commands = alter(new_class("C")), write(create("A"), create("C"), entries.put(cluster, 0, body("A")))
    assert standby.apply_ok(*commands)[1].write.written == primary.apply(*commands)[1].write.written


def test_forced_promotion_skips_the_ids_of_lost_writes(primary: ArchivedReplica, standby: StandbyReplica) -> None:
    commands = alter(new_class("B")), write(create("A"), create("B"))
    lost = primary.apply(*commands)[1].write.written
    late_request = build_request(standby)
    standby.apply_ok(promote(forced=True), command(apply_changes=late_request))
    new = standby.apply_ok(*commands)[1].write.written
    assert len({(record.cluster, record.position) for record in (*lost, *new)}) == 4


@pytest.mark.parametrize("version", [2, 1 << 29])
def test_forced_promotion_skips_the_versions_of_lost_writes(
    tmp_path: Path, primary: ArchivedReplica, cluster: int, version: int
) -> None:
    # The standby learns of this version only from its snapshot.
    primary.apply_ok(write(entries.put(cluster, 0, body("A"), 1, min_version=version)))
    standby = StandbyReplica(tmp_path / "standby", primary)
    with closing(standby.state):
        standby.apply_ok(promote(forced=True), alter(new_class("B")))
        standby.reopen()
        old_record, new_record = standby.write(update(cluster, 0, body("A"), version), create("A")).write.written
        assert old_record.version == version + VERSION_JUMP
        written = standby.write(
            update(cluster, 0, body("A")), update(cluster, new_record.position, body("A"))
        ).write.written
        assert [record.version for record in written] == [old_record.version + 1, 2]


def test_demoted_cluster_answers_retries_and_refuses_new_writes(primary: ArchivedReplica) -> None:
    replica = primary.replica
    session_id = replica(command(open_session=OpenSessionRequest()))[0].open_session.session_id
    first, second = (write(create("A"), session_id=session_id, sequence=sequence) for sequence in (1, 2))
    written, demoted, repeated, refused = replica(first, demote(), first, second)
    assert (repeated, refused.failure.reason) == (written, ReadOnlyCluster.reason)
    cancel = command(change_role=ChangeRoleRequest(cancel_demotion=demoted.replication))
    replica.apply_ok(cancel, write(create("A")), demote())
    assert replica.apply_refused(cancel)[0] == RoleChangeRefused.reason, "a late copy of the request"


def test_user_whose_change_lacks_its_secret_is_removed(primary: ArchivedReplica, standby: StandbyReplica) -> None:
    standby.apply_ok(create_user("ada"))
    primary.apply_ok(create_user("ada"))
    standby.follow()
    assert not standby.state.store.state.accounts


def test_gap_stops_the_standby(primary: ArchivedReplica, standby: StandbyReplica) -> None:
    primary.apply_ok(write(create("A")))
    primary.lose_changes()
    with pytest.raises(StandbyStopped, match="gap"):
        standby.follow()


def test_replaced_file_stops_the_standby(primary: ArchivedReplica, standby: StandbyReplica) -> None:
    earlier_end = primary.end
    standby.follow()
    primary.repository.objects.delete(primary.archive.format_name(primary.end.number))
    primary.end, position = earlier_end, primary.end.position
    primary.now_ms += 1
    primary.write_file(position)
    with pytest.raises(StandbyStopped, match="differs from the file"):
        read_source_end(primary.repository, standby.replication)
    with pytest.raises(StandbyStopped, match="does not continue"):
        standby.follow()


def test_lost_and_pruned_files_are_not_the_end(primary: ArchivedReplica, standby: StandbyReplica) -> None:
    """benbjohnson/litestream#1515."""
    objects = primary.repository.objects
    archive = primary.archive
    primary.write_file()
    objects.delete(archive.format_name(primary.end.number))
    with pytest.raises(DamagedObject, match="missing"):
        read_source_end(primary.repository, standby.replication)
    markers.open_archive_starts(objects, archive.folder).add("1", markers.ArchiveStart(1, "test", 0))
    assert archive.start(primary.replica.position, primary.now_ms).number == archive_format.GROUP_FILES
    with pytest.raises(StandbyStopped, match="retention"):
        read_source_end(primary.repository, standby.replication)


@pytest.mark.parametrize("level", [5, 6])
def test_marker_of_an_undo_is_stored_from_level_6(tmp_path: Path, level: int) -> None:
    with closing(ArchivedReplica(tmp_path)) as primary:
        primary.replica.apply_ok(new_database(SYSTEM), new_database("first"))
        standby = StandbyReplica(tmp_path / "standby", primary)
        with closing(standby.state):
            standby.apply_ok(command(raise_level=ClusterLevel(level=level)))
            definition = primary.replica.state.store.state.databases["first"].definition
            step = {"database": "first", "expected_definition": definition, "definition": definition}
            marking = command(replace_definition=step | {"unfinished_undo": {"job_id": "recovery-1"}})
            primary.replica.apply_ok(command(raise_level=ClusterLevel(level=6)), marking)
            standby.follow()
            assert standby.state.store.state.databases["first"].definition.HasField("unfinished_undo") == (level == 6)
