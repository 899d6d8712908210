"""A terminal, and answers of servers for the commands to print."""

import io
import json
from collections.abc import Iterator
from typing import Any

import click
import pytest
from google.protobuf.message import Message

from quiesce import models
from quiesce.rpc.conversion import to_model
from quiesce.text import clock_ms
from quiesce.v1.jobs_pb2 import Job, JobState
from quiesce.v1.node_pb2 import CheckpointPosition
from quiesce.v1.policies_pb2 import Policy, PolicySpec, RetentionRules, Schedule
from quiesce.v1.snapshots_pb2 import SnapshotSummary
from quiesce_cli.terminal.main import cli, run

# As long as they become in practice.
LONG_ERROR = (
    "No node at 10.20.30.41:7101, 10.20.30.42:7101 answered within 30 s: connection refused. Check the address."
)
NOW_MS = clock_ms()
HOUR_MS = 3_600_000


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


class StubClient:
    """Stands for a client: each method returns what the test has given for it."""

    def __init__(self, **answers: Any) -> None:
        self._answers = answers
        self.raw = self
        self.cluster_id = "c" * 32

    def __call__(self, *_: object, **__: object) -> StubClient:
        return self

    def __enter__(self) -> StubClient:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        answer = self._answers[name]
        return answer if isinstance(answer, StubClient) else lambda *_, **__: to_client_result(answer)


def to_client_result(answer: Any) -> Any:
    """Replace the messages in an answer by their models, as the real client does."""
    if isinstance(answer, Iterator):
        return map(to_client_result, answer)
    if isinstance(answer, list | tuple):
        return type(answer)(map(to_client_result, answer))
    return to_model(answer) if isinstance(answer, Message) and hasattr(models, type(answer).__name__) else answer


def make_snapshot_summary(number: int, cluster: str = "a") -> SnapshotSummary:
    return SnapshotSummary(
        id=f"20261218T18305{number}Z-3fa9c1", cluster_id=cluster * 32, started_ms=NOW_MS, ended_ms=NOW_MS,
        verified_ms=NOW_MS - 30 * HOUR_MS, records=10_000_000, pages=12_345, bytes_uploaded=9 << 30, policy="nightly",
        complete=not number, databases=["world", "customers", "orders", "a", "b"], pinned="audit",
        log_position=CheckpointPosition(time_ms=NOW_MS),
    )  # fmt: skip


JOB = Job(
    id="nightly-20261218T023000.000Z-0", state=JobState.JOB_STATE_CANCELLED, step="checkpoint", backup={"node_id": 2},
    started_ms=NOW_MS - 5 * HOUR_MS, error={"reason": "UNAVAILABLE", "message": LONG_ERROR},
)  # fmt: skip
POLICY = Policy(
    spec=PolicySpec(
        name="nightly", schedule=Schedule(cron="30 2 * * *", zone="Asia/Kolkata"), retention=RetentionRules(daily=30)
    ),
    next_ms=NOW_MS, last_success_ms=NOW_MS - 17 * HOUR_MS, last_verified_ms=NOW_MS - 30 * HOUR_MS,
)  # fmt: skip


def run_json(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, list[dict[str, Any]]]:
    code = run([*arguments, "--output", "json"])
    captured = capsys.readouterr()
    return code, [json.loads(line) for line in (captured.out + captured.err).splitlines()]


def install_probe_command(monkeypatch: pytest.MonkeyPatch, probe: click.Command) -> None:
    """Add `quiesce probe`. It is loaded in place of `health`, so it gets the options that all commands share."""
    get_command = cli.get_command
    monkeypatch.setattr("quiesce_cli.terminal.commands.cluster.health.check_health", probe)
    monkeypatch.setattr(cli, "get_command", lambda ctx, name: get_command(ctx, "health" if name == "probe" else name))
