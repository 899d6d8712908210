"""`make test-long`: the tests that `.ci/run` leaves out, in parts that each take at most ten minutes on two cores.

Each folder of scenarios is an area, so no test with the marker `long` is left out. A large area has numbered parts.
"""

import argparse
import subprocess
import sys
import time
from collections.abc import Collection, Mapping

import pytest

from dev.harness.paths import ROOT

# Raise a number here if one part of that area takes too long.
_PART_COUNTS = {
    "clients": 3,
    "cluster": 3,
    "conditions": 3,
    "deployment": 3,
    "floods": 3,
    "monitoring": 3,
    "pages": 4,
    "recovery": 4,
    "security": 3,
    "security-intruder": 2,
    "unit": 2,
}
# These files are parts of their own.
_FILES_BY_PART = {
    "clients-large-records": "tests/e2e/clients/test_large_records.py",
    "security-costly-writes": "tests/e2e/security/test_costly_writes.py",
    "security-fair-shares": "tests/e2e/security/test_fair_shares.py",
    "security-intruder": "tests/e2e/security/test_intruder.py",
    "upgrade": "tests/e2e/cluster/test_upgrades.py",
}
_PYTEST = ["-m", "pytest", "-p", "tests.support.long_parts", "-m", "long", "-n", "4", "--durations=10"]


def pytest_addoption(parser: pytest.Parser) -> None:
    """This module is also a plugin of pytest. `--slice 2/3` runs the second third of the selected tests."""
    parser.addoption("--slice", default="1/1", metavar="NUMBER/COUNT")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    number, count = map(int, config.getoption("--slice").split("/"))
    # Consecutive tests stay together, because they often share a cluster.
    items[:] = items[len(items) * (number - 1) // count : len(items) * number // count]


def list_parts() -> dict[str, list[str]]:
    """Return the arguments of Python for each part."""
    folders = sorted({path.parent.relative_to(ROOT) for path in (ROOT / "tests" / "e2e").rglob("test_*.py")})
    ignored_files = [f"--ignore={file}" for file in _FILES_BY_PART.values()]
    paths_by_area = {
        "unit": ["tests/unit", "tests/integration"],
        **{folder.name: [str(folder), *ignored_files] for folder in folders},
        **{name: [file] for name, file in _FILES_BY_PART.items()},
        "interop": ["tests/compat/interop"],
    }
    parts = {}
    for area, paths in paths_by_area.items():
        count = _PART_COUNTS.get(area, 1)
        for number in range(1, count + 1):
            name = f"{area}-{number}" if count > 1 else area
            parts[name] = [*_PYTEST, *paths, f"--slice={number}/{count}"]
    for seed in (1, 2):
        parts[f"crashes-{seed}"] = ["-m", "tests.robustness", "crashes", "--count=20", f"--seed={seed}"]
    return parts


def select_parts(parts: Collection[str], names: Collection[str]) -> list[str]:
    """Return the named parts, and all parts of the named areas. Without names, return all parts."""
    areas = {part: part.partition("-")[0] for part in parts}
    if unknown := [name for name in names if name not in parts and name not in areas.values()]:
        raise LookupError(f"there is no part `{unknown[0]}`; choose from: {', '.join(parts)}")
    return [part for part in parts if not names or part in names or areas[part] in names]


def run_parts(parts: Mapping[str, list[str]]) -> list[str]:
    """Run each part, even after a failure, and print a summary. Return the parts that have failed."""
    summary = []
    failed_parts = []
    for name, arguments in parts.items():
        print(f"\n==> {name}", flush=True)
        began_s = time.monotonic()
        code = subprocess.call([sys.executable, *arguments], cwd=ROOT)
        summary.append(f"{name}: {'FAILED' if code else 'passed'} after {time.monotonic() - began_s:.0f} s")
        print(summary[-1], flush=True)
        if code:
            failed_parts.append(name)
    print("\n==> summary", *summary, sep="\n")
    return failed_parts


def main() -> None:
    parts = list_parts()
    parser = argparse.ArgumentParser(prog="make test-long", description=__doc__)
    parser.add_argument("names", nargs="*", help="only these parts or areas")
    parser.add_argument("--list", action="store_true", help="print the names of the parts, and run nothing")
    options = parser.parse_args()
    try:
        names = select_parts(parts, options.names)
    except LookupError as error:
        parser.error(str(error))
    if options.list:
        print(*names, sep="\n")
    elif failed_parts := run_parts({name: parts[name] for name in names}):
        sys.exit(f'To repeat the parts that failed, run: make test-long PARTS="{" ".join(failed_parts)}"')


if __name__ == "__main__":
    main()
