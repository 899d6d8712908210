"""State other than records: which parts a snapshot contains, and which parts a restore excludes."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from quiesce.errors import ExitCode, IndexNotRestored, InvalidRequest
from quiesce.v1 import databases_pb2 as db
from quiesce.v1.node_pb2 import RestoreExclusions
from quiesce_cli.terminal.main import run
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.manifest import Manifest
from quiesce_core.snapshot.omissions import NEVER_INCLUDED
from quiesce_core.snapshot.pages import DATABASE_PAGE
from quiesce_node.state.pending import PendingChanges
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META, RECORDS
from quiesce_node.worker.walk import TallyMismatch
from tests.support.nodes import entries
from tests.support.nodes.directories import list_open_files
from tests.support.nodes.entries import Replica, alter, body, command, create, new_class, new_database, new_index
from tests.support.nodes.restored import back_up, new_replica, restore_replica
from tests.support.repository.verification import verify_snapshot

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return open_repository(tmp_path / "repository", create=True)


@pytest.fixture
def people(tmp_path: Path) -> Iterator[Replica]:
    """A database with class A in record cluster 6."""
    replica = new_replica(tmp_path / "original")
    replica.apply_ok(new_database(), alter(new_class("A")))
    yield replica
    replica.state.close()


def back_up_and_restore(replica: Replica, repository: Repository) -> Replica:
    back_up(replica, repository, "s1")
    return restore_replica(replica.directory.parent / "restored", repository, "s1")


def restore_arguments(repository: Repository) -> list[str]:
    data = Path(repository.location).parent / "new"
    return ["restore", "s1", f"--repository={repository.location}", f"--data={data}", "--nodes=1"]


def printed_options(error: str) -> list[str]:
    match = re.search(r"[Aa]dd `(--without-.*?)` to restore", " ".join(error.split()))
    assert match, error
    return shlex.split(match[1])


def take_over_dictionary_keys(replica: Replica) -> None:
    """Give key `a` to the lower record id, and delete key `b` with its owner."""
    replica.apply_ok(alter(new_index("A", "k", kind="DICTIONARY")))
    replica.write(*(create("A", k=key) for key in "xabb"))
    replica.write(entries.update(6, 0, body("A", k="a")), entries.delete(6, 3))
    assert replica.read_index("A.k") == [(b"\x02a\x00\x00", 6, 0)]


@pytest.mark.parametrize(
    "change", [db.SchemaChange(drop_class="A"), db.SchemaChange(reserve_ids=db.ReserveIds(cluster=20))]
)
def test_used_and_reserved_cluster_ids_are_not_used_again(
    people: Replica, repository: Repository, change: db.SchemaChange
) -> None:
    people.apply_ok(alter(change))
    clusters = [
        replica.apply_ok(alter(new_class("Salary")))[0].database.clusters[-1].id
        for replica in (back_up_and_restore(people, repository), people)
    ]
    assert clusters[0] == clusters[1] > 6


def test_positions_of_a_dropped_cluster_continue(people: Replica, repository: Repository) -> None:
    people.write(create("A"), create("A"))
    people.apply_ok(alter(new_class("B"), db.SchemaChange(drop_class="A")))
    again = db.SchemaChange(create_cluster=db.RecordCluster(id=6, name="again"))
    assert back_up_and_restore(people, repository).apply_ok(alter(again))[0].database.clusters[6].next_position == 2


def test_database_ids_continue_although_system_is_new(people: Replica, repository: Repository, tmp_path: Path) -> None:
    people.apply_ok(
        new_database("system"), new_database("gone"), command(drop_database=db.DropDatabaseRequest(name="gone"))
    )
    manifest = back_up(people, repository, "s1")
    repository.publish_manifest(replace(manifest, snapshot_id="s2", policies=[]))
    replica = restore_replica(tmp_path / "restored", repository, "s2")
    assert replica.apply_refused(new_database("system"))[0] == "DATABASE_EXISTS"
    # `people`, `system` and `gone` used ids 1 to 3.
    assert replica.apply_ok(new_database("next"))[0].database.id == 4


def test_dictionary_keys_keep_their_owners(people: Replica, repository: Repository) -> None:
    take_over_dictionary_keys(people)
    assert back_up_and_restore(people, repository).read_index("A.k") == people.read_index("A.k")
    verify_snapshot(repository, "s1")


@pytest.mark.parametrize("damaged_value", [b'"y"', b"[{}"])
def test_damaged_record_reaches_no_owner_page(people: Replica, repository: Repository, damaged_value: bytes) -> None:
    """The record's page is unchanged since the last backup, but owner pages are computed from the records on disk."""
    take_over_dictionary_keys(people)
    back_up(people, repository, "s1")
    engine = people.state.store.engine
    key, value = next(engine.scan(RECORDS, *keys.get_cluster_range(1, 6)))
    batch = engine.create_batch()
    engine.add_changes(batch, {RECORDS: {key: value.replace(b'"a"', damaged_value)}})
    engine.write(batch)
    with pytest.raises(TallyMismatch, match="record cluster 6"):
        back_up(people, repository, "s2")


def test_a_change_of_one_owner_uploads_one_owner_page(people: Replica, repository: Repository) -> None:
    people.apply_ok(alter(new_index("A", "k", kind="DICTIONARY")))
    people.write(*(create("A", k=str(number // 2)) for number in range(4000)))
    people.write(*(entries.delete(6, position) for position in range(1, 4000, 4)))
    first = back_up(people, repository, "s1")
    assert sum(row.cluster == DATABASE_PAGE for row in repository.read_table(first).rows) == 5
    people.write(entries.delete(6, 3))
    # The page of the record, and its owner page.
    assert back_up(people, repository, "s2").totals.pages_uploaded == 2


@pytest.mark.parametrize("people", [(2,), (3,)], indirect=True)
@pytest.mark.parametrize("oversize", [3.4028234e38, -3.4028234e38])
def test_the_largest_float_restores(people: Replica, repository: Repository, oversize: float) -> None:
    [outcome] = people.apply_ok(alter(new_class("B", oversize=oversize)))
    with back_up_and_restore(people, repository).state.store.open_view() as view:
        assert view.get_database("people").classes == outcome.database.classes


def test_show_and_restore_name_what_is_left_out(people: Replica, repository: Repository, capsys: Capture) -> None:
    people.write(create("A", k="same"), create("A", k="same"))
    people.apply_ok(entries.alter_in_steps(new_index("A", "k"), new_index("A", "n")))
    people.build_index()
    back_up(people, repository, "s1")
    for arguments in (
        ["snapshots", "show", "s1", f"--repository={repository.location}"],
        restore_arguments(repository),
    ):
        assert run(arguments) == 0
        printed = " ".join(capsys.readouterr().out.split())
        assert "index `A.k` of database `people`: its build had failed" in printed
        assert "index `A.n` of database `people`: it was being built" in printed
        assert "DICTIONARY" not in printed
    assert printed.count("Left out:") == 3, "users and two indexes"
    assert NEVER_INCLUDED["sessions"] not in printed


def test_json_of_a_restore_lists_what_no_backup_has(people: Replica, repository: Repository, capsys: Capture) -> None:
    back_up(people, repository, "s1")
    assert run([*restore_arguments(repository), "--dry-run", "--output=json"]) == 0
    printed = capsys.readouterr().out
    assert all(text in printed for text in NEVER_INCLUDED.values())


@pytest.mark.parametrize("value", ["a", ["not", "a", "string"]])
def test_an_index_that_cannot_be_built_is_named_with_its_option(
    people: Replica, repository: Repository, capsys: Capture, value: object
) -> None:
    take_over_dictionary_keys(people)
    index = new_index("A", "name")
    index.create_index.name = "it's $A/name"
    index.create_index.nulls_ignored = True
    people.apply_ok(alter(index))
    people.write(create("A", name="a"), create("A", name="b"))
    # No accepted write can cause this, but an older version with different key rules can leave such records.
    engine = people.state.store.engine
    batch = engine.create_batch()
    record = keys.RECORD_HEADER.pack(1, entries.DOCUMENT) + body("A", name=value)
    key = keys.RECORD.pack(1, 6, 5)
    checksums = PendingChanges(engine).compute_updated_checksums({key: record}, {key: engine.get(RECORDS, key)})
    engine.add_changes(batch, {RECORDS: {key: record}, META: checksums})
    engine.write(batch)
    back_up(people, repository, "s1")

    # The exception and its frames still exist, but the store must be closed.
    with pytest.raises(IndexNotRestored) as failure:
        restore_replica(people.directory.parent / "failed", repository, "s1")
    assert list_open_files(people.directory.parent / "failed") == [], failure

    assert run(restore_arguments(repository)) == ExitCode.REFUSED
    error = capsys.readouterr().err
    assert ("`people`" in error, "#6:5" in error, "batch" in error) == (True, True, False)
    assert not (people.directory.parent / "new").exists()

    assert run([*restore_arguments(repository), *printed_options(error)]) == 0
    assert "index `people/it's $A/name` (--without-index)" in capsys.readouterr().out
    replica = Replica(people.directory.parent / "new" / "node-1")
    assert (replica.read_bodies(6), replica.read_index("A.k")) == (people.read_bodies(6), people.read_index("A.k"))
    assert [
        index.id for index in replica.apply_ok(alter(new_index("A", "z", kind="NOTUNIQUE")))[0].database.indexes
    ] == [
        1,
        3,
    ]


def test_a_dictionary_is_left_out_with_its_owners(people: Replica, repository: Repository, tmp_path: Path) -> None:
    take_over_dictionary_keys(people)
    back_up(people, repository, "s1")
    replica = restore_replica(tmp_path / "new", repository, "s1", RestoreExclusions(indexes=["people/A.k"]))
    assert entries.dump_store(replica.state.store)[INDEXES] == []


def three_databases(replica: Replica, repository: Repository) -> Manifest:
    replica.apply_ok(new_database("shop$1"), new_database("zoo"))
    for name in ("people", "shop$1", "zoo"):
        replica.write(create("V", name=name), database=name)
    return back_up(replica, repository, "s1")


@pytest.mark.parametrize("cluster", [DATABASE_PAGE, 4])
def test_a_damaged_database_is_named_with_its_option(
    people: Replica, repository: Repository, capsys: Capture, cluster: int
) -> None:
    table = repository.read_table(three_databases(people, repository))
    # All databases share this pack.
    [pack] = [Path(repository.location, storage.format_pack_name(pack.hex())) for pack in table.packs]
    row = next(row for row in table.rows if (row.database, row.cluster) == (1, cluster))
    data = bytearray(pack.read_bytes())
    data[row.offset + row.stored_length - 2] ^= 1
    pack.write_bytes(data)

    assert run(restore_arguments(repository)) == ExitCode.DAMAGED
    options = printed_options(capsys.readouterr().err)
    assert options == ["--without-database", "shop$1"]
    assert run([*restore_arguments(repository), *options]) == 0
    assert "database `shop$1` (--without-database)" in capsys.readouterr().out
    replica = Replica(people.directory.parent / "new" / "node-1")
    assert sorted(replica.state.store.state.databases) == ["people", "zoo"]
    assert replica.read_bodies(4, "zoo") == people.read_bodies(4, "zoo")


def test_a_database_that_reads_back_differently_is_named(
    people: Replica, repository: Repository, capsys: Capture
) -> None:
    # A record beyond the next position, as in an old snapshot with a page of another history.
    engine = people.state.store.engine
    people.write(create("A"))
    batch = engine.create_batch()
    engine.add_changes(batch, {META: {keys.counters_key(1, 6): keys.COUNTERS_VALUE.pack(0, 1)}})
    engine.write(batch)
    three_databases(people, repository)
    assert run(restore_arguments(repository)) == ExitCode.DAMAGED
    options = printed_options(capsys.readouterr().err)
    assert options == ["--without-database", "people"]
    assert run([*restore_arguments(repository), *options]) == 0


@pytest.mark.parametrize(
    "exclusions",
    [RestoreExclusions(databases=["x"]), RestoreExclusions(indexes=["x/A.k"]), RestoreExclusions(indexes=["people/x"])],
)
def test_an_unknown_exclusion_is_refused(
    people: Replica, repository: Repository, tmp_path: Path, exclusions: RestoreExclusions
) -> None:
    back_up(people, repository, "s1")
    with pytest.raises(InvalidRequest, match="x` to exclude"):
        restore_replica(tmp_path / "new", repository, "s1", exclusions)
