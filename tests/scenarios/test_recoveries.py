"""Recoveries of whole databases as deployed: rights, audit, history, damage, and life afterwards."""

from __future__ import annotations

import json
from typing import Any

import pytest

from quiesce import Client, Recoveries, create, update
from quiesce.errors import (
    ConfirmationRequired,
    DatabaseNotInSnapshot,
    InvalidRequest,
    NotAllowed,
    RecoveryTargetExists,
    StaleVersion,
    UnknownJob,
)
from quiesce.v1.database_pb2 import PublishRecoveredRequest
from quiesce.v1.recovery_pb2 import RECOVERY_STATE_SUCCEEDED
from tests.scenarios.cli import refused
from tests.scenarios.daemon import until
from tests.scenarios.people import advanced, check_all, contents, hammer, person
from tests.scenarios.production import Production


def connect_as(site: Production, user: str, *options: str) -> Recoveries:
    site.run("users", "create", user, "--no-password", *options)
    coordinators = [f"{address}:7100" for address, host in site.hosts.items() if "coordinator" in host.daemons]
    return Recoveries(coordinators, ca=site.application_ca, token=site.run("users", "token", user).strip())


def read_bodies(client: Client, database: str) -> dict[Any, bytes]:
    return {rid: body for rid, (_, body) in contents(client, database).items()}


@pytest.mark.long
@pytest.mark.timeout(900)
def test_whole_database_comes_back_while_others_serve(production: Production) -> None:
    site = production
    with site.connect_application() as client:
        original, snapshot_id = contents(client, "orders"), site.back_up()
        writers = hammer(client, 1)

        [(newest, _)] = client.write("orders", [create(person(100), class_name="Person")])
        client.drop_database("orders")
        refused(site.try_run("recover", "latest", "--database", "orders"), ConfirmationRequired, snapshot_id)
        refused(site.try_run("recover", "latest", "--database", "none", "--yes"), DatabaseNotInSnapshot, snapshot_id)
        assert "20 records" in site.run("recover", "latest", "--database", "orders", "--dry-run")
        assert [database.name for database in client.list_databases()] == ["people"]
        first = site.run_json("recover", "latest", "--database", "orders", "--yes")
        assert (first["state"], first["records"], first["snapshot_id"]) == ("succeeded", 20, snapshot_id)
        assert contents(client, "orders") == original
        [(following, _)] = client.write("orders", [create(person(100), class_name="Person")])
        assert following.position == newest.position + 1
        refused(site.try_run("recover", "latest", "--database", "orders", "--yes"), RecoveryTargetExists, "--replace")

        replaced = site.run_json("recover", "latest", "--database", "orders", "--replace", "--yes")["replaced_database"]
        assert len(contents(client, replaced)) == 21
        assert read_bodies(client, "orders") == {rid: body for rid, (_, body) in original.items()}
        with pytest.raises(StaleVersion):
            client.write("orders", [update(min(original), {"@class": "Person"}, expected_version=1)])

        check_rights(site, client, first["id"])
        advanced(writers)
        writers[0].end()
        assert not writers[0].failures
        check_all(writers, contents(client))

        # The next backup confirms the checksums of all replicas, and the history outlives the daemons.
        site.restart()
        later_id, recovered = site.back_up(), contents(client, "orders")
        site.run("recover", later_id, "--database", "orders", "--as", "again", "--yes")
        assert contents(client, "again") == recovered
        site.run("drills", "run")
        assert first["id"] in site.run("jobs")
        assert "succeeded" in site.run("jobs", "show", first["id"])
        assert "Recovered 20 records" in site.run("jobs", "watch", first["id"])
        assert "succeeded" in site.run("jobs", "cancel", first["id"])


def check_rights(site: Production, client: Client, foreign_job_id: str) -> None:
    with connect_as(site, "backups", "--role", "backup") as recoveries, pytest.raises(NotAllowed, match="restore"):
        list(recoveries.run("latest", "orders", target="copy"))
    limited = ("--role", "operator", "--database", "people", "--database", "copy")
    with connect_as(site, "olga", *limited) as recoveries:
        for database, target in (("orders", "copy"), ("people", "orders"), ("people", "system")):
            with pytest.raises(NotAllowed, match="in database"):
                list(recoveries.run("latest", database, target=target, replace=True))
        with pytest.raises(NotAllowed, match="read"):
            list(recoveries.run("latest", "people", where="name = 'Ada'", dry_run=True))
        with pytest.raises(InvalidRequest, match="whole"):
            list(recoveries.run("latest", "people", classes=["Person"], replace=True))
        with pytest.raises(UnknownJob):
            recoveries.cancel(foreign_job_id)
        job = list(recoveries.run("latest", "people", target="copy"))[-1].recovery
        assert (job.state, job.user) == (RECOVERY_STATE_SUCCEEDED, "olga")
        assert recoveries.list() == [job]
    with pytest.raises(NotAllowed, match="coordinate"):
        client.admin.publish_recovered(PublishRecoveredRequest(database="copy", new_name="mine"))

    def list_audited_results() -> set[str]:
        entries = json.loads(site.run("audit", "--output", "json"))["entries"]
        own = [entry for entry in entries if (entry["user"], entry["call"]) == ("olga", "Recoveries/Run")]
        return {f"{entry['result']} {entry['subject'].get('target', '')}".strip() for entry in own}

    until(lambda: list_audited_results() >= {"OK copy", "NOT_ALLOWED"}, 30, "the audit log has the calls")
