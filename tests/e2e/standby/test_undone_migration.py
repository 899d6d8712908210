"""Everything that follows a cluster also follows the undo of a migration: a standby, a watch, the archive, a backup."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.archiving import CONTINUOUS_POLICY, turn_on, wait_until_restorable
from dev.harness.cli import refused
from dev.harness.cluster import Cluster
from dev.harness.standby import wait_for_indexes, wait_for_standby
from quiesce import Client, create
from quiesce.errors import ConfirmationRequired, InvalidRequest, UnknownSnapshot
from quiesce.limits import INDEX_BUILD_BATCH_RECORDS
from quiesce.records import RID
from tests.robustness.undos.migration_state import State
from tests.support.e2e.people import DATABASE, advanced, check_all, contents, hammer, make_database
from tests.support.e2e.shop import Shop

MIGRATION = (
    "CREATE PROPERTY Person.mail STRING",
    "UPDATE Person SET mail = 'unknown' WHERE number < 20",
    "ALTER PROPERTY Person.mail MIN 3",
    "DROP CLASS Order",
    "CREATE INDEX Person.mail NOTUNIQUE",
    "CREATE CLASS Invoice",
    "INSERT INTO Invoice SET total = 1",
)


@pytest.fixture
def primary(tmp_path: Path) -> Iterator[Cluster]:
    """A primary with three nodes, so that the replicas can confirm each other's checksums."""
    with Cluster(tmp_path / "primary", size=3) as cluster:
        with cluster.client() as client:
            make_database(client, 20)
        turn_on(cluster)
        yield cluster


def read_state(client: Client) -> State:
    """Return a database without the records of the application, whose numbers start at a million."""
    records = [record for record in client.database(DATABASE).scan() if record.get("number", 0) < 1_000_000]
    return State.read(client.raw.get_definition(DATABASE), records)


def follow_watch(client: Client, after: str | None, last_statement_id: int, ids: set[RID]) -> list[str]:
    """Apply a watch to a set of record ids, until an index has returned. Return that statement's schema changes."""
    schema_changes = []
    for event in client.database(DATABASE).watch(after=after):
        ids.update(record.rid for record in event.records if record.action == "create")
        ids.difference_update(record.rid for record in event.records if record.action == "delete")
        if event.statement_id == last_statement_id and event.schema_change:
            schema_changes.append(event.schema_change)
            if "create index Order.number" in event.schema_change:
                return schema_changes
    raise AssertionError


@pytest.mark.long
@pytest.mark.promise("P20", "P21")
def test_standby_watch_archive_and_next_snapshot_follow_an_undone_migration(primary: Cluster, standby: Cluster) -> None:
    shop = Shop(primary)
    shop.run("users", "create", "migrator", "--no-password", "--role=developer")
    token = shop.run("users", "tokens", "create", "migrator").strip()
    with primary.client() as client, Client(primary.addresses, token=token, timeout=60) as migrator:
        database = client.database(DATABASE)
        for sql in ("CREATE CLASS Order", "CREATE PROPERTY Order.number INTEGER", "CREATE INDEX Order.number UNIQUE"):
            database.command(sql)
        # With this many records, the index is built in the background, on the primary and then on the standby.
        numbers = range(INDEX_BUILD_BATCH_RECORDS + 1)
        database.write([create({"number": number}, class_name="Order") for number in numbers])
        writers = hammer(client, 1)
        advanced(writers)
        marked = read_state(client)

        shop.run("restore-points", "create", "before-migration")
        for sql in MIGRATION:
            migrator.database(DATABASE).command(sql)
        scan = database.scan()
        watched_ids = {record.rid for record in scan}

        undo = ("undo", "--since", "before-migration", "--user", "migrator", "--database", DATABASE)
        refused(shop.try_run("undo", "--since", "before-migration", "--yes"), InvalidRequest, "--user", "--database")
        refused(shop.try_run("undo", "--since", "before-migraton", "--user", "migrator", "--yes"), UnknownSnapshot)
        refused(shop.try_run(*undo), ConfirmationRequired, "not atomic")
        answer = shop.try_run(*undo, "--yes")
        assert not answer.code, answer
        assert "not atomic" in answer.error
        advanced(writers)
        writers[0].end()
        assert not writers[0].failures
        check_all(writers, contents(client))
        assert read_state(client) == marked

        schema_changes = follow_watch(client, scan.watch_token, int(answer.output.split()[-1], 16), watched_ids)
        assert "drop class Invoice" in schema_changes[1]
        assert watched_ids - set(writers[0].acknowledged.values()) == set(marked.list_names("record"))

        wait_for_standby(primary, standby)
        wait_for_indexes(standby)
        with standby.client() as standby_client:
            assert read_state(standby_client) == marked
            assert contents(standby_client) == contents(client)
            assert len(list(standby_client.database(DATABASE).query("SELECT FROM Order WHERE number = 7"))) == 1

        backup = json.loads(shop.run("backup", "--policy", CONTINUOUS_POLICY, "--output", "json").splitlines()[-1])
        assert sorted(backup["backup"]["confirmed_nodes"]) == [1, 2, 3]
        wait_until_restorable(primary)
        # The drill restores the new snapshot, and proves that the previous one and the archive lead to it.
        drill = json.loads(shop.run("drill", "--output", "json").splitlines()[-1])
        assert drill["drill"]["proven_from_snapshot_id"]
        shop.run("recover", "--at", "end", "--database", DATABASE, "--as", "copy", "--yes")
        assert contents(client, "copy") == contents(client)
