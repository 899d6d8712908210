"""Runs the plans of seeds. The seeds of a job share MinIO, but each has a new cluster, so that it can run alone."""

import time
from collections.abc import Iterator

from dev.harness.s3_server import find_minio, running_s3
from tests.robustness.daemons import keep_directory_on_failure, prepare_daemons
from tests.robustness.jobs import CaseResult, Report
from tests.robustness.slow_networks.plans import Plan, draw_plan
from tests.robustness.slow_networks.scenario import run_seed
from tests.robustness.suite import ExitCode, Options, Suite
from tests.robustness.summary import Summary, format_seeds, select_seed


def _run(options: Options) -> ExitCode:
    find_minio()
    summary = Summary(options)
    plans = map(draw_plan, options.seeds)
    summary.run_cases(format_seeds(options.seeds), run_plans, plans, lambda plan: select_seed(plan.seed))
    return summary.finish()


def run_plans(plans: Iterator[Plan], report: Report[Plan]) -> None:
    # With more threads, MinIO spends processor time on waking them.
    with prepare_daemons(GOMAXPROCS="1") as job_directory, running_s3(job_directory / "s3") as s3:
        for plan in plans:
            began_s = time.monotonic()
            with keep_directory_on_failure(f"networks-{plan.seed}") as directory:
                counts = run_seed(plan, s3, directory)
            report(CaseResult(plan, counts, f"Seed {plan.seed} passed in {time.monotonic() - began_s:.0f} s: {plan}"))


SUITE = Suite(_run, {"seed": 0, "count": 200, "jobs": 8, "max_failures": 5})
