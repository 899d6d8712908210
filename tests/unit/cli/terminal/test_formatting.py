"""Messages of the protocol in their JSON form."""

import io
import json
from contextlib import ExitStack

from dev.harness.protocol import list_proto_files
from quiesce.records.changes import format_statement_id
from quiesce.rpc.fields import TIMESTAMP_FIELDS
from quiesce.v1.audit_pb2 import AuditEntry
from quiesce.v1.history_pb2 import StatementSummary
from quiesce.v1.jobs_pb2 import Job, JobEvent, JobState
from quiesce.v1.node_pb2 import AcquireLeaseRequest, RestoreProgress, RestoreStep
from quiesce.v1.users_pb2 import User
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.terminal.formatting import show_restore_progress
from quiesce_cli.terminal.output import Output, StagedProgress

DURATIONS = {
    "age_ms", "clock_ahead_ms", "clock_error_ms", "every_ms", "expires_after_ms", "grace_ms", "jitter_ms",
    "lease_ms", "retry_pause_ms", "took_ms", "ttl_ms", "verified_age_ms",
    "wait_ms", "within_ms", "clock_lead_ms", "continuous_ms", "lag_ms", "read_delay_ms",
    "standby_lag_ms", "step_ms", "period_ms", "remaining_ms", "stall_ms", "elapsed_ms", "fsync_ms", "pending_ms",
    "authority_lifetime_ms", "certificate_lifetime_ms", "keep_for_ms",
}  # fmt: skip
LISTS_OF_TIMES = {"snapshots_ms"}


def test_every_field_in_milliseconds_is_known_as_a_time_or_a_duration() -> None:
    found = set()
    messages = [message for file in list_proto_files() for message in file.message_types_by_name.values()]
    for message in messages:
        messages += message.nested_types
        found |= {field.name for field in message.fields if field.name.endswith("_ms")}
    assert found == TIMESTAMP_FIELDS | DURATIONS | LISTS_OF_TIMES
    assert not TIMESTAMP_FIELDS & DURATIONS


def test_a_time_has_both_forms_and_a_duration_has_one() -> None:
    events = [JobEvent(at_ms=1_797_618_600_125, step="drain", text="x")]
    facts = to_json_form(Job(id="j", state=JobState.JOB_STATE_RUNNING, started_ms=1_797_618_600_125, events=events))
    assert (facts["started_ms"], facts["started"]) == (1_797_618_600_125, "2026-12-18T18:30:00.125Z")
    assert (facts["ended_ms"], facts["ended"]) == (0, None)
    assert facts["events"][0]["at"] == "2026-12-18T18:30:00.125Z"
    assert "ttl" not in to_json_form(AcquireLeaseRequest(ttl_ms=60_000))


def test_values_have_the_form_that_options_accept() -> None:
    statement = to_json_form(StatementSummary(id=2**64 - 1, first={"index": 7, "number": 2}, first_ms=1, created=2**40))
    assert (statement["id"], statement["first"]) == (format_statement_id(2**64 - 1), "7.2")
    assert (statement["last"], statement["created"]) == (None, 2**40)
    assert to_json_form(User(roles=["ROLE_READER"]))["roles"] == ["reader"]
    [entry] = to_json_form([AuditEntry(previous_hash=b"\xab", subject={"name": "ada"})])
    assert (entry["previous_hash"], entry["subject"]) == ("ab", {"name": "ada"})


def test_enum_value_of_a_newer_server_is_shown_as_its_number() -> None:
    assert to_json_form(Job(state=JobState.ValueType(99)))["state"] == "99"


def test_restore_progress_shows_index_build_and_check() -> None:
    out = io.StringIO()
    with ExitStack() as stack:
        bars = StagedProgress(Output(output_format="json", out=out), stack)
        show_restore_progress(bars, RestoreProgress(pages_total=2, pages_done=1))
        show_restore_progress(bars, RestoreProgress(step=RestoreStep.RESTORE_STEP_INDEX, index_entries=7))
        show_restore_progress(bars, RestoreProgress(step=RestoreStep.RESTORE_STEP_CHECK, records=9, records_checked=3))
    shown = [json.loads(line) for line in out.getvalue().splitlines()]
    # A stage that is followed by another one has ended, even if its last progress was not sent.
    assert [(line["title"], line["done"], line["total"]) for line in shown] == [
        ("Restore", 1, 2), ("Restore", 2, 2), ("Build indexes", 7, None), ("Check", 3, 9),
    ]  # fmt: skip
