"""Tells the user when a policy's continuous backup begins to protect writes, and waits for that on request.

Saving the policy only turns the change log on. A write can be restored once the policy has a snapshot from before the
write, and the archive contains both. A write that precedes the first snapshot can never be undone.
"""

import asyncio
import time

import click

from quiesce.durations import POLL_S
from quiesce.errors import ProtectionNotStarted, QuiesceError, Unavailable, wrap_errors_after_change
from quiesce.records.changes import ChangePosition
from quiesce.text import escape_to_single_line, format_duration, format_exact_time
from quiesce.v1.conditions_pb2 import (
    CONDITION_SEVERITY_ERROR,
    ArchiveStatus,
    GetHealthRequest,
    HealthCondition,
    HealthReport,
)
from quiesce.v1.policies_pb2 import Policy
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.output import Output
from quiesce_cli.terminal.target import find_credentials

# The wait fails after this long without progress. It allows for a coordinator failover and for retries of the archiver.
STALL_TIMEOUT_S = 120.0
# Each poll makes the coordinator check its repositories, so the pause grows while a long backup runs.
_MAX_PAUSE_S = 10.0

wait_for_protection_option = click.option(
    "--wait",
    is_flag=True,
    help="Wait until continuous backup protects new writes. Fails if the policy is paused, if its first backup fails, "
    "or after 2 minutes without progress.",
)


def report_protection(output: Output, coordinator: str, policy: Policy, *, wait: bool) -> str:
    """Return a sentence that says when the continuous backup of a policy that was just saved protects writes.

    With `wait`, return only when it does. The result is empty if the policy has no continuous backup. Without `wait`,
    it is also empty if the policy is paused.

    Raises:
        ProtectionNotStarted: the policy is paused, its backup failed, or there was no progress for STALL_TIMEOUT_S.
    """
    if not policy.spec.continuous_ms:
        if wait:
            output.print_message(f'Policy "{policy.spec.name}" has no continuous backup, so --wait has no effect.')
        return ""
    if not wait:
        if policy.paused:
            return ""
        return (
            "Continuous backup protects writes once this policy has a snapshot and the archive is up to date. A "
            "snapshot is taken now if needed. Use --wait to wait for that, or check `quiesce status`."
        )
    with wrap_errors_after_change(f'Policy "{policy.spec.name}" was saved'):
        since_ms = _wait_for_protection(output, coordinator, policy)
    return f"Continuous backup protects all writes since {format_exact_time(since_ms)}."


def _wait_for_protection(output: Output, coordinator: str, saved: Policy) -> int:
    """Poll until new writes are protected, and return the start of the recovery window in Unix milliseconds."""
    name = saved.spec.name
    _refuse_inactive_policy(saved)
    output.print_message("Waiting until continuous backup protects new writes.")
    policies = connect_coordinator(coordinator).policies
    started_s = time.monotonic()
    deadline_s = started_s + STALL_TIMEOUT_S
    previous: ArchiveStatus | None = None
    shown_errors: set[tuple[str, str]] = set()

    while True:
        report = _fetch_report(coordinator)
        policy = policies.get(name).proto
        _refuse_inactive_policy(policy)
        archive = report.archive if report.archive.policy == name else ArchiveStatus()
        waited_s = time.monotonic() - started_s
        if archive.protected_since_ms and _is_up_to_date(archive, previous, waited_s):
            return archive.protected_since_ms
        if not archive.protected_since_ms and policy.failures > saved.failures:
            raise ProtectionNotStarted(policy=name, cause=f"its backup failed: {_quote(policy.last_error)}")

        # An error does not end the wait, because it may be temporary or unrelated to this policy.
        for condition in report.conditions:
            key = (condition.kind, condition.subject)
            if condition.severity == CONDITION_SEVERITY_ERROR and key not in shown_errors:
                shown_errors.add(key)
                output.print_message(_describe_condition(condition))

        # A backup has its own timeouts. Only the first one counts, because a frequent schedule would never time out.
        is_backing_up = policy.running and policy.last_success_ms == saved.last_success_ms
        is_catching_up = previous is not None and archive.lag_ms < previous.lag_ms
        if is_backing_up or (is_catching_up and _has_window_grown(archive, previous)):
            deadline_s = time.monotonic() + STALL_TIMEOUT_S
        elif time.monotonic() >= deadline_s:
            raise ProtectionNotStarted(policy=name, cause=_explain_stall(report))
        previous = archive if archive.policy else previous
        # This cannot use `poll_until`, because the command runs without an event loop.
        time.sleep(min(max(waited_s / 10, POLL_S), _MAX_PAUSE_S))


def _refuse_inactive_policy(policy: Policy) -> None:
    name = policy.spec.name
    if policy.paused:
        cause = f"the policy is paused. To resume it, run `quiesce policies update {name} --resume --wait`"
        raise ProtectionNotStarted(policy=name, cause=cause)
    if not policy.spec.continuous_ms:
        raise ProtectionNotStarted(policy=name, cause="it was turned off again")


def _fetch_report(coordinator: str) -> HealthReport:
    """Return a fresh health report, or an empty report while no coordinator is available."""
    # Imported here, so that commands that do not wait need not load the coordinator's code.
    from quiesce_coordinator.health.report import ask_coordinators

    answer = asyncio.run(ask_coordinators(coordinator, find_credentials(coordinator), GetHealthRequest(refresh=True)))
    if isinstance(answer, Unavailable):
        return HealthReport()
    if isinstance(answer, QuiesceError):
        raise answer
    return answer


def _is_up_to_date(archive: ArchiveStatus, previous: ArchiveStatus | None, waited_s: float) -> bool:
    """Return whether the window includes the writes from before the wait. After a pause, it may end days earlier."""
    # The lag of a busy cluster never reaches 0.
    return not archive.lag_ms or (archive.lag_ms <= 1000 * waited_s and _has_window_grown(archive, previous))


def _has_window_grown(archive: ArchiveStatus, previous: ArchiveStatus | None) -> bool:
    if previous is None:
        return False
    return ChangePosition.from_message(archive.restorable) > ChangePosition.from_message(previous.restorable)


def _explain_stall(report: HealthReport) -> str:
    cause = f"there was no progress for {format_duration(STALL_TIMEOUT_S)}"
    for condition in report.conditions:
        if condition.severity == CONDITION_SEVERITY_ERROR:
            return f"{cause}. {_describe_condition(condition)}"
    return cause


def _describe_condition(condition: HealthCondition) -> str:
    parts = filter(None, (condition.summary, condition.detail, condition.remedy))
    return f"The status reports: {_quote(' '.join(parts))}"


def _quote(message: str) -> str:
    return f'"{escape_to_single_line(message.strip())}"'
