"""Runs generated histories of undos and recoveries. A failure prints its seed and its steps."""

import argparse
import contextlib
import tempfile
from collections import Counter
from pathlib import Path

from dev.harness.cluster import use_test_certificate
from dev.harness.daemon import Daemon
from dev.harness.launcher import Launcher
from tests.robustness.undos.backends import Backend, InProcess, RealProcesses
from tests.robustness.undos.history import run_history


def run_histories(backend: Backend, count: int, command_count: int) -> None:
    totals: Counter[str] = Counter()
    for seed in range(arguments.seed, arguments.seed + count):
        totals += run_history(backend, seed, command_count)
    name = type(backend).__name__
    print(f"{name}: {count} histories from seed {arguments.seed} are clean: {dict(sorted(totals.items()))}", flush=True)


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--count", type=int, default=500, help="histories in this process")
parser.add_argument("--real", type=int, default=20, help="histories with real processes")
parser.add_argument("--seed", type=int, default=0, help="the first seed")
arguments = parser.parse_args()
run_histories(InProcess(), arguments.count, command_count=6)
if arguments.real:
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as resources:
        use_test_certificate(Path(directory, "certificates"))
        Daemon.launcher = resources.enter_context(contextlib.closing(Launcher()))
        run_histories(RealProcesses(Path(directory), resources), arguments.real, command_count=3)
