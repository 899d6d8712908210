"""The checks of `quiesce doctor`, which detect common problems in a cluster and on its hosts, and suggest remedies.

`cluster.py` reports the cluster's conditions, and `host.py` examines the machine that a daemon runs on. A host check
is a function that yields problems, and is run by `run_checks`. A check must never change anything.
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import NamedTuple

from quiesce_coordinator.health.conditions import Severity

# A check takes this long only if a file system hangs.
CHECK_TIMEOUT_S = 15.0


class Problem(NamedTuple):
    """A problem found by a check."""

    severity: Severity
    text: str
    # What the user should do.
    remedy: str


def make_warning(text: str, remedy: str) -> Problem:
    """Return a problem with severity WARNING."""
    return Problem(Severity.WARNING, text, remedy)


def make_error(text: str, remedy: str) -> Problem:
    """Return a problem with severity ERROR."""
    return Problem(Severity.ERROR, text, remedy)


class DoctorCheck(NamedTuple):
    """A named check. `ok_text` is shown if it finds no problems."""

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
    # `kind` and `subject` are set only if this line reports a cluster condition.
    kind: str = ""
    subject: str = ""


def run_checks[Subject](checks: Sequence[DoctorCheck], subject: Subject) -> Iterator[Diagnosis]:
    """Run each check on `subject`. Yield a diagnosis for each problem, and an OK line for each check that passes."""
    for check in checks:
        problems = _run_check_with_timeout(check, subject)
        yield from (Diagnosis(check.name, *problem) for problem in problems)
        if not problems:
            yield Diagnosis(check.name, Severity.OK, check.ok_text)


def _run_check_with_timeout(check: DoctorCheck, subject: object) -> list[Problem]:
    """Run a check in its own thread, because a call to an unreachable network file system may never return."""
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
        remedy = "A network file system may be unresponsive. Run `mount` to list the mounted file systems."
        return [make_error("This check timed out", remedy)]
    except OSError as error:
        remedy = "Run the command as root, or as the daemon's user."
        return [make_warning(f"This check could not be completed: {error}", remedy)]
