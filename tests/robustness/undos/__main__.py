"""Runs generated histories of undos and recoveries, and generated migrations. A failure prints its seed and steps."""

import argparse
import contextlib
import tempfile
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

from dev.harness.cluster import use_test_certificate
from dev.harness.daemon import Daemon
from dev.harness.launcher import Launcher
from tests.robustness.undos.backends import RECORD_STEP, SCHEMA_STEP, Backend, InProcess, RealProcesses
from tests.robustness.undos.history import run_history
from tests.robustness.undos.migrations import run_migration


def run_seeds(kind: str, run_seed: Callable[[Backend, int], Counter[str]], backend: Backend, count: int) -> None:
    totals: Counter[str] = Counter()
    for seed in range(arguments.seed, arguments.seed + count):
        totals += run_seed(backend, seed)
    name = type(backend).__name__
    print(f"{name}: {count} {kind} from seed {arguments.seed} are clean: {dict(sorted(totals.items()))}", flush=True)


def run_with_daemons(kind: str, run_seed: Callable[[Backend, int], Counter[str]], steps: list[str]) -> None:
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as resources:
        use_test_certificate(Path(directory, "certificates"))
        Daemon.launcher = resources.enter_context(contextlib.closing(Launcher()))
        backend = RealProcesses(Path(directory), resources, steps)
        run_seeds(kind, run_seed, backend, arguments.real)
        print(f"The coordinator was killed {backend.coordinator_kills} times.")


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--count", type=int, default=500, help="seeds in this process")
parser.add_argument("--real", type=int, default=20, help="seeds with real processes")
parser.add_argument("--seed", type=int, default=0, help="the first seed")
parser.add_argument("--only", choices=["histories", "migrations"], help="run only one kind of test")
arguments = parser.parse_args()
if arguments.only != "migrations":
    run_seeds("histories", partial(run_history, command_count=6), InProcess(), arguments.count)
    if arguments.real:
        run_with_daemons("histories", partial(run_history, command_count=3), [RECORD_STEP])
if arguments.only != "histories":
    run_seeds("migrations", run_migration, InProcess(), arguments.count)
    if arguments.real:
        run_with_daemons("migrations", run_migration, [SCHEMA_STEP, SCHEMA_STEP, RECORD_STEP])
