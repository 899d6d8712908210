"""The promises about requests: what callers may send, and that they never get a wrong answer."""

import contextlib
import json
import os
from typing import Any

import grpc
import pytest

from dev.harness.cli import refused
from dev.harness.cluster import open_blocking_channel
from dev.harness.paths import EXAMPLES
from dev.harness.waiting import until
from quiesce import Client, create, errors
from quiesce.limits import MESSAGE_BYTES
from quiesce.v1.records_pb2 import OpenViewRequest, Operation, WriteRequest
from quiesce_coordinator.health.conditions import ConditionKind
from quiesce_core.orientdb.compare import compare_exports
from tests.support.e2e.people import contents, person
from tests.support.e2e.production import Production
from tests.support.e2e.site_data import create_token


@pytest.mark.promise("P10")
@pytest.mark.parametrize("version", ["1.3", "3.2.34"])
def test_export_of_orientdb_comes_back_without_loss(site: Production, version: str) -> None:
    original = EXAMPLES / f"all-types-{version}.json.gz"
    name = f"version{version[0]}"
    site.run("import", str(original), "--database", name)
    site.run("export", name, f"{name}.json.gz")
    assert compare_exports(original, site.operator / f"{name}.json.gz").listed == []


@pytest.mark.promise("P12", fault="a duplicate key, and a truncated export")
def test_bad_input_is_named_and_leaves_nothing_behind(site: Production, application: Client, database: str) -> None:
    before = contents(application, database)
    with pytest.raises(errors.DuplicateKey, match=r"Person\.number"):
        application.database(database).write([create(person(number), class_name="Person") for number in (500, 5)])
    assert contents(application, database) == before

    (site.operator / "cut.json.gz").write_bytes((EXAMPLES / "all-types-3.2.34.json.gz").read_bytes()[:-200])
    refused(site.try_run("import", "cut.json.gz", "--database", "cut"), errors.TruncatedExport, "cut.json.gz")
    application.create_database("cut")


@pytest.mark.promise("P13", fault="a request above the size limit, and one with millions of operations")
def test_huge_requests_are_refused_and_the_nodes_serve(site: Production, application: Client, database: str) -> None:
    head = WriteRequest(database=database).SerializeToString()
    empty_operation = WriteRequest(operations=[Operation()]).SerializeToString()
    metadata = (("authorization", f"Bearer {site.application_token}"),)

    def send_to_leader(count: int) -> grpc.StatusCode | None:
        with open_blocking_channel(site.members[site.leader()], ca=site.application_ca) as channel:
            write: Any = channel.unary_unary("/quiesce.v1.Records/Write")
            with pytest.raises(grpc.RpcError) as refusal:
                write(head + empty_operation * count, metadata=metadata, timeout=60, wait_for_ready=True)
        # A node that has lost the leadership does not read the request.
        return None if refusal.value.code() == grpc.StatusCode.UNAVAILABLE else refusal.value.code()

    assert until(lambda: send_to_leader(MESSAGE_BYTES)) == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert until(lambda: send_to_leader(4_000_000)) == grpc.StatusCode.INVALID_ARGUMENT
    assert all(daemon.running for daemon in site.daemons)
    application.database(database).write([create(person(20), class_name="Person")])


@pytest.mark.promise("P14", fault="calls without a token, and without the right")
def test_nothing_is_read_changed_or_deleted_without_the_right(site: Production, database: str) -> None:
    with Client(site.addresses, ca=site.application_ca, token="") as stranger, pytest.raises(errors.NotAuthenticated):
        contents(stranger, database)
    reader = create_token(site, "rita", "reader")
    operator = create_token(site, "olga", "operator")
    console = ("console", "--yes", "--database", database, "-c")
    refused(site.try_run(*console, "SELECT FROM Person", **operator), errors.NotAllowed)
    refused(site.try_run(*console, "DELETE FROM Person", **reader), errors.NotAllowed)
    refused(site.try_run("backup", **reader), errors.NotAllowed)
    assert "Person 19" in site.run(*console, "SELECT FROM Person", **reader)


@pytest.mark.promise("P18")
def test_statement_has_the_meaning_of_orientdb_or_is_refused(application: Client, database: str) -> None:
    """tests/compat/interop asks the real OrientDB."""
    handle = application.database(database)
    handle.command("UPDATE Person REMOVE name WHERE number BETWEEN 3 AND 4")
    rows = handle.query("SELECT number FROM Person WHERE name IS NULL OR number > 18 ORDER BY number DESC")
    assert [row["number"] for row in rows] == [19, 4, 3]
    with pytest.raises(errors.StatementNotSupported, match="MATCH"):
        list(handle.query("MATCH {class: Person, as: p} RETURN p"))


@pytest.mark.promise("P22", fault="a reader opens views on every node until it is refused")
def test_greedy_reader_leaves_views_for_the_application(site: Production, application: Client, database: str) -> None:
    metadata = (("authorization", f"Bearer {create_token(site, 'greedy', 'reader')['QUIESCE_TOKEN']}"),)
    request = OpenViewRequest(database=database).SerializeToString()
    views = []

    def open_views(channel: Any) -> None:
        for _ in range(1_000):
            views.append(
                channel.unary_stream("/quiesce.v1.Records/OpenView")(request, metadata=metadata, wait_for_ready=True)
            )
            next(views[-1])

    with contextlib.ExitStack() as channels:
        for address in site.members.values():
            with pytest.raises(grpc.RpcError) as refusal:
                open_views(channels.enter_context(open_blocking_channel(address, ca=site.application_ca)))
            assert refusal.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        with application.database(database).transaction() as transaction:
            assert transaction.command("UPDATE Person SET seen = true").count == 20
        assert not views[0].done(), "the application had to wait until the reader's views expired"


@pytest.mark.promise("P24", fault="the MANIFEST of a store loses its end")
@pytest.mark.timeout(600)
def test_damaged_node_gives_no_wrong_answer_and_repairs_itself(
    site: Production, application: Client, database: str
) -> None:
    expected = contents(application, database)
    host = site.hosts[f"{site.subnet}.3"]
    host.daemons["node"].stop()
    [manifest] = host.data.glob("store/*/MANIFEST-*")
    os.truncate(manifest, manifest.stat().st_size - 400)
    host.daemons["node"].start()

    def is_repaired() -> bool:
        assert all(contents(application, database) == expected for _ in site.hosts)
        conditions = json.loads(site.try_run("status", "--output", "json").output)["conditions"]
        return [condition["kind"] for condition in conditions if condition["subject"] == "3"] == [
            ConditionKind.NODE_REPAIRED
        ]

    until(is_repaired, 200, "the status reports the repair", every_s=1)
    until(lambda: not site.try_run("backup", "--full", "--node", "3").code, 120, "the new store gives a backup")
