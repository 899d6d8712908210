"""Partial recoveries and drill assertions in a production setup: rights, concurrent clients, crashes, later backups."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from dev.harness.cli import refused
from dev.harness.waiting import until
from quiesce import RID, Client, create
from quiesce.errors import (
    ConfirmationRequired,
    DrillFailed,
    NotAllowed,
    PartOfOtherDatabase,
    QuiesceError,
    RecordsConflict,
    RecoveryUnfinished,
)
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT, Operation, Put
from quiesce_core.base import failpoints
from tests.support.e2e.people import LONG_PAUSE_S, advanced, check_all, contents, hammer, person
from tests.support.e2e.production import POLICY, Production
from tests.support.e2e.site_data import DATABASE, create_token, read_documents

pytestmark = pytest.mark.timeout(1_800)
RECOVER = ("recover", "latest", "--database", DATABASE)
EDGES = 1_000
# Too many records for a single write.
ITEMS = 10_500


def fill_database(client: Client) -> tuple[RID, list[RID]]:
    """Create a vertex with edges to many others, and a large class. Return the vertex and the others."""
    database = client.database(DATABASE)
    database.create_class("City", extends="V")
    database.create_class("Road", extends="E")
    database.create_class("Item", properties={"number": "INTEGER"})
    database.create_index("Item", ["number"], unique=True)
    hub, *cities = (written.rid for written in database.write([create({}, class_name="City")] * (EDGES + 1)))
    for half in (cities[::2], cities[1::2]):
        database.command(f"CREATE EDGE Road FROM {hub} TO [{', '.join(map(str, half))}]")
    for numbers in (range(0, ITEMS, 2), range(1, ITEMS, 2)):
        database.write([create({"number": number}, class_name="Item") for number in numbers])
    return hub, cities


@contextmanager
def keep_adding_edges(client: Client, source: RID, target: RID) -> Iterator[list[Any]]:
    """Provide the list of the edges that a thread creates, and of its errors."""
    results: list[Any] = []
    ended = threading.Event()

    def add_edges() -> None:
        while not ended.wait(1):
            try:
                results.extend(client.database(DATABASE).command(f"CREATE EDGE Road FROM {source} TO {target}").records)
            except QuiesceError as error:
                results.append(error)

    thread = threading.Thread(target=add_edges)
    thread.start()
    try:
        yield results
    finally:
        ended.set()
        thread.join()


@pytest.mark.promise("P16", fault="records are deleted")
@pytest.mark.long
def test_partial_recovery_succeeds_under_concurrent_writes(production: Production) -> None:
    site = production
    with site.connect_application() as client:
        hub, cities = fill_database(client)
        site.back_up()
        writers = hammer(client, 1, LONG_PAUSE_S)
        check_deleted_vertex(site, client, hub, cities)
        check_wrong_update(site, client)
        check_dropped_class_with_takeover(site, client)
        advanced(writers)
        writers[0].end()
        assert not writers[0].failures
        check_all(writers, contents(client))
        assert "consistent" in site.run("console", "--database", DATABASE, "-c", "CHECK DATABASE")

        # The next backup compares the checksums of all replicas with the pages that the recoveries have stamped.
        site.restart()
        site.back_up()
        site.run(*RECOVER, "--as", "copy", "--yes")
        assert contents(client, "copy") == contents(client, DATABASE)
        refused(site.try_run(*RECOVER, "--as", "copy", "--class", "Person", "--yes"), PartOfOtherDatabase, "--as")


def check_deleted_vertex(site: Production, client: Client, hub: RID, cities: list[RID]) -> None:
    database = client.database(DATABASE)
    old_hub = database.get([hub])[hub]
    old_roads = read_documents(client, "Road")
    database.command(f"DELETE VERTEX {hub}")
    refused(site.try_run(*RECOVER, "--record", str(hub)), ConfirmationRequired, "2,001 records")
    assert site.run(*RECOVER, "--record", str(hub), "--dry-run").count("\nrelink ") == EDGES
    with keep_adding_edges(client, cities[0], cities[1]) as newer_edges:
        result = site.run_json(*RECOVER, "--record", str(hub).removeprefix("#"), "--yes")
    part = result["recovery"]["report"]["part"]
    assert (part["put_back"], part["relinked"], part["atomic"]) == (EDGES + 1, EDGES, True)
    assert database.get([hub])[hub].body == old_hub.body
    newer_ids = [edge.rid for edge in newer_edges]
    assert read_documents(client, "Road").keys() == {*old_roads, *newer_ids}
    assert database.get(cities[:1])[cities[0]].get("out_Road", []) == newer_ids
    assert "Nothing to recover" in site.run(*RECOVER, "--record", str(hub))


def check_wrong_update(site: Production, client: Client) -> None:
    operator = create_token(site, "olga", "operator")
    old = read_documents(client, "Person")
    database = client.database(DATABASE)
    database.command("UPDATE Person SET name = 'secret'")
    part = ("--class", "Person")
    overwrite = ("--on-conflict", "overwrite", "--yes")
    refused(site.try_run(*RECOVER, *part, "--yes"), RecordsConflict, "20 records")
    assert "name: secret -> Person 3" in site.try_run(*RECOVER, *part, "--dry-run").output
    site.run(*RECOVER, *part, "--where", "number < 5", *overwrite)
    assert sum(document == old[rid] for rid, document in read_documents(client, "Person").items()) == 5

    # An operator can recover records, but learns nothing about their values.
    refused(site.try_run(*RECOVER, *part, "--where", "number < 5", *overwrite, **operator), NotAllowed, "read")
    database.command("DELETE FROM Person WHERE number = 17")
    rival = database.write([create(person(17), class_name="Person")])[0].rid
    answer = site.try_run(*RECOVER, *part, *overwrite, **operator)
    assert (answer.code, f"{rival} has the same key" in answer.output) == (0, True)
    database.command(f"DELETE FROM {rival}")
    answers = [answer, *(site.try_run(*RECOVER, *part, *overwrite, *more, **operator) for more in (["--dry-run"], []))]
    assert not any("secret" in answer.output + answer.error or "Person 1" in answer.error for answer in answers)
    assert read_documents(client, "Person") == old

    put = Put(cluster=rival.cluster, position=rival.position, kind=RECORD_KIND_DOCUMENT, body=b'{"@class":"Person"}')
    with pytest.raises(NotAllowed, match="restore"):
        database.write([Operation(put=put)])

    def list_audited_puts() -> set[str]:
        entries = json.loads(site.run("users", "audit", "--output", "json"))["entries"]
        return {entry["result"] for entry in entries if entry["call"] == "Records/Put"}

    # Retried attempts add further results: STALE_VERSION after a newer edge, or CANCELLED on a slow machine.
    until(lambda: list_audited_puts() >= {"OK", "NOT_ALLOWED"}, 30, "the audit log has the writes")


def check_dropped_class_with_takeover(site: Production, client: Client) -> None:
    """The coordinator dies after the first step of a large part. The rest needs `--force` without a change log."""
    old = read_documents(client, "Item")
    paused = site.operator / "paused"
    first_host, second_host = (host for host in site.hosts.values() if "coordinator" in host.daemons)
    first = first_host.daemons["coordinator"]
    second = second_host.daemons["coordinator"]
    client.database(DATABASE).drop_class("Item")
    first.kill()
    second.kill()
    first_host.environment[failpoints.ENVIRONMENT] = f"recovery.part.write.after@{paused}"
    first.start()
    del first_host.environment[failpoints.ENVIRONMENT]
    site.wait_for_coordinator()
    answer = site.try_run(*RECOVER, "--class", "Item", "--yes", "--detach", "--output", "json")
    assert "not atomic" in answer.output, answer.error
    until(paused.exists, 120, "the first step is written")
    first.kill()
    assert 0 < len(read_documents(client, "Item")) < ITEMS
    site.start(second)
    site.wait_for_coordinator()
    job_id = json.loads(answer.output.splitlines()[-1])["id"]
    refused(site.try_run("jobs", "show", "--watch", job_id), RecoveryUnfinished, "writes are unknown", "--force")
    site.run(*RECOVER, "--class", "Item", "--yes", "--force")
    assert read_documents(client, "Item") == old
    assert len(client.database(DATABASE).lookup("Item.number", [[ITEMS - 1]])[0]) == 1


@pytest.mark.long
def test_drills_check_the_assertions_of_their_policy(production: Production) -> None:
    site = production
    operator = create_token(production, "olga", "operator")
    has_people = f"--assert={DATABASE}:SELECT count(*) > 0 FROM Person"
    refused(site.try_run("policies", "update", POLICY, has_people, **operator), NotAllowed, "read")
    refused(site.try_run("drill", has_people, **operator), NotAllowed, "read")
    site.run("policies", "update", POLICY, has_people)
    site.run("policies", "update", POLICY, "--keep-last", "4", "--yes", **operator)
    site.back_up()
    assert "assert" in [part["step"] for part in site.run_json("drill", "--policy", POLICY)["drill"]["parts"]]

    with site.connect_application() as client:
        client.database(DATABASE).command("DELETE FROM Person")
    site.restart()
    snapshot_id = site.back_up()
    refused(site.try_run("drill", "--policy", POLICY, **operator), DrillFailed, "it is false")
    until(lambda: "ALARM" in site.run("policies"), 30, "the policy raises its alarm")
    assert "Verified: never" in " ".join(site.run("snapshots", "show", snapshot_id).split())

    queries = ("name.asInteger() + name.charAt(name) > 0 FROM Person", "name FROM Person", "true FROM V")
    answer = site.try_run("drill", *(f"--assert=people:SELECT {query}" for query in queries))
    refused(answer, DrillFailed, "3 of 3 assertions")
    assert "Person 0" not in answer.error + site.run("jobs", "list", "--kind=drill", "--output", "json", **operator)
