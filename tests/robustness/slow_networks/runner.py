"""Runs seeds in several processes, the jobs, because a seed mostly waits for its links.

The seeds of a job share MinIO, but each has a new cluster, so that it can be repeated alone.
"""

import contextlib
import os
import shutil
import signal
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from multiprocessing import get_context
from multiprocessing.queues import Queue
from pathlib import Path

from dev.harness.cluster import set_variables, use_test_certificate
from dev.harness.daemon import Daemon
from dev.harness.launcher import Launcher
from dev.harness.s3_server import S3Server, running_s3
from quiesce_core.base.parent_death import set_parent_death_signal
from tests.robustness.slow_networks.plans import Plan
from tests.robustness.slow_networks.scenario import run_seed

PASSED = "passed seeds"
FAILED = "failed seeds"


def run_seeds(plans: Sequence[Plan], job_count: int) -> Counter[str]:
    """Run the plans of seeds, print a line for each, and return the sum of their counts."""
    context = get_context("spawn")
    # A job takes the next seed when it is free, because some seeds take five times as long as others. None ends it.
    waiting_plans: Queue[Plan | None] = context.Queue()
    job_totals: Queue[Counter[str]] = context.Queue()
    for plan in [*plans, *[None] * job_count]:
        waiting_plans.put(plan)
    jobs = [context.Process(target=_run_job, args=(waiting_plans, job_totals)) for _ in range(job_count)]
    with contextlib.ExitStack() as cleanup:
        for job in jobs:
            job.start()
            cleanup.callback(job.terminate)
        for job in jobs:
            job.join()
    return sum((job_totals.get() for job in jobs if job.exitcode == 0), Counter[str]())


def _run_job(waiting_plans: Queue[Plan | None], job_totals: Queue[Counter[str]]) -> None:
    # Linux shares the processors between sessions, and the daemons have their own. If all proxies and all MinIOs were
    # in one session, they would starve on a busy machine, and the links would have outages that no plan contains.
    os.setsid()
    # Ctrl-C does not reach the new session. So SIGTERM takes its place, and ends the daemons and MinIO, too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    set_parent_death_signal(signal.SIGTERM)
    totals: Counter[str] = Counter()
    with contextlib.suppress(KeyboardInterrupt), _prepare_job() as s3:
        while (plan := waiting_plans.get()) is not None:
            totals += _run_and_report(plan, s3)
    job_totals.put(totals)


@contextlib.contextmanager
def _prepare_job() -> Iterator[S3Server]:
    with contextlib.ExitStack() as resources:
        directory = Path(resources.enter_context(tempfile.TemporaryDirectory()))
        certificates = directory / "certificates"
        use_test_certificate(certificates)
        variables = set_variables(
            # A context of the user would lead the commands to another cluster.
            XDG_CONFIG_HOME=str(directory),
            # A coordinator that is killed leaves its temporary files.
            TMPDIR=str(directory),
            # Each client of the bucket would parse all certificate authorities of the machine, although it uses HTTP.
            SSL_CERT_FILE=str(certificates / "ca.crt"),
            SSL_CERT_DIR=None,
            AWS_CA_BUNDLE=None,
            # With more threads, MinIO spends processor time on waking them.
            GOMAXPROCS="1",
        )
        resources.enter_context(variables)
        Daemon.launcher = resources.enter_context(contextlib.closing(Launcher()))
        yield resources.enter_context(running_s3(directory / "s3"))


def _run_and_report(plan: Plan, s3: S3Server) -> Counter[str]:
    directory = Path(tempfile.mkdtemp(prefix=f"quiesce-networks-{plan.seed}-"))
    began_s = time.monotonic()
    try:
        counts = run_seed(plan, s3, directory)
    except Exception:  # noqa: BLE001 - the other seeds do not depend on this one
        print(f"Seed {plan.seed} FAILED:\n{traceback.format_exc()}", flush=True)
        return Counter([FAILED])
    print(f"Seed {plan.seed} passed in {time.monotonic() - began_s:.0f} s: {plan}", flush=True)
    shutil.rmtree(directory)
    return counts + Counter([PASSED])
