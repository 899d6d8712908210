"""Recoveries in a production setup: the runbook's commands, rights, auditing, history, files, and later backups."""

import contextlib
import json
import os
import re
import shlex
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cli import quiesce, refused
from dev.harness.cluster import Cluster
from dev.harness.paths import ROOT
from dev.harness.waiting import until
from quiesce import RID, Client, create, update
from quiesce.client import Coordinator
from quiesce.client.blocking.coordinator import Recoveries
from quiesce.errors import (
    ConfirmationRequired,
    DamagedSnapshotFile,
    DatabaseNotInSnapshot,
    InvalidRequest,
    NotAllowed,
    RecoveryTargetExists,
    SnapshotFileLocked,
    StaleVersion,
    UnknownJob,
    UploadGone,
    WrongCluster,
)
from quiesce.internal.v1.database_recovery_pb2 import PublishRecoveredRequest
from quiesce.rpc.conversion import to_protos
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED
from tests.support.client.daemon_calls import connect_daemon_calls
from tests.support.e2e.people import DATABASE, LONG_PAUSE_S, advanced, check_all, contents, hammer, person
from tests.support.e2e.production import NAME, Production, turn_on_in_production


@contextlib.contextmanager
def connect_as(site: Production, user: str, *options: str) -> Iterator[Recoveries]:
    site.run("users", "create", user, "--no-password", *options)
    coordinators = [f"{address}:7100" for address, host in site.hosts.items() if "coordinator" in host.daemons]
    with Coordinator(
        coordinators, ca=site.application_ca, token=site.run("users", "tokens", "create", user).strip()
    ) as coordinator:
        yield coordinator.recoveries


def read_bodies(client: Client, database: str) -> dict[Any, bytes]:
    return {rid: body for rid, (_, body) in contents(client, database).items()}


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.promise("P16")
def test_database_recovery_succeeds_under_concurrent_writes(production: Production) -> None:
    site = production
    with site.connect_application() as client:
        original = contents(client, "orders")
        snapshot_id = site.back_up()
        writers = hammer(client, 1, LONG_PAUSE_S)

        orders = client.database("orders")
        newest = orders.write([create(person(100), class_name="Person")])[0].rid
        client.drop_database("orders")
        refused(site.try_run("recover", "latest", "--database", "orders"), ConfirmationRequired, snapshot_id)
        refused(
            site.try_run("recover", "latest", "--database", "none", "--yes"),
            DatabaseNotInSnapshot,
            snapshot_id,
        )
        assert "20 records" in site.run("recover", "latest", "--database", "orders", "--dry-run")
        assert [database.name for database in client.raw.list_databases()] == ["people"]
        first = site.run_json("recover", "latest", "--database", "orders", "--yes")
        assert (first["state"], first["recovery"]["report"]["records"]) == ("succeeded", 20)
        assert first["recovery"]["request"]["snapshot_id"] == snapshot_id
        assert contents(client, "orders") == original
        following = orders.write([create(person(100), class_name="Person")])[0].rid
        assert following.position == newest.position + 1
        refused(
            site.try_run("recover", "latest", "--database", "orders", "--yes"),
            RecoveryTargetExists,
            "--replace",
        )

        second = site.run_json("recover", "latest", "--database", "orders", "--replace", "--yes")
        replaced = second["recovery"]["report"]["whole_database"]["replaced_database"]
        assert len(contents(client, replaced)) == 21
        assert read_bodies(client, "orders") == {rid: body for rid, (_, body) in original.items()}
        with pytest.raises(StaleVersion):
            orders.write([update(min(original), {"@class": "Person"}, expected_version=1)])

        check_rights(site, client, first["id"])
        advanced(writers)
        writers[0].end()
        assert not writers[0].failures
        check_all(writers, contents(client))

        # The next backup confirms the checksums of all replicas, and the history outlives the daemons.
        site.restart()
        later_id = site.back_up()
        recovered = contents(client, "orders")
        site.run("recover", later_id, "--database", "orders", "--as", "again", "--yes")
        assert contents(client, "again") == recovered
        site.run("drill")
        assert first["id"] in site.run("jobs")
        assert "succeeded" in site.run("jobs", "show", first["id"])
        assert "Recovered 20 records" in site.run("jobs", "show", "--watch", first["id"])
        assert "succeeded" in site.run("jobs", "cancel", first["id"])


def check_rights(site: Production, client: Client, foreign_job_id: str) -> None:
    with connect_as(site, "backups", "--role", "backup") as recoveries, pytest.raises(NotAllowed, match="restore"):
        recoveries.run("latest", "orders", target_database="copy").wait()
    limited = ("--role", "operator", "--database", "people", "--database", "copy")
    with connect_as(site, "olga", *limited) as recoveries:
        for database, target in (("orders", "copy"), ("people", "orders"), ("people", "system")):
            with pytest.raises(NotAllowed, match="in database"):
                recoveries.run("latest", database, target_database=target, replace=True).wait()
        with pytest.raises(NotAllowed, match="read"):
            recoveries.run("latest", "people", where="name = 'Ada'", dry_run=True).wait()
        with pytest.raises(InvalidRequest, match="whole"):
            recoveries.run("latest", "people", classes=["Person"], replace=True).wait()
        with pytest.raises(UnknownJob):
            recoveries.cancel(foreign_job_id)
        job = recoveries.run("latest", "people", target_database="copy").wait().proto
        assert (job.state, job.user) == (JOB_STATE_SUCCEEDED, "olga")
        assert to_protos(recoveries.list()) == [job]
    with pytest.raises(NotAllowed, match="coordinate"):
        connect_daemon_calls(client).publish_recovered(PublishRecoveredRequest(database="copy", new_name="mine"))

    def list_audited_results() -> set[str]:
        entries = json.loads(site.run("users", "audit", "--output", "json"))["entries"]
        own = [entry for entry in entries if entry["user"] == "olga"]
        return {
            f"{entry['call']} {entry['result']} {entry['subject'].get('target_database', '')}".strip() for entry in own
        }

    expected = {"Recoveries/Run OK copy", "Recoveries/Job OK copy", "Recoveries/Run NOT_ALLOWED"}
    until(lambda: list_audited_results() >= expected, 30, "the audit log has the calls")


def read_table_commands(table_index: int) -> dict[str, list[str]]:
    """Return the arguments of each command in a table of the guide, by the first cell of its row."""
    table = (ROOT / "docs" / "runbooks" / "wrong-data.md").read_text().split("|\n\n")[table_index] + "|"
    rows = re.findall(r"^\| (.+) \| `quiesce (.+)` \|$", table, re.MULTILINE)
    return {mistake: shlex.split(command.replace("SNAPSHOT", "latest")) for mistake, command in rows}


def create_hub(client: Client) -> RID:
    """Create a vertex with 1,000 edges, and return its id."""
    orders = client.database("orders")
    orders.create_class("Customer", extends="V")
    hub, *others = (written.rid for written in orders.write([create({}, class_name="Customer")] * 1_001))
    # One statement creates 500 edges at most.
    for half in (others[:500], others[500:]):
        orders.command(f"CREATE EDGE E FROM {hub} TO [{', '.join(map(str, half))}]")
    return hub


@pytest.mark.timeout(1_800)
@pytest.mark.promise("P16", fault="wrong statements and drops")
@pytest.mark.long
def test_each_disaster_in_the_guide_takes_one_command(production: Production) -> None:
    site = production
    commands = read_table_commands(1)
    with site.connect_application() as client:
        hub = create_hub(client)
        site.run("backup")
        original = read_documents(client)
        writers = hammer(client, 2)

        # The whole database comes last, because its parts then need a later snapshot.
        for mistake, statement in (
            ("dropped class", "DROP CLASS Person"),
            ("wrong update", "UPDATE Person SET name = 'wrong' WHERE number < 10"),
            ("deleted record", f"DELETE VERTEX {hub}"),
            ("dropped database", "DROP DATABASE"),
        ):
            site.run("console", "--database", "orders", "--yes", "-c", statement)
            assert statement == "DROP DATABASE" or read_documents(client) != original
            site.run(*commands.pop(mistake), "--yes")
            assert read_documents(client) == original, mistake
            advanced(writers, 1)

        staging = ("--staging", *site.format_host_options(9), "--repository", site.s3.address("staging"))
        site.run("init", "staging", "--from-kit", str(site.kit), *staging)
        site.deploy("staging")
        site.run("context", "use", "staging")
        site.run("restore", "latest", "--repository", "source")
        client.database("orders").write([create({"number": 20, "name": "Newer than staging"}, class_name="Person")])
        site.run("--context", NAME, "backup")
        site.wait_for_coordinator()
        site.run("recover", "latest", "--repository", "source", "--database", "orders", "--replace", "--yes")
        statements = "SELECT name FROM Person WHERE number = 20; CHECK DATABASE"
        assert "Newer than staging" in site.run("console", "--database", "orders", "-c", statements)

        assert not commands, "each row of the table needs a case"
        for writer in writers:
            writer.end()
            assert not writer.failures
        check_all(writers, contents(client))


@pytest.mark.long
@pytest.mark.timeout(1_800)
def test_each_disaster_in_the_guide_loses_no_write_with_continuous_backup(production: Production) -> None:
    site = production
    commands = read_table_commands(0)
    commands |= {mistake: ["undo", "STATEMENT"] for mistake in ("wrong update", "deleted record")}
    turn_on_in_production(site)
    with site.connect_application() as client:
        # No snapshot has these records.
        hub = create_hub(client)
        for mistake, statement in (
            ("wrong update", "UPDATE Person SET name = 'wrong'"),
            ("deleted record", f"DELETE VERTEX {hub}"),
            ("dropped class", "DROP CLASS Person"),
            ("everything since 10:00", "UPDATE Customer SET name = 'nonsense'"),
            ("dropped database", "DROP DATABASE"),
        ):
            client.database("orders").write([create({"name": mistake}, class_name="Customer")])
            expected = read_documents(client)
            # The clocks of the nodes are this clock, but log time has a resolution of its own.
            time.sleep(1)
            values = {"10:00": datetime.now(UTC).isoformat(timespec="milliseconds")}
            time.sleep(1)
            site.run("console", "--database", "orders", "--yes", "-c", statement)
            values["STATEMENT"] = site.run_json("history", "--database", "orders")["statements"][-1]["id"]
            site.run(*(values.get(argument, argument) for argument in commands.pop(mistake)), "--yes")
            assert read_documents(client) == expected, mistake
            if statement.startswith("DELETE VERTEX"):
                assert "deleted" in site.run("history", "--database", "orders", "--record", str(hub))
    assert not commands, "each row of the table needs a case"


def read_documents(client: Client) -> dict[RID, Any]:
    return {record.rid: record.document() for record in client.database("orders").scan()}


@pytest.mark.long
@pytest.mark.timeout(900)
def test_console_saves_a_file_and_restores_it(cluster: Cluster, people: Client, tmp_path: Path) -> None:
    # More than one window of the upload, also after the compression.
    for number in range(9):
        people.database(DATABASE).write([create(person(number, noise=os.urandom(1 << 19).hex()), class_name="Person")])
    original = read_bodies(people, DATABASE)
    # OrientDB's manual uses this extension.
    file = tmp_path / "people.zip"
    passphrase = tmp_path / "passphrase"
    passphrase.write_text("a passphrase for this test")
    addresses = ("--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address)
    console = ("console", *addresses, "--database", DATABASE, "--passphrase-file", str(passphrase))
    saved = quiesce(*console, "--yes", "-c", f"BACKUP DATABASE {file}; DELETE FROM Person")
    assert saved.code == 0, saved.error
    assert "not a ZIP archive" in saved.output + saved.error
    refused(quiesce(*console, "-c", f"RESTORE DATABASE {file}; LIST CLASSES"), ConfirmationRequired, "replaces")
    restored = quiesce(*console, "--yes", "-c", f"RESTORE DATABASE {file}; CHECK DATABASE")
    assert restored.code == 0, restored.error
    assert read_bodies(people, DATABASE) == original

    # The coordinator makes the checks of the command again.
    cut = tmp_path / "cut.snapshot"
    names = [database.name for database in people.raw.list_databases(all=True)]
    cut.write_bytes(file.read_bytes()[:100_000])
    with Coordinator(cluster.coordinator_address) as coordinator:
        for path, error in ((file, SnapshotFileLocked), (cut, DamagedSnapshotFile)):
            responses = coordinator.recoveries.upload(path, passphrase=passphrase.read_text().upper())
            upload_id = next(response.upload_id for response in responses if response.upload_id)
            with pytest.raises(WrongCluster):
                coordinator.recoveries.run("", DATABASE, upload_id=upload_id, expected_cluster_id="another").wait()
            with pytest.raises(error, match=path.name):
                coordinator.recoveries.run("", DATABASE, upload_id=upload_id, replace=True).wait()
            assert list(responses) == []
            with pytest.raises(UploadGone):
                coordinator.recoveries.run("", DATABASE, upload_id=upload_id, dry_run=True).wait()
    assert [database.name for database in people.raw.list_databases(all=True)] == names
