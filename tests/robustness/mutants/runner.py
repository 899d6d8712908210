"""Plants each mutant in a copy of the project, and checks that its test fails."""

import contextlib
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from dev.harness.paths import PACKAGE_FOLDERS, ROOT
from tests.robustness.jobs import CaseResult, Report
from tests.robustness.mutants.catalog import MUTANTS
from tests.robustness.mutants.mutant import DoesNotApply, Mutant
from tests.robustness.suite import ExitCode, Options, Suite
from tests.robustness.summary import Summary, select_name

# What the tests read. The compiled Rust part is in `quiesce_core`.
_COPIED = (
    "coordinator",
    "dev",
    "docs",
    "CHANGELOG.md",
    "examples",
    "nodes",
    "proto",
    "pyproject.toml",
    "client",
    "core/quiesce_core",
    "cli",
    "README.md",
    "tests",
)
_TIMEOUT_S = 600.0
# pytest and the simulation exit with this code if a test failed. Any other code means that the tests did not run.
_TEST_FAILED = 1
_TAIL_LINES = 30


@dataclass(frozen=True, slots=True)
class _Run:
    """The result of a test command; `code` is None after a timeout."""

    code: int | None
    output: str

    @property
    def found_a_bug(self) -> bool:
        """Whether a test failed. A test that hangs counts as failed."""
        return self.code in (None, _TEST_FAILED)

    @property
    def tail(self) -> str:
        return "\n".join(f"    {line}" for line in self.output.splitlines()[-_TAIL_LINES:])


def _run(options: Options) -> ExitCode:
    mutants_by_name = {mutant.name: mutant for mutant in MUTANTS}
    mutants = [mutants_by_name[name] for name in options.select_sample(mutants_by_name)]
    if problems := find_inapplicable(mutants):
        print(*(f"DOES NOT APPLY  {problem}" for problem in problems), sep="\n")
        print("Adapt these mutants to the code, in tests/robustness/mutants/catalog.py.")
        return ExitCode.FAILED
    one_for_each_test = {mutant.kill: mutant for mutant in mutants}.values()
    baseline = Summary(options)
    baseline.run_cases("first the tests, without a mutant", _run_unmutated, one_for_each_test, _select_alone)
    if (code := baseline.finish()) is not ExitCode.PASSED:
        return code
    summary = Summary(options)
    summary.run_cases(f"{len(mutants)} of {len(MUTANTS)} mutants", _run_mutated, mutants, _select_alone)
    return summary.finish()


def _select_alone(mutant: Mutant) -> dict[str, object]:
    return select_name(mutant.name)


def find_inapplicable(mutants: Iterable[Mutant]) -> list[str]:
    """Return a message for each mutant that quotes code which has changed."""
    problems = []
    for mutant in mutants:
        try:
            mutant.plant((ROOT / mutant.path).read_text())
        except FileNotFoundError:
            problems.append(f"{mutant.name}: {mutant.path} does not exist")
        except DoesNotApply as error:
            problems.append(str(error))
    return problems


def _run_unmutated(mutants: Iterator[Mutant], report: Report[Mutant]) -> None:
    with _copy_project() as tree:
        for mutant in mutants:
            run = _run_test(mutant.kill, tree)
            failure = f"Its test fails without the mutant: {mutant.kill}\n{run.tail}" if run.code != 0 else None
            report(CaseResult(mutant, failure=failure))


def _run_mutated(mutants: Iterator[Mutant], report: Report[Mutant]) -> None:
    for mutant in mutants:
        began_s = time.monotonic()
        with _copy_project() as tree:
            path = tree / mutant.path
            path.write_text(mutant.plant(path.read_text()))
            run = _run_test(mutant.kill, tree)
        remark = f"killed  {mutant.name:<45} {time.monotonic() - began_s:>4.0f} s  {mutant.breaks}"
        survival = f"No test noticed that {mutant.breaks}. The exit code was {run.code}.\n{run.tail}"
        report(CaseResult(mutant, remark=remark, failure=None if run.found_a_bug else survival))


@contextlib.contextmanager
def _copy_project() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="quiesce-mutants-") as directory:
        tree = Path(directory)
        for name in _COPIED:
            source = ROOT / name
            if source.is_dir():
                # Copy the bytecode to save seconds in each run. Skip pytest's, because it contains the original paths.
                skip = shutil.ignore_patterns("*-pytest-*.pyc", ".hypothesis")
                shutil.copytree(source, tree / name, ignore=skip, symlinks=True)
            else:
                shutil.copy2(source, tree / name)
        yield tree


def _run_test(kill: str, tree: Path) -> _Run:
    """Run `python -m KILL` in a copy of the project, with the code of the copy."""
    module, *arguments = shlex.split(kill)
    if module == "pytest":
        # Only the tests that CI runs may kill a mutant.
        arguments = ["-m", "not long", "-x", "--no-header", "-p", "no:cacheprovider", *arguments]
    # The copy comes before the installed package, which is the original.
    import_path = os.pathsep.join(str(tree / folder) for folder in (".", *PACKAGE_FOLDERS.values()))
    environment = {**os.environ, "PYTHONPATH": import_path, "CI": "true"}
    try:
        done = subprocess.run(
            [sys.executable, "-m", module, *arguments],
            cwd=tree,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            timeout=_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        return _Run(None, str(error.output or ""))
    return _Run(done.returncode, done.stdout)


SUITE = Suite(_run, {"seed": 0, "count": None, "jobs": 2, "only": None, "max_failures": None})
