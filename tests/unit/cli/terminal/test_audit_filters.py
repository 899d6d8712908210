"""A filter of `quiesce users audit` that names nothing is an error, not an empty result."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from quiesce import models
from quiesce.errors import NotAllowed, NotInAuditLog
from quiesce.v1.audit_pb2 import AuditEntry
from quiesce_cli.terminal.commands.access import audit
from quiesce_cli.terminal.main import run
from quiesce_core.snapshot.manifest import build_snapshot_id


@pytest.fixture
def client(monkeypatch):
    old_entries = [
        AuditEntry(user="former", subject={"database": "dropped"}, result="OK"),
        AuditEntry(user="former", subject={"user": "formr"}, result="UNKNOWN_USER"),
    ]
    client = Mock()
    client.audit.list_entries = lambda since=None: [] if since else list(map(models.AuditEntry.from_proto, old_entries))
    client.users.list.return_value = [SimpleNamespace(name="idle")]
    client.raw.list_databases.return_value = [SimpleNamespace(name="shop")]
    monkeypatch.setattr(audit, "connect_cluster", lambda *_: client)
    return client


@pytest.mark.usefixtures("client")
def test_names_of_the_past_and_the_present_are_known():
    for known in ("--user=former", "--user=idle", "--about=dropped", "--about=shop", "--about=idle"):
        assert run(["users", "audit", "--since", "yesterday 14:00", known]) == 0
    assert run(["users", "audit", "--about", build_snapshot_id(10**12, 1)]) == 0
    for unknown in ("--user=formr", "--user=shop", "--about=shp"):
        assert run(["users", "audit", unknown]) == NotInAuditLog.exit_code


def test_auditor_needs_no_right_to_list_users_or_databases(client):
    client.users.list.side_effect = client.raw.list_databases.side_effect = NotAllowed(user="auditor", right="users")
    assert run(["users", "audit", "--user=former"]) == 0
