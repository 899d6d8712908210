"""`make test-mutants`: plant each deliberate bug in a copy of the project; a test must fail."""

import argparse
import os
import random
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from dev.harness.paths import PACKAGE_FOLDERS, ROOT
from tests.robustness.mutants.catalog import MUTANTS
from tests.robustness.mutants.mutant import DoesNotApply, Mutant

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


def main() -> int:
    """Return 0 if all tests pass without a mutant, and at least one fails with each mutant."""
    options = argparse.ArgumentParser(prog="python -m tests.robustness.mutants", description=__doc__)
    options.add_argument("names", nargs="*", help="only mutants whose name contains one of these")
    options.add_argument("--sample", type=int, help="only this many; the choice changes only with the catalog")
    options.add_argument("--jobs", type=int, default=2, help="how many to run at the same time (default 2)")
    chosen = options.parse_args()
    mutants = [one for one in MUTANTS if not chosen.names or any(name in one.name for name in chosen.names)]
    if chosen.sample is not None:
        # The same commit must run the same tests, on every machine.
        seed = " ".join(mutant.name for mutant in mutants)
        mutants = random.Random(seed).sample(mutants, min(chosen.sample, len(mutants)))
    if not mutants:
        print("No mutant has such a name.")
        return 2
    if problems := _find_inapplicable(MUTANTS if chosen.sample is None else mutants):
        print(*(f"DOES NOT APPLY  {problem}" for problem in problems), sep="\n")
        print("Adapt these mutants to the code, in tests/robustness/mutants/catalog.py.")
        return 1
    with tempfile.TemporaryDirectory(prefix="quiesce-mutants-") as scratch, ThreadPoolExecutor(chosen.jobs) as pool:
        print(f"{len(mutants)} mutants. First their tests, without a mutant.", flush=True)
        sound = Path(scratch) / "sound"
        _copy_project(sound)
        if not all(list(pool.map(lambda kill: _passes(kill, sound), sorted({one.kill for one in mutants})))):
            return 1
        killed = list(pool.map(lambda one: _killed(one, Path(scratch) / one.name), mutants))
    if survivors := [one.name for one, dead in zip(mutants, killed, strict=True) if not dead]:
        print(f"{len(survivors)} of {len(mutants)} not killed: {', '.join(survivors)}")
        return 1
    print(f"all {len(mutants)} killed")
    return 0


def _find_inapplicable(mutants: Iterable[Mutant]) -> list[str]:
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


def _passes(kill: str, tree: Path) -> bool:
    run = _run(kill, tree)
    if run.code != 0:
        print(f"FAILS WITHOUT A MUTANT  {kill}\n{run.tail}", flush=True)
    return run.code == 0


def _killed(mutant: Mutant, tree: Path) -> bool:
    began = time.monotonic()
    _copy_project(tree)
    path = tree / mutant.path
    path.write_text(mutant.plant(path.read_text()))
    run = _run(mutant.kill, tree)
    verdict = "killed" if run.found_a_bug else "SURVIVED"
    print(f"{verdict:<9} {mutant.name:<45} {time.monotonic() - began:>4.0f} s  {mutant.breaks}", flush=True)
    if not run.found_a_bug:
        print(f"exit code {run.code}\n{run.tail}", flush=True)
    shutil.rmtree(tree)
    return run.found_a_bug


def _copy_project(target: Path) -> None:
    target.mkdir()
    for name in _COPIED:
        source = ROOT / name
        if source.is_dir():
            # Compiled modules save seconds in each run. Those of pytest contain the paths of the original.
            skip = shutil.ignore_patterns("*-pytest-*.pyc", ".hypothesis")
            shutil.copytree(source, target / name, ignore=skip, symlinks=True)
        else:
            shutil.copy2(source, target / name)


def _run(kill: str, tree: Path) -> _Run:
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


if __name__ == "__main__":
    sys.exit(main())
