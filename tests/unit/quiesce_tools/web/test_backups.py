"""The backups in the status page."""

from __future__ import annotations

from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest

from quiesce.errors import UnknownRepository
from quiesce.text import clock_ms
from quiesce.v1.backup_pb2 import Job, JobState
from quiesce.v1.node_pb2 import CheckpointPosition
from quiesce.v1.snapshot_pb2 import SnapshotSummary
from quiesce_tools.web.backups import BackupReader


async def test_a_manual_backup_to_another_repository_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    now_ms = clock_ms()
    jobs = [
        Job(id=name, snapshot_id=name, repository=f"/{name}", state=JobState.JOB_STATE_SUCCEEDED, started_ms=now_ms)
        for name in ("offsite", "removed")
    ]

    async def list_jobs(limit: int) -> list[Job]:
        return jobs[:limit]

    async def list_policies() -> list[object]:
        return []

    async def list_snapshots(repository: str) -> list[SnapshotSummary]:
        if repository == "/removed":
            raise UnknownRepository(repository=repository, known="default, offsite")
        found = SnapshotSummary(id="offsite", complete=True, log_position=CheckpointPosition(time_ms=now_ms))
        return [found] if repository == "/offsite" else []

    reader = BackupReader("127.0.0.1:1", {"ca": "", "token": "", "insecure": False})
    monkeypatch.setattr(reader, "_backups", SimpleNamespace(list=list_jobs))
    monkeypatch.setattr(reader, "_policies", SimpleNamespace(list=list_policies))
    monkeypatch.setattr(reader, "_snapshots", SimpleNamespace(list=list_snapshots))
    found = await reader.read_overview(None, ZoneInfo("UTC"))
    assert found["answer"].parts[0] == "Yes, to "
    assert [(one["id"], one["repository"]) for one in found["snapshots"]] == [("offsite", "/offsite")]
    assert "removed" not in str(found["answer"].notes)
