"""`make test-all`: all unit, integration and e2e tests and 40 crashes, in shards of at most 30 minutes.

After a failure or an interruption, the next run skips the shards that have passed. After success, it runs all again.
"""

import argparse
import subprocess
import sys
import time
from collections.abc import Collection, Mapping
from pathlib import Path

from dev.harness.paths import ROOT

_DIRECTORY = ROOT / "build" / "test-all"
_PYTEST = ["-m", "pytest", "-n", "4", "--durations=10"]


def list_shards() -> dict[str, list[str]]:
    """Return the arguments of Python for each shard. Each folder of scenarios is one, so no test is left out."""
    folders = sorted({path.parent for path in (ROOT / "tests" / "e2e").rglob("test_*.py")})
    return {
        "unit": [*_PYTEST, "tests/unit", "tests/integration"],
        **{folder.name: [*_PYTEST, str(folder)] for folder in folders},
        "crashes": ["-m", "tests.robustness.crashes", "--sample", "40", "--seed", "0"],
    }


def run_shards(shards: Mapping[str, list[str]], names: Collection[str], directory: Path) -> list[str]:
    """Run the named shards, or else all that have not passed. Return those that have failed."""
    directory.mkdir(parents=True, exist_ok=True)
    stamps = {name: directory / f"{name}.passed" for name in shards}
    failed = []
    for name in names or shards:
        if stamps[name].exists() and not names:
            print(f"{name}: passed earlier, {stamps[name].read_text()}")
            continue
        stamps[name].unlink(missing_ok=True)
        log = directory / f"{name}.log"
        began_s = time.monotonic()
        print(f"{name}: running, with its output in {log}", flush=True)
        with log.open("w") as output:
            code = subprocess.call([sys.executable, *shards[name]], cwd=ROOT, stdout=output, stderr=output)
        summary = f"on {time.strftime('%F at %R')}, after {time.monotonic() - began_s:.0f} s"
        print(f"{name}: {'FAILED' if code else 'passed'} {summary}", flush=True)
        if code:
            failed.append(name)
        else:
            stamps[name].write_text(summary)
    if all(stamp.exists() for stamp in stamps.values()):
        print("All shards have passed.")
        for stamp in stamps.values():
            stamp.unlink()
    return failed


def main() -> None:
    shards = list_shards()
    parser = argparse.ArgumentParser(prog="make test-all", description=__doc__)
    parser.add_argument("names", nargs="*", help="only these shards")
    names = parser.parse_args().names
    if unknown := [name for name in names if name not in shards]:
        parser.error(f"there is no shard {unknown[0]}; choose from: {', '.join(shards)}")
    if failed := run_shards(shards, names, _DIRECTORY):
        sys.exit(f"Failed: {', '.join(failed)}. `make test-all` continues; to begin again, delete {_DIRECTORY}.")


if __name__ == "__main__":
    main()
