"""Runs seeds one after another. They share MinIO, but each has a new cluster, so that it can be repeated alone."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from scripts.harness.cluster import use_test_certificate
from scripts.harness.daemon import Daemon
from scripts.harness.launcher import Launcher
from scripts.harness.s3_server import running_s3
from tests.robustness.networks.plans import draw_plan
from tests.robustness.networks.scenario import run_seed

FAILED = "failed seeds"


def run_seeds(seeds: Sequence[int]) -> Counter[str]:
    """Run the seeds, print a line for each, and return the sum of their counts."""
    totals: Counter[str] = Counter()
    with contextlib.ExitStack() as resources:
        shared = Path(resources.enter_context(tempfile.TemporaryDirectory()))
        # A context of the user would lead the commands to another cluster.
        os.environ["XDG_CONFIG_HOME"] = str(shared)
        use_test_certificate(shared / "certificates")
        s3 = resources.enter_context(running_s3(shared / "s3"))
        Daemon.launcher = resources.enter_context(contextlib.closing(Launcher()))
        for seed in seeds:
            plan = draw_plan(seed)
            directory = Path(tempfile.mkdtemp(prefix=f"quiesce-networks-{seed}-"))
            began_s = time.monotonic()
            try:
                totals += run_seed(plan, s3, directory)
            except Exception:  # noqa: BLE001 - the other seeds do not depend on this one
                totals[FAILED] += 1
                print(f"Seed {seed} FAILED:\n{traceback.format_exc()}", flush=True)
            else:
                print(f"Seed {seed} passed in {time.monotonic() - began_s:.0f} s: {plan}", flush=True)
                shutil.rmtree(directory)
    return totals
