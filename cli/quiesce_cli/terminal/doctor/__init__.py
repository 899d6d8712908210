"""The checks of `quiesce doctor`: what is often wrong with a cluster and its hosts, and what to do about it.

`cluster.py` shows the conditions of the cluster, and `host.py` examines the machine of a daemon. Each such check
is a function that yields the problems that it finds. `run_checks` runs them. A check never changes anything.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from quiesce_coordinator.health.conditions import Severity

Subject = TypeVar("Subject")
# No check needs longer, unless a file system does not answer.
CHECK_TIMEOUT_S = 15.0


class Problem(NamedTuple):
    """A problem that a check has found."""

    severity: Severity
    text: str
    # What the user should do.
    remedy: str


def make_warning(text: str, remedy: str) -> Problem:
    """Return a problem that is a warning."""
    return Problem(Severity.WARNING, text, remedy)


def make_error(text: str, remedy: str) -> Problem:
    """Return a problem that is an error."""
    return Problem(Severity.ERROR, text, remedy)


class DoctorCheck(NamedTuple):
    """A check with its name, and the text for the case that it finds no problem."""

    name: str
    find_problems: Callable[..., Iterable[Problem]]
    ok_text: str


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """One line of the result. `remedy` is empty if there is no problem."""

    check: str
    severity: Severity
    text: str
    remedy: str = ""
    # Only if the line shows a condition of the cluster.
    kind: str = ""
    subject: str = ""


def run_checks(checks: Sequence[DoctorCheck], subject: Subject) -> Iterator[Diagnosis]:
    """Run checks on the same subject. Yield a finding for each problem, or one for a check without any."""
    for check in checks:
        problems = _run_check_with_timeout(check, subject)
        yield from (Diagnosis(check.name, *problem) for problem in problems)
        if not problems:
            yield Diagnosis(check.name, Severity.OK, check.ok_text)


def _run_check_with_timeout(check: DoctorCheck, subject: object) -> list[Problem]:
    """Run a check in its own thread. A call to a network file system whose server is gone may never return."""
    future: Future[list[Problem]] = Future()

    def run_check() -> None:
        try:
            future.set_result(list(check.find_problems(subject)))
        except BaseException as error:  # noqa: BLE001 - it is raised again below
            future.set_exception(error)

    threading.Thread(target=run_check, daemon=True).start()
    try:
        return future.result(CHECK_TIMEOUT_S)
    except TimeoutError:
        return [make_error("This check does not end", "A network file system may not answer. `mount` lists them.")]
    except OSError as error:
        return [
            make_warning(f"This check is not complete: {error}", "Run the command as root, or as the daemon's user.")
        ]
