"""Repeats `quiesce policies apply` until the cluster accepts or refuses a file. Helm's Jobs and Compose run this.

It never confirms a change that gives up backups. Each attempt reads the file again, so a Job that an earlier revision
left behind applies the current policies rather than those that it started with.
"""

import argparse
import json
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from quiesce.errors import ExitCode

GUIDE = "docs/guide/kubernetes.md#if-the-policies-are-refused"
# A standby may wait for months, so the pause grows.
MIN_PAUSE_S = 1
MAX_PAUSE_S = 60
# The file may be right, but the cluster accepts no policies until it is restored or promoted.
NOT_PRIMARY_REASONS = ("CLUSTER_AWAITS_RESTORE", "READ_ONLY_CLUSTER")
# The file conflicts with a policy that it does not list.
CONFLICT_REASONS = ("CONTINUOUS_POLICY_EXISTS", "POLICY_EXISTS")
# The application may not have created its database yet, and old coordinators do not know a new repository.
MISSING_REASONS = ("UNKNOWN_DATABASE", "UNKNOWN_REPOSITORY")


@dataclass(frozen=True)
class ApplyFailure:
    """The error of one attempt. For a policy that the coordinator rejects, `reason` is the underlying cause."""

    reason: str
    exit_code: int
    message: str

    @property
    def is_refusal(self) -> bool:
        """Whether only an operator can help, by correcting the file or by confirming the change."""
        if self.reason in MISSING_REASONS:
            return False
        return self.exit_code == ExitCode.INVALID or self.reason in CONFLICT_REASONS

    @property
    def is_unanswered(self) -> bool:
        """Whether the cluster gave no answer, for example because it has no quorum."""
        return self.exit_code in (ExitCode.UNAVAILABLE, ExitCode.UNKNOWN_OUTCOME)


def try_apply(path: str) -> ApplyFailure | None:
    """Apply the file, and start again if Kubernetes has replaced it meanwhile. Return the error, if any."""
    while True:
        content = Path(path).read_bytes()
        failure = run_command(path)
        if Path(path).read_bytes() == content:
            return failure


def run_command(path: str) -> ApplyFailure | None:
    """Run `quiesce policies apply` once. Print its result if it succeeds, or else return its error."""
    command = ["quiesce", "policies", "apply", "--file", path, "--output", "json"]
    process = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if process.returncode == 0:
        print_result(json.loads(process.stdout.splitlines()[-1])["changes"])
        return None
    try:
        error = json.loads(process.stderr.splitlines()[-1])
    except IndexError, ValueError:
        # The command crashed or was killed.
        return ApplyFailure("", ExitCode.UNEXPECTED, f"Exit code {process.returncode}. {process.stderr}")
    return ApplyFailure(error["fields"].get("cause") or error["reason"], error["exit_code"], error["message"])


def print_result(changes: list[dict]) -> None:
    """Print the state of each policy. Whether it has changed is left out, because another Job may have been faster."""
    for change in changes:
        policy = change["policy"]
        name = policy["spec"]["name"]
        print(f'Policy "{name}" is applied.')
        if policy["paused"]:
            print(f"It is paused. To resume it, run: quiesce policies update {name} --resume")
        for warning in policy["warnings"]:
            print(f"Warning: {warning}.")


def exit_refused(failure: ApplyFailure) -> NoReturn:
    """Exit with the code that tells Kubernetes not to run the Job again."""
    print(f"The policies were NOT applied. {failure.message}", file=sys.stderr)
    print(f"To correct or confirm the change, see {GUIDE} or docs/guide/install.md#docker-compose", file=sys.stderr)
    sys.exit(ExitCode.INVALID)


def apply_eventually(path: str) -> None:
    """Apply the file as soon as the cluster can take it. There is no deadline, because a standby has none either."""
    started_s = time.monotonic()
    previous_reason = None
    while failure := try_apply(path):
        if failure.is_refusal:
            exit_refused(failure)
        if failure.reason != previous_reason:
            print(f"Waiting to apply the policies: {failure.message}", flush=True)
        previous_reason = failure.reason
        waited_s = time.monotonic() - started_s
        time.sleep(min(max(waited_s / 10, MIN_PAUSE_S), MAX_PAUSE_S))


def apply_for_helm(path: str, timeout_s: float) -> None:
    """Apply the file while Helm waits. Fail only if the cluster objects, because an upgrade may be fixing an outage."""
    deadline_s = time.monotonic() + timeout_s
    while failure := try_apply(path):
        is_late = time.monotonic() > deadline_s
        if failure.reason in NOT_PRIMARY_REASONS or (is_late and failure.is_unanswered):
            print(f"The policies are NOT applied yet. A Job applies them as soon as it can. Cause: {failure.message}")
            return
        if failure.is_refusal or is_late:
            exit_refused(failure)
        time.sleep(MIN_PAUSE_S)


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("file")
parser.add_argument("--hook-timeout", type=float, metavar="SECONDS", help="run as a Helm hook, which must end in time")
arguments = parser.parse_args()
if arguments.hook_timeout is None:
    apply_eventually(arguments.file)
else:
    apply_for_helm(arguments.file, arguments.hook_timeout)
