"""JSON and YAML of commands: scripts rely on these names, so a change of this file breaks scripts of users."""

import io
import json
from types import SimpleNamespace

import pytest
import yaml

from quiesce.client.blocking import coordinator as blocking
from quiesce.rpc.conversion import to_model
from quiesce.v1.jobs_pb2 import JobEvent, JobProgress
from quiesce.v1.snapshots_pb2 import SnapshotDetails
from quiesce_cli.terminal import main
from quiesce_cli.terminal.output import Output
from tests.support.tools.output import JOB, POLICY, StubClient, make_snapshot_summary

SNAPSHOT = {
    "id", "content_id", "cluster_id", "cluster_name", "node_id", "started_ms", "started", "ended_ms", "ended", "pages",
    "bytes_downloaded", "delta_pages",
    "pages_uploaded", "records", "bytes_raw", "bytes_uploaded", "databases", "complete", "verified_ms", "verified",
    "policy", "requested_by", "label", "pinned", "damage", "log_position", "protection",
}  # fmt: skip
BACKUP = {
    "id", "state", "step", "kind", "backup", "snapshot_id", "repository", "policy", "started_ms", "started",
    "ended_ms", "ended", "events", "error",
}  # fmt: skip
PLAN = {
    "spec", "copies", "paused", "running", "job_id", "next_ms", "next", "last_success_ms", "last_success",
    "last_verified_ms", "last_verified", "failures", "alarm", "last_error", "verified_age_ms", "drill", "events",
}  # fmt: skip


def capture_output(arguments: list[str]) -> str:
    out = io.StringIO()
    main.cli.main(arguments, prog_name="quiesce", obj=Output(out=out, err=io.StringIO()), standalone_mode=False)
    return out.getvalue()


def test_a_list_is_one_object_with_the_plural_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking, "Snapshots", StubClient(list=[make_snapshot_summary(0), make_snapshot_summary(1)]))
    [line] = capture_output(["snapshots", "-o", "json"]).splitlines()
    found = json.loads(line)
    assert found.keys() == {"type", "snapshots"}
    assert found["type"] == "result"
    assert [one.keys() for one in found["snapshots"]] == [SNAPSHOT] * 2
    assert yaml.safe_load(capture_output(["snapshots", "-o", "yaml"])) == found


def test_single_object_has_top_level_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking, "Backups", StubClient(get=JOB))
    found = json.loads(capture_output(["jobs", "show", JOB.id, "-o", "json"]))
    assert found.keys() >= {"type", *BACKUP}
    assert (found["id"], found["state"], found["error"]["reason"]) == (JOB.id, "cancelled", "UNAVAILABLE")


def test_a_change_names_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking, "Policies", StubClient(update=POLICY))
    found = json.loads(
        capture_output(["policies", "update", "nightly", "--pause", "--coordinator=localhost:1", "-o", "json"])
    )
    assert found.keys() >= {"type", "target", *PLAN}
    assert found["target"] == {"context": None, "addresses": "localhost:1"}


def test_a_long_command_prints_messages_and_progress_first(monkeypatch: pytest.MonkeyPatch) -> None:
    progress = JobProgress(job=JOB)
    progress.events.append(JobEvent(at_ms=1, step="snapshot", text="x"))
    progress.progress.total = 2
    progress.progress.unit = "pages"
    monkeypatch.setattr(blocking, "Backups", StubClient(get=JOB, watch=iter([progress])))
    monkeypatch.setattr(blocking, "Snapshots", StubClient(get=SnapshotDetails(summary=make_snapshot_summary(0))))
    lines = [json.loads(line) for line in capture_output(["jobs", "show", "--watch", "x", "-o", "json"]).splitlines()]
    assert [line["type"] for line in lines] == ["message", "message", "progress", "result"]
    assert lines[1].keys() == {"type", "text", "job_id", "event"}
    assert lines[2].keys() >= {"type", "title", "done", "total", "unit", "elapsed_s", "left_s"}
    assert lines[3]["snapshot"].keys() >= SNAPSHOT


def test_backup_prints_its_steps_and_storage_details_only_in_wide_output(monkeypatch: pytest.MonkeyPatch) -> None:
    progress = JobProgress(job=JOB)
    progress.events.extend([JobEvent(at_ms=1, step="propose", text="x")] * 20)
    progress.job.backup.reread_reason = "a wrong stamp"
    progress.job.backup.drain_reason = "node 3 is down"
    progress.job.attempts = 2
    progress.progress.total = 2
    monkeypatch.setattr(blocking, "Backups", StubClient(create=SimpleNamespace(watch=lambda: [to_model(progress)])))
    monkeypatch.setattr(blocking, "Snapshots", StubClient(get=SnapshotDetails(summary=make_snapshot_summary(0))))
    brief = io.StringIO()
    wide = io.StringIO()
    for stream, options in ((brief, []), (wide, ["-o", "wide"])):
        arguments = ["backup", "--coordinator=localhost:1", *options]
        main.cli.main(arguments, prog_name="quiesce", obj=Output(out=stream, err=stream), standalone_mode=False)
    assert "propose" not in brief.getvalue()
    assert wide.getvalue().count("propose") == 20
    for detail in ("Log position", "page"):
        assert detail not in brief.getvalue()
        assert detail in wide.getvalue()
    assert "which was not drained (node 3 is down). This was attempt 2" in brief.getvalue()


def test_an_error_is_an_object_on_standard_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(["snapshots", "--repository", "/does/not/exist", "-o", "json"]) != 0
    shown = capsys.readouterr()
    assert shown.out == ""
    assert json.loads(shown.err).keys() == {"type", "reason", "message", "exit_code", "fields"}
