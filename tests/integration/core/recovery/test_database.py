"""The recovery of a whole database, from real snapshots into a real replicated state."""

from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from quiesce.errors import (
    DamagedObject,
    DatabaseIncomplete,
    JobTakenOver,
    RecoveredDatabaseDiffers,
    RecoveryTargetExists,
    UnknownDatabase,
)
from quiesce.internal.v1 import database_recovery_pb2
from quiesce.internal.v1.peer_pb2 import Command, FormerDatabases
from quiesce.limits import FORMER_DATABASES
from quiesce.records.types import MAX_CLUSTER_ID
from quiesce.v1.recovery_job_pb2 import RecoverRequest, RecoveryReport
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.hidden import settle_attempts
from quiesce_core.repository import open_repository
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.schema import write_budget
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Manifest
from quiesce_node.state import used_ids
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META, RECORDS
from tests.support.cluster import InProcessCluster
from tests.support.core.site import RecordingAttempt, recover_whole
from tests.support.nodes import entries
from tests.support.nodes import original_and_restored as histories
from tests.support.nodes.entries import Replica, alter, body, command, create, dump_store, new_class, update
from tests.support.nodes.restored import back_up
from tests.support.sampling import EXHAUSTIVE

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1_800 if EXHAUSTIVE else 300)]
# The record cluster of class Person.
PEOPLE = 6


class ClusterWithSnapshot(InProcessCluster):
    """A cluster with three people, and a snapshot of them."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.directory = directory
        self.repository = open_repository(directory / "repository", create=True)
        self.replica.apply_ok(entries.new_database(), alter(new_class("Person")))
        self.replica.apply_ok(alter(entries.new_index("Person", "name", kind="DICTIONARY")))
        self.replica.apply_ok(entries.write(*(create("Person", name=name) for name in ("Ada", "Ada", "Bob"))))
        # The lower record id gets the key, so the snapshot has an owner page.
        self.replica.apply_ok(entries.write(update(PEOPLE, 0, body("Person", name="Eve"))))
        self.replica.apply_ok(entries.write(update(PEOPLE, 0, body("Person", name="Ada"))))
        self.manifest: Manifest = back_up(self.replica, self.repository, "s1")

    def run(self, attempt: RecoveryAttempt | None = None, **fields: Any) -> RecoveryReport:
        return recover_whole(self, RecoveryPoint(self.repository, self.manifest), attempt, **fields)

    def take_ids(self, database: str = "people") -> tuple[int, int]:
        """Return the position of a new person, and the record cluster of a new class."""
        position = self.replica.write(create("Person"), database=database).write.written[0].position
        [outcome] = self.replica.apply_ok(alter(new_class(f"C{self.replica.state.applied[0]}"), database=database))
        return position, max(cluster.id for cluster in outcome.database.clusters)

    def list_names(self) -> list[str]:
        return [database.name for database in self.run_with_client(lambda client: client.raw.list_databases())]

    def settle(self, job_id: str, number: int) -> RecoveryReport | None:
        return self.run_with_client(
            lambda client: settle_attempts(client, RecoverRequest(database="people"), job_id, number)
        )


@pytest.fixture
def site(tmp_path: Path) -> ClusterWithSnapshot:
    return ClusterWithSnapshot(tmp_path)


def describe_database(replica: Replica, name: str) -> dict[str, Any]:
    """Return what clients can see of a database, without the ids of the database and its indexes."""
    engine = replica.state.store.engine
    with replica.state.store.open_view() as view:
        definition = histories.without_log_index(view.get_database(name))
    hidden = {cluster.id for cluster in definition.clusters if cluster.importing}
    rows = engine.scan(RECORDS, *keys.get_database_range(definition.id))
    indexes = {}
    for index in (index for index in definition.indexes if not index.HasField("build")):
        begin, end = keys.get_index_range(definition.id, index.id)
        index.ClearField("id")
        indexes[index.name] = index, [(key.removeprefix(begin), rid) for key, rid in engine.scan(INDEXES, begin, end)]
    counters = engine.scan(META, *keys.get_counters_range(definition.id))
    return {
        "records": [(key[4:], value) for key, value in rows if keys.RECORD.unpack(key)[1] not in hidden],
        "clusters": [cluster for cluster in definition.clusters if not cluster.importing],
        "classes": list(definition.classes),
        "indexes": indexes,
        "preserved": dict(definition.preserved),
        "positions": {key[5:]: value[:8] for key, value in counters if any(value[:8])},
        "next cluster": (engine.get(META, keys.allocation_key(definition.id)) or b"")[:4],
    }


class RecoveredHistories(histories.OriginalAndRestored):
    """After random commands, a recovered database equals the original, with its indexes and its next ids."""

    def back_up_and_restore(self) -> None:
        self.snapshots += 1
        replica = self.original
        cluster = InProcessCluster(self.original)
        manifest = back_up(replica, self.repository, f"s{self.snapshots}")
        # During the recovery, the cluster fills the unfinished indexes of the original.
        original = describe_database(replica, "people")
        # The random commands bypassed API validation, which would reject some of their preserved sections.
        with mock.patch("quiesce_node.api.databases.validate_alter_request"):
            recover_whole(cluster, RecoveryPoint(self.repository, manifest), target_database="copy")
        copy = describe_database(replica, "copy")
        former = FormerDatabases.FromString(replica.state.store.engine.get(META, keys.FORMER_DATABASES) or b"")
        if any(database.name == "people" for database in former.databases):
            # The copy also skips the ids of earlier databases of that name. The numbers are big-endian.
            positions = copy.pop("positions")
            assert all(positions[key] >= position for key, position in original.pop("positions").items())
            assert copy.pop("next cluster") >= original.pop("next cluster")
        assert copy == original


TestRecoveredHistories = RecoveredHistories.TestCase
TestRecoveredHistories.settings = histories.HISTORY_SETTINGS


def test_record_exceeding_the_index_key_budget_is_recovered(
    site: ClusterWithSnapshot, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.replica.apply_ok(alter(entries.new_index("Person", "city", kind="NOTUNIQUE")))
    site.manifest = back_up(site.replica, site.repository, "s2")
    # Enough for one key.
    monkeypatch.setattr(write_budget, "STORED_KEYS_WORK", 6_000)
    site.run(target_database="copy")
    assert describe_database(site.replica, "copy") == describe_database(site.replica, "people")


def test_dropped_database_continues_after_its_last_ids(site: ClusterWithSnapshot) -> None:
    """dolthub/dolt#8272: a table came back with its counter at 1."""
    records = site.replica.read_bodies(PEOPLE)
    for _ in range(2):
        position, cluster = site.take_ids()
        site.drop_database("people")
        site.replica.reopen()
        assert site.run().records == 3
        assert site.replica.read_bodies(PEOPLE) == records
        assert site.take_ids() == (position + 1, cluster + 1)


def test_replace_keeps_the_old_database_and_its_latest_ids(site: ClusterWithSnapshot) -> None:
    taken = []

    def write_until_the_last_moment(proposed: Command) -> None:
        if proposed.HasField("publish_recovered"):
            taken.append(site.take_ids())

    site.log.before_apply = write_until_the_last_moment
    report = site.run(replace=True)
    assert site.list_names() == ["people", report.whole_database.replaced_database]
    assert (report.records, report.whole_database.replaced_records) == (3, 4)
    assert len(site.replica.read_bodies(PEOPLE, report.whole_database.replaced_database)) == 4
    assert site.take_ids() == (taken[0][0] + 1, taken[0][1] + 1)


def test_replace_invalidates_all_earlier_record_versions(site: ClusterWithSnapshot) -> None:
    """This also holds for a record that is unchanged since the snapshot, and after a second replacement."""
    old_versions = [1, 2, 3]
    for _ in range(2):
        site.run(replace=True)
        for _ in range(3):
            for version in old_versions:
                assert site.replica.write(update(PEOPLE, 2, body("Person"), version)).failure.reason == "STALE_VERSION"
            old_versions.append(site.replica.write(update(PEOPLE, 2, body("Person"))).write.written[0].version - 1)


@pytest.mark.parametrize("cause", ["another cluster", "forgotten"])
def test_each_recovery_skips_ids_if_the_used_ids_are_unknown(site: ClusterWithSnapshot, cause: str) -> None:
    site.lineage = Lineage("staging" if cause == "another cluster" else "c1", "c1")
    position, cluster = site.take_ids()
    for _ in range(2):
        site.drop_database("people")
        if cause == "forgotten":
            for _ in range(FORMER_DATABASES):
                site.replica.apply_ok(entries.new_database("x"), command(drop_database={"name": "x"}))
        site.run()
        new_position, new_cluster = site.take_ids()
        assert new_position > position + used_ids.POSITION_JUMP // 2
        assert cluster + used_ids.CLUSTER_JUMP // 2 < new_cluster < MAX_CLUSTER_ID // 2
        position = new_position


def test_ids_of_a_dropped_and_forgotten_replacement_are_not_reused(site: ClusterWithSnapshot) -> None:
    site.run(replace=True)
    position, _ = site.take_ids()
    site.drop_database("people")
    for _ in range(FORMER_DATABASES):
        site.replica.apply_ok(entries.new_database("x"), command(drop_database={"name": "x"}))
    site.run()
    assert site.take_ids()[0] > position


def test_list_of_former_databases_is_bounded_in_bytes(
    site: ClusterWithSnapshot, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(used_ids, "FORMER_DATABASES_BYTES", 30)
    for name in "abcdefgh":
        site.replica.apply_ok(entries.new_database(name), command(drop_database={"name": name}))
    stored = site.replica.state.store.engine.get(META, keys.FORMER_DATABASES) or b""
    assert 0 < len(stored) <= 30
    assert FormerDatabases.FromString(stored).databases[-1].name == "h"


def test_dry_run_and_taken_name_change_nothing(site: ClusterWithSnapshot) -> None:
    before = dump_store(site.replica.state.store)
    report = site.run(replace=True, dry_run=True)
    assert (report.records, report.whole_database.replaced_database) == (3, "people")
    with pytest.raises(RecoveryTargetExists):
        site.run()
    assert dump_store(site.replica.state.store) == before


def test_concurrently_created_target_database_is_not_overwritten(site: ClusterWithSnapshot) -> None:
    site.log.before_apply = lambda proposed: (
        proposed.HasField("publish_recovered") and site.replica(entries.new_database("new"))
    )
    with pytest.raises(RecoveryTargetExists):
        site.run(target_database="new")
    assert "Person" not in [definition.name for definition in site.databases["new"].definition.classes]


@pytest.mark.parametrize("fault", ["changed body", "lost record", "owner without the key", "missing owner"])
def test_database_that_differs_from_the_snapshot_is_not_published(site: ClusterWithSnapshot, fault: str) -> None:
    def spoil(proposed: Command) -> None:
        for fill in (operation.fill for operation in proposed.write.operations):
            if fault == "changed body":
                fill.bodies[-1] = body("Person", name="Mallory")
            elif fault == "lost record":
                del fill.positions[-1], fill.versions[-1], fill.bodies[-1]
        for owner in proposed.set_key_owners.owners:
            owner.position = {"owner without the key": 2, "missing owner": 99}.get(fault, owner.position)

    site.log.before_apply = spoil
    with pytest.raises(RecoveredDatabaseDiffers):
        site.run(replace=True)
    assert site.list_names() == ["people"]


def test_damaged_page_publishes_nothing(site: ClusterWithSnapshot) -> None:
    point_rows = site.repository.read_table(site.manifest).rows
    [pack] = [path for path in (site.directory / "repository" / "packs").rglob("*") if path.is_file()]
    data = bytearray(pack.read_bytes())
    data[point_rows[-1].offset + point_rows[-1].stored_length // 2] ^= 1
    pack.chmod(0o600)
    pack.write_bytes(data)
    with pytest.raises(DamagedObject):
        site.run(replace=True)
    assert site.list_names() == ["people"]


def test_unfinished_import_in_a_snapshot_is_refused(site: ClusterWithSnapshot) -> None:
    site.replica.apply_ok(entries.new_database("half", importing=True))
    with pytest.raises(DatabaseIncomplete):
        recover_whole(
            site,
            RecoveryPoint(site.repository, back_up(site.replica, site.repository, "s2")),
            database="half",
            target_database="new",
        )


def test_batch_above_the_budget_is_split(site: ClusterWithSnapshot, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_budget, "WRITE_WORK", 0)
    site.run(target_database="copy")
    assert describe_database(site.replica, "copy") == describe_database(site.replica, "people")


def test_settled_attempt_cannot_publish(site: ClusterWithSnapshot) -> None:
    """The attempt is paused after its last check, while another coordinator takes over."""

    def take_over(proposed: Command) -> None:
        if proposed.HasField("publish_recovered"):
            site.replica.apply_ok(command(drop_database={"name": proposed.publish_recovered.database}))

    site.log.before_apply = take_over
    with pytest.raises(UnknownDatabase):
        site.run(replace=True)
    assert site.list_names() == ["people"]


def test_settling_drops_earlier_attempts_and_finds_the_published_one(site: ClusterWithSnapshot) -> None:
    class Fenced(RecordingAttempt):
        async def check_ownership(self) -> None:
            raise JobTakenOver(job_id=self.job_id)

    for number in (1, 2):
        with pytest.raises(JobTakenOver):
            site.run(Fenced("recovery-x", number), replace=True)
    assert site.settle("recovery-x", 1) is None
    assert sorted(site.replica.state.store.state.databases) == ["$recovery-x-2", "people"]
    report = site.run(RecordingAttempt("recovery-x", 3), replace=True)
    assert site.settle("recovery-x", 3) == report
    assert sorted(site.replica.state.store.state.databases) == ["people", "people_replaced_x"]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"database": "people", "new_name": "new"}, "DATABASE_NOT_IMPORTING"),
        ({"new_name": "system"}, "DATABASE_EXISTS"),
        ({"new_name": "a b"}, "INVALID_DATABASE_NAME"),
        ({"new_name": "people", "replaced_name": "people"}, "DATABASE_EXISTS"),
        ({"new_name": "people", "replaced_name": "hidden"}, "DATABASE_EXISTS"),
        ({"new_name": "hidden", "replaced_name": "new"}, "DATABASE_IMPORTING"),
    ],
)
def test_refused_publication_changes_nothing(site: ClusterWithSnapshot, fields: dict[str, Any], reason: str) -> None:
    site.replica.apply_ok(entries.new_database("hidden", importing=True))
    request = database_recovery_pb2.PublishRecoveredRequest(
        **{"database": "hidden", **fields}, source={"next_positions": {1: 5}}
    )
    assert site.replica.apply_refused(command(publish_recovered=request))[0] == reason
