"""Runs the cases of a suite in several processes, the jobs. A case is usually a seed.

A suite provides a worker: a function that takes cases from an iterator, and reports a result for each of them. The
cases of one call can share something that is costly to start, such as a cluster. If the worker raises an exception,
its current case has failed. After the worker has returned or raised, the job calls it again for the remaining cases.
"""

import contextlib
import itertools
import os
import signal
import sys
import traceback
from collections import Counter, deque
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait

from quiesce_core.base.parent_death import set_parent_death_signal

# How long a job may take to stop its daemons, before it is killed.
_STOP_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class CaseResult[Case]:
    """`counts` says how often each event has occurred. `remark` is printed if the case has passed."""

    case: Case
    counts: Counter[str] = field(default_factory=Counter)
    remark: str = ""
    failure: str | None = None


type Report[Case] = Callable[[CaseResult[Case]], None]
type Worker[Case] = Callable[[Iterator[Case], Report[Case]], None]


class _CaseRequest:
    """A job is free. Jobs take one case at a time, because some cases take five times as long as others."""


def run_in_jobs[Case](worker: Worker[Case], cases: Iterable[Case], job_count: int) -> Generator[CaseResult[Case]]:
    """Yield each result as soon as it is known. Closing the generator stops the jobs."""
    waiting_cases = deque(cases)
    jobs: dict[Connection, _Job[Case]] = {}
    try:
        while jobs or waiting_cases:
            while waiting_cases and len(jobs) < job_count:
                job = _Job(worker, waiting_cases.popleft())
                jobs[job.connection] = job
            job = jobs[wait(list(jobs))[0]]
            try:
                message = job.connection.recv()
            except EOFError, ConnectionResetError:
                del jobs[job.connection]
                exit_code = job.join()
                if exit_code or not job.is_dismissed:
                    yield CaseResult(job.case, failure=f"The process that ran it ended with code {exit_code}.")
                continue
            if isinstance(message, _CaseRequest):
                job.assign(waiting_cases.popleft() if waiting_cases else None)
            else:
                yield message
    finally:
        for job in jobs.values():
            job.process.terminate()
        for job in jobs.values():
            job.join()


class _Job[Case]:
    """The parent's view of a job."""

    def __init__(self, worker: Worker[Case], first_case: Case) -> None:
        context = get_context("spawn")
        self.case = first_case
        self.is_dismissed = False
        self.connection, child_connection = context.Pipe()
        self.process = context.Process(target=_run_job, args=(worker, first_case, child_connection))
        with child_connection:
            self.process.start()

    def assign(self, case: Case | None) -> None:
        """Send the next case, or None if no case remains."""
        if case is None:
            self.is_dismissed = True
        else:
            self.case = case
        # If the job has died, the next read says so.
        with contextlib.suppress(BrokenPipeError):
            self.connection.send(case)

    def join(self) -> int | None:
        """Wait until the process has ended, and return its exit code."""
        self.process.join(_STOP_TIMEOUT_S)
        self.process.kill()
        self.process.join()
        self.connection.close()
        return self.process.exitcode


def _run_job[Case](worker: Worker[Case], first_case: Case, connection: Connection) -> None:
    # Linux shares the processors between sessions, and the daemons have their own. If the proxies and MinIOs of all
    # jobs were in one session, they would starve on a busy machine, and the links would have unplanned outages.
    os.setsid()
    # Ctrl-C does not reach the new session. So SIGTERM takes its place, and ends the daemons and MinIO, too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    set_parent_death_signal(signal.SIGTERM)
    sys.stdout.reconfigure(line_buffering=True)
    current_case = first_case

    def receive_cases() -> Iterator[Case]:
        nonlocal current_case
        case = first_case
        while case is not None:
            current_case = case
            yield case
            connection.send(_CaseRequest())
            case = connection.recv()

    cases = receive_cases()
    try:
        for case in cases:
            try:
                worker(itertools.chain([case], cases), connection.send)
            except Exception:  # noqa: BLE001 - the remaining cases do not depend on this one
                connection.send(CaseResult(current_case, failure=traceback.format_exc().rstrip()))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGTERM)
