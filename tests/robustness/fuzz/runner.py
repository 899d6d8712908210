"""Runs each fuzz target in a process of its own."""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from dev.harness.paths import ROOT, skip_for_missing_tool
from tests.robustness.fuzz import TARGETS, driver
from tests.robustness.jobs import CaseResult, Report
from tests.robustness.suite import ExitCode, Options, Suite, WrongOptions
from tests.robustness.summary import Summary

# The instrumented library calls libFuzzer, so the process must have that before it loads the library.
_RUNTIME = driver.BUILD / "python" / "ubsan_with_fuzzer.so"


def _add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--input", type=Path, metavar="FILE", help="check only this input, instead of fuzzing")


def _run(options: Options) -> ExitCode:
    targets = options.select(TARGETS)
    if options.input:
        options.refuse("minutes", unless="you leave out --input")
    if options.input and not options.input.is_file():
        raise WrongOptions(f"--input {options.input} is not a file")
    if not (_RUNTIME.exists() and driver.LIBRARY.exists()):
        skip_for_missing_tool("needs atheris and the instrumented module, which `make test-fuzz` builds")
    seconds = 60 * options.minutes / len(targets)
    began_s = time.time()

    def select_alone(target: str) -> dict[str, object]:
        saved_inputs = [path for path in driver.BUILD.glob(f"{target}-*") if path.stat().st_mtime >= began_s]
        return {"only": target, "minutes": None, "input": options.input or next(iter(saved_inputs), None)}

    summary = Summary(options)
    summary.run_cases(", ".join(targets), partial(_fuzz_targets, seconds, options.input), targets, select_alone)
    return summary.finish()


def _fuzz_targets(seconds: float, input_file: Path | None, targets: Iterator[str], report: Report[str]) -> None:
    for target in targets:
        command = [sys.executable, "-m", driver.__name__, target, str(seconds)]
        if input_file:
            command.append(str(input_file.absolute()))
        exit_code = subprocess.call(command, cwd=ROOT, env=os.environ | {"LD_PRELOAD": str(_RUNTIME)})
        failure = f"libFuzzer ended with code {exit_code}. Its report is above." if exit_code else None
        report(CaseResult(target, remark=f"The target {target} has passed.", failure=failure))


SUITE = Suite(_run, {"minutes": 20, "jobs": 1, "only": None, "max_failures": None}, _add_options)
