"""Queries on snapshots and their diff, with real daemons: the same rows as after a restore, and the rights."""

import os
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from random import Random

import pytest

from dev.harness.cli import quiesce, refused
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import RID, Client
from quiesce.client import Coordinator
from quiesce.errors import (
    InvalidStatement,
    NotAllowed,
    NotAuthenticated,
    PassphraseRequired,
    QuiesceError,
    SnapshotDeleted,
    StatementNotSupported,
    UnfitValue,
    UnknownRepository,
)
from quiesce.records import Row
from quiesce.sql.point_queries import query_point_database
from quiesce.sql.rows import SqlRow
from quiesce_core.repository import open_repository
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from tests.compat.interop.sql_generator import INDEXES, SCHEMA, SqlGenerator
from tests.compat.interop.sql_pair import create_engine_records
from tests.compat.interop.sql_rows import format_row
from tests.support.e2e.people import write_people
from tests.support.e2e.production import Production

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]
QUERY_COUNT = int(os.environ.get("QUERIES") or 500)
SEEDS = (1, 2)


def fill_generated_database(client: Client, seed: int) -> list[RID]:
    name = f"generated{seed}"
    client.create_database(name)
    for statement in ("CREATE CLASS V IF NOT EXISTS", "CREATE CLASS E IF NOT EXISTS", *SCHEMA, *INDEXES):
        # Only OrientDB takes the number of record clusters.
        client.database(name).command(statement.partition(" CLUSTERS ")[0])
    return create_engine_records(
        lambda text: [{"rid": str(record.rid)} for record in client.database(name).command(text).records], Random(seed)
    )


def run_or_refuse(query: Callable[[str], Iterable[SqlRow | Row]], text: str) -> list[str] | type[QuiesceError]:
    try:
        return list(map(format_row, query(text)))
    except (InvalidStatement, StatementNotSupported, UnfitValue) as error:
        return type(error)


def test_generated_queries_give_the_rows_of_a_restored_cluster(tmp_path: Path) -> None:
    """`QUERIES=10000` runs more of them."""
    with Cluster(tmp_path / "old", size=1) as old:
        with old.client() as client, old.backups() as backups:
            rids = {seed: fill_generated_database(client, seed) for seed in SEEDS}
            backups.create().wait()
            for seed in SEEDS:
                client.database(f"generated{seed}").command("UPDATE T SET i = 77")
        options = {"repository": str(old.repository)}
        with Cluster(tmp_path / "new", size=1, await_restore=True, coordinator_options=options) as new:
            new.wait_until_awaiting_restore()
            until(lambda: quiesce("snapshots", "--coordinator", new.coordinator_address).code == 0, 60, "it answers")
            with new.snapshots() as snapshots:
                snapshots.restore("latest", new.members)
            new.wait_until_serving()
            repository = open_repository(old.repository)
            point = RecoveryPoint(repository, find_snapshot(repository, "latest"))
            verdicts = Counter[str]()
            with (
                new.client() as restored,
                Coordinator(old.coordinator_address, **get_daemon_credentials()) as coordinator,
            ):
                for seed in SEEDS:
                    name = f"generated{seed}"
                    generator = SqlGenerator(Random(seed), rids[seed])
                    served = coordinator.snapshot_records.open("latest", name)
                    direct = point.open_database(name)
                    for text in (generator.query() for _ in range(QUERY_COUNT // len(SEEDS))):
                        rows = run_or_refuse(served.query, text)
                        assert rows == run_or_refuse(partial(query_point_database, direct), text), text
                        expected = run_or_refuse(restored.database(name).query, text)
                        # An index may skip the record whose value makes a scan fail.
                        is_excused = rows is UnfitValue and isinstance(expected, list)
                        assert rows == expected or is_excused, text
                        verdicts[
                            "excused" if is_excused else "rows" if isinstance(rows, list) and rows else "none"
                        ] += 1
    print(verdicts)
    assert verdicts["rows"] > QUERY_COUNT / 2
    assert verdicts["excused"] <= QUERY_COUNT / 100


def test_users_read_only_their_databases_and_are_audited(production: Production) -> None:
    site = production
    addresses = [f"{production.subnet}.{number}:7100" for number in (1, 2)]
    with site.connect_application() as application:
        application.database("orders").command("DELETE FROM Person")
        write_people(application, 20_000, database="orders")
        first_id = site.back_up()
        application.database("orders").command("UPDATE Person SET name = 'Oops' WHERE number IN [5, 15000]")
    tokens = {}
    for name, *options in (
        ("analyst", "--role", "reader", "--database", "orders"),
        ("night", "--role", "backup", "--role", "operator"),
    ):
        site.run("users", "create", name, "--no-password", *options)
        tokens[name] = site.run("users", "tokens", "create", name).strip()
    # A user has no credentials for the buckets.
    analyst = {"QUIESCE_TOKEN": tokens["analyst"], "AWS_SHARED_CREDENTIALS_FILE": os.devnull}
    query = ("console", "--snapshot", "latest", "-c", "SELECT name FROM Person WHERE number = 15000", "--database")
    for repository in ("default", "offsite"):
        assert "Person 15000" in site.run(*query, "orders", "--repository", repository, **analyst)
    for database in ("people", "system", "missing"):
        refused(site.try_run(*query, database, **analyst), NotAllowed, database)
    refused(site.try_run(*query, "orders", QUIESCE_TOKEN=tokens["night"]), NotAllowed, "read")
    second_id = site.back_up()
    for other in ((), (second_id,)):
        answer = site.try_run("snapshots", "diff", first_id, *other, "--database", "orders", "--fields", **analyst)
        assert "name: Person 15000 -> Oops" in answer.output, answer.error
        assert "0 added, 0 removed, 2 changed, 19,998 unchanged" in answer.output
    assert site.try_run("snapshots", "diff", "latest", "--database", "orders", **analyst).code == 0

    save = ("snapshots", "save", first_id, "orders.snapshot")
    refused(site.try_run(*save, **analyst), PassphraseRequired, "--plain")
    refused(site.try_run(*save, "--plain", "--database", "people", **analyst), NotAllowed, "people")
    refused(site.try_run(*save, "--plain", QUIESCE_TOKEN=tokens["night"]), NotAllowed, "read")
    assert "Databases: orders. 20,000 records" in site.run(*save, "--plain", **analyst)
    assert site.try_run("snapshots", "diff", "orders.snapshot", first_id, "--database", "orders", **analyst).code == 0
    assert site.run_json(*save, "--plain", "--overwrite")["databases"] == ["orders", "people"]
    restored = site.run_json("restore", "orders.snapshot", "--data", "copy", "--nodes", "1")
    original = site.run_json("snapshots", "show", first_id)["manifest"]
    assert (restored["content_id"], restored["users"], restored["policies"]) == (original["content_id"], None, [])

    with Coordinator(addresses, ca=site.application_ca, token=tokens["analyst"]) as coordinator:
        assert [list(snapshot.databases) for snapshot in coordinator.snapshot_records.list()] == [["orders"]] * 2
        with pytest.raises(UnknownRepository):
            coordinator.snapshot_records.open("latest", "orders", repository=site.s3.address("foreign"))
        orders = coordinator.snapshot_records.open(first_id, "orders")
        for position in range(30):
            list(orders.query(f"SELECT FROM #6:{position}"))

        def list_audited_gets() -> list[str]:
            lines = site.run("users", "audit", "--user", "analyst", "--output", "wide").splitlines()
            return [line for line in lines if "SnapshotRecords/Get" in line]

        until(lambda: bool(list_audited_gets()), 60, "the read is in the audit log")
        [entry] = list_audited_gets()
        assert first_id in entry
        assert "orders" in entry
        assert "NOT_ALLOWED" in site.run("users", "audit", "--user", "night", "--output", "wide")

        # A scan continues at the other coordinator.
        rows = orders.query("SELECT number FROM Person")
        numbers = [next(rows)["number"]]
        first_coordinator = site.hosts[f"{site.subnet}.1"].daemons["coordinator"]
        first_coordinator.kill()
        assert [*numbers, *(row["number"] for row in rows)] == list(range(20_000))
        site.start(first_coordinator)
        site.wait_for_coordinator()

        site.run("snapshots", "delete", first_id, "--yes")
        with pytest.raises(SnapshotDeleted):
            list(orders.query("SELECT FROM #6:30"))
        orders = coordinator.snapshot_records.open("latest", "orders")
        site.run("users", "tokens", "revoke", "--user", "analyst")

        def is_refused() -> bool:
            try:
                list(orders.query("SELECT FROM #6:30"))
            except NotAuthenticated:
                return True
            return False

        until(is_refused, 60, "the open snapshot refuses the revoked token")
