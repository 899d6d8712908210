"""`quiesce policies update --wait` succeeds only when continuous backup protects new writes."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from quiesce.client.blocking import coordinator as blocking
from quiesce.errors import ExitCode
from quiesce.rpc.conversion import to_model
from quiesce.v1.changes_pb2 import ChangePosition
from quiesce.v1.conditions_pb2 import CONDITION_SEVERITY_ERROR, ArchiveStatus, HealthReport
from quiesce.v1.policies_pb2 import Policy, PolicySpec
from quiesce_cli.terminal.commands.backups import protection
from quiesce_cli.terminal.main import run
from quiesce_coordinator.health import report

SPEC = PolicySpec(name="nightly", continuous_ms=3_600_000)
COMMAND = ["policies", "update", "nightly", "--continuous", "1h", "--wait"]


def make_report(index: int = 0, lag_ms: int = 0) -> HealthReport:
    """Return a report whose window ends at `index`. If that is 0, the window has not started."""
    archive = ArchiveStatus(
        policy="nightly", restorable=ChangePosition(index=index), lag_ms=lag_ms, protected_since_ms=index
    )
    return HealthReport(archive=archive)


def answer_with(monkeypatch: pytest.MonkeyPatch, reports: list[HealthReport], **policy_fields: Any) -> AsyncMock:
    """Let the coordinator send these reports. Only a running backup lets the wait continue."""
    policies = Mock()
    policies.update.return_value = to_model(Policy(spec=SPEC))
    policies.get.return_value = to_model(Policy(spec=SPEC, **policy_fields))
    monkeypatch.setattr(blocking, "Policies", Mock(return_value=policies))
    monkeypatch.setattr(report, "ask_coordinators", ask := AsyncMock(side_effect=reports))
    monkeypatch.setattr(protection, "STALL_TIMEOUT_S", 0)
    # The command compares the lag with the time that it has waited, which must not depend on the machine's speed.
    pauses_s: list[float] = []
    monkeypatch.setattr(protection, "time", Mock(sleep=pauses_s.append, monotonic=lambda: sum(pauses_s)))
    return ask


@pytest.mark.parametrize(
    "reports",
    [
        pytest.param([make_report(), make_report(5)], id="first snapshot"),
        pytest.param([make_report(5, 90_000), make_report(7, 80_000), make_report(9, 1)], id="resumed under load"),
    ],
)
def test_wait_ends_when_new_writes_are_protected(monkeypatch: pytest.MonkeyPatch, reports: list[HealthReport]) -> None:
    ask = answer_with(monkeypatch, reports, running=True)
    assert run(COMMAND) == ExitCode.SUCCESS
    assert ask.await_count == len(reports)


def test_wait_shows_each_error_once_with_its_remedy(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    blocked = make_report()
    blocked.conditions.add(severity=CONDITION_SEVERITY_ERROR, summary="It cannot be used.", remedy="Accept it.")
    answer_with(monkeypatch, [blocked, blocked, make_report(5)], running=True)
    assert run(COMMAND) == ExitCode.SUCCESS
    assert capsys.readouterr().err.count("It cannot be used. Accept it.") == 1


@pytest.mark.parametrize(
    ("policy_fields", "cause"),
    [({"paused": True}, "--resume"), ({"failures": 1, "last_error": "disk full"}, "disk full"), ({}, "no progress")],
)
def test_wait_fails_with_the_cause(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], policy_fields: dict[str, Any], cause: str
) -> None:
    answer_with(monkeypatch, [make_report()], **policy_fields)
    assert run(COMMAND) == ExitCode.ATTENTION
    assert cause in capsys.readouterr().err
