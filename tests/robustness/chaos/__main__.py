"""`python -m tests.robustness.chaos`: runs five real nodes under real faults, and checks the answers to clients.

Exit codes: 0 nothing wrong was found; 1 something was; 3 the run was too poor to show anything; 77 this machine makes
no network namespaces.
"""

import argparse
import asyncio
import contextlib
import secrets
import shutil
import sys
import tempfile
import time
from pathlib import Path

from dev.harness.cluster import use_test_certificate
from tests.robustness.chaos.backup_site import open_bucket
from tests.robustness.chaos.faults.schedule import ARCHIVE_FAULTS, FAULTS, MILDER_FAULTS
from tests.robustness.chaos.namespaces import NO_NAMESPACES, NamespacesUnavailable, reenter
from tests.robustness.chaos.network import Network
from tests.robustness.chaos.recovery_points import create_locked_repository
from tests.robustness.chaos.run import RunResult, run
from tests.robustness.chaos.standby_site import STANDBY_NODES

WRONG = 1
POOR = 3
_FAULTS_SHOWN = 60
_VIOLATIONS_SHOWN = 6


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.robustness.chaos", description=(__doc__ or "").partition("\n\n")[2]
    )
    parser.add_argument("--minutes", type=float, default=2.0, help="how long at least (2)")
    parser.add_argument("--seed", type=int, default=None, help="what faults and clients are drawn by (random)")
    parser.add_argument("--nodes", type=int, default=5, choices=(3, 5, 7))
    parser.add_argument("--keep", type=Path, help="keep data and logs there, also of a clean run")
    parser.add_argument("--faults", default="", help=f"only these, of: {', '.join(FAULTS)}")
    parser.add_argument("--sample", action="store_true", help=f"leave out: {', '.join(MILDER_FAULTS)}")
    parser.add_argument("--points", type=int, default=200, help="recovery points to check; 0: no archive (200)")
    parser.add_argument("--standby", action="store_true", help="also disturb a standby; add imports, recoveries, undos")
    parser.add_argument("--learner", action="store_true", help="add a learner that is the backup replica")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args(arguments)


def main(arguments: list[str]) -> int:
    options = _parse(arguments)
    only = [name.strip() for name in options.faults.split(",") if name.strip()]
    possible = [name for name in FAULTS if options.points or name not in ARCHIVE_FAULTS]
    if options.sample:
        possible = [name for name in possible if name not in MILDER_FAULTS]
    if unknown := [name for name in only if name not in possible]:
        sys.exit(f"no such fault in this run: {', '.join(unknown)}")
    if options.standby and not options.points:
        sys.exit("a standby needs the archive: give --points above 0")
    places = options.nodes + 1 + int(options.learner) + (STANDBY_NODES + 1 if options.standby else 0)
    network = Network([f"place-{number}" for number in range(1, places + 1)])
    try:
        if not options.inside:
            reenter("tests.robustness.chaos", ["--inside", *arguments])
        network.make()
    except NamespacesUnavailable as error:
        sys.stderr.write(f"cannot run the chaos test without network namespaces: {error}\n")
        return NO_NAMESPACES
    seed = secrets.randbits(32) if options.seed is None else options.seed
    directory = options.keep or Path(tempfile.mkdtemp(prefix="chaos-"))
    directory.mkdir(parents=True, exist_ok=True)
    use_test_certificate(directory / "certificates")
    began = time.monotonic()
    print(f"chaos test: {options.nodes} nodes, {options.minutes:g} minutes, seed {seed}, in {directory}", flush=True)
    with open_bucket(directory / "s3", network) if options.points else contextlib.nullcontext() as bucket:
        if bucket is not None:
            create_locked_repository(bucket, directory)
        sizes = {"nodes": options.nodes, "minutes": options.minutes, "points": options.points}
        outcome = asyncio.run(
            run(
                directory,
                network,
                seed=seed,
                names=only or possible,
                bucket=bucket,
                with_standby=options.standby,
                with_learner=options.learner,
                is_sample=options.sample,
                **sizes,
            )
        )
    code = _tell(outcome, directory, seed, time.monotonic() - began)
    if code == 0 and options.keep is None:
        shutil.rmtree(directory, ignore_errors=True)
    return code


def _tell(outcome: RunResult, directory: Path, seed: int, seconds: float) -> int:
    print(outcome.text)
    if outcome.violations:
        print(f"\nWRONG after {seconds:.0f} s, seed {seed}; data, logs and the history are in {directory}")
        for text in outcome.violations[:_VIOLATIONS_SHOWN]:
            print(f"\n{text}")
        if len(outcome.violations) > _VIOLATIONS_SHOWN:
            print(f"\nand {len(outcome.violations) - _VIOLATIONS_SHOWN} more, in chaos.log")
        lines = (directory / "chaos.log").read_text().splitlines()
        print("\nthe last faults:", *lines[-_FAULTS_SHOWN:], sep="\n  ")
        return WRONG
    if outcome.shortcomings:
        print(f"\nnothing wrong, and too little to show anything, seed {seed}; logs are in {directory}")
        for text in outcome.shortcomings:
            print(f"  {text}")
        return POOR
    print(f"\nclean: {seconds:.0f} s, seed {seed}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
