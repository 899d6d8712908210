"""Enters the namespaces, starts one run, and prints its verdict."""

import argparse
import asyncio
import contextlib
import shutil
import tempfile
import time
from pathlib import Path
from unittest import SkipTest

from dev.harness.cluster import use_test_certificate
from dev.harness.s3_server import find_minio
from tests.robustness.chaos.backup_site import open_bucket
from tests.robustness.chaos.faults.schedule import ARCHIVE_FAULTS, FAULTS, MILDER_FAULTS
from tests.robustness.chaos.namespaces import NamespacesUnavailable, reenter
from tests.robustness.chaos.network import Network
from tests.robustness.chaos.recovery_points import create_locked_repository
from tests.robustness.chaos.run import RunResult, run
from tests.robustness.chaos.standby_site import STANDBY_NODES
from tests.robustness.suite import ExitCode, Options, Suite, WrongOptions

_FAULTS_SHOWN = 60
_VIOLATIONS_SHOWN = 6


def _add_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--nodes", type=int, choices=(3, 5, 7), help="the size of the cluster (default: 5, or 3 with --standby)")
    add("--standby", action="store_true", help="also disturb a standby, and add imports, recoveries and undos")
    add("--learner", action="store_true", help="add a learner that is the backup replica")
    add("--sample", action="store_true", help=f"the short form for CI, without: {', '.join(MILDER_FAULTS)}")
    add("--recovery-points", type=int, default=200, metavar="N", help="how many to check; 0: no archive (default: 200)")
    add("--keep", type=Path, metavar="DIRECTORY", help="keep the data and the logs there, also if the run passes")
    # The run has entered its namespaces.
    add("--inside", action="store_true", help=argparse.SUPPRESS)


def _run(options: Options) -> ExitCode:
    fault_names = _select_faults(options)
    if options.recovery_points < 0 or (options.standby and not options.recovery_points):
        raise WrongOptions("--recovery-points must not be negative, and a standby needs at least 1 for its archive")
    if options.recovery_points:
        find_minio()
    node_count = options.nodes or (3 if options.standby else 5)
    network = _enter_network(options, node_count)
    directory = options.keep or Path(tempfile.mkdtemp(prefix="chaos-"))
    directory.mkdir(parents=True, exist_ok=True)
    use_test_certificate(directory / "certificates")
    began_s = time.monotonic()
    print(f"chaos: {node_count} nodes, {options.minutes:g} minutes, seed {options.seed}, in {directory}")
    with open_bucket(directory / "s3", network) if options.recovery_points else contextlib.nullcontext() as bucket:
        if bucket is not None:
            create_locked_repository(bucket, directory)
        result = asyncio.run(
            run(
                directory,
                network,
                nodes=node_count,
                minutes=options.minutes,
                seed=options.seed,
                names=fault_names,
                points=options.recovery_points,
                bucket=bucket,
                with_standby=options.standby,
                with_learner=options.learner,
                is_sample=options.sample,
            )
        )
    code = _print_verdict(result, directory, time.monotonic() - began_s)
    if code is not ExitCode.PASSED:
        print(options.format_advice(keep=None))
    elif options.keep is None:
        shutil.rmtree(directory, ignore_errors=True)
    return code


def _select_faults(options: Options) -> list[str]:
    names = [name for name in FAULTS if options.recovery_points or name not in ARCHIVE_FAULTS]
    if options.sample:
        names = [name for name in names if name not in MILDER_FAULTS]
    return options.select(names)


def _enter_network(options: Options, node_count: int) -> Network:
    """Create the namespaces of the nodes. The command first replaces itself by a copy in a namespace of its own."""
    place_count = node_count + 1 + int(options.learner) + (STANDBY_NODES + 1 if options.standby else 0)
    network = Network([f"place-{number}" for number in range(1, place_count + 1)])
    try:
        if not options.inside:
            reenter("tests.robustness", options.format_arguments(inside=True))
        # A command that repeats this run starts outside.
        options.inside = False
        network.make()
    except NamespacesUnavailable as error:
        raise SkipTest(f"needs network namespaces: {error}") from error
    return network


def _print_verdict(result: RunResult, directory: Path, seconds: float) -> ExitCode:
    print(result.text)
    if result.violations:
        print(f"\nFAILED after {seconds:.0f} s. The data, the logs and the history are in {directory}")
        for text in result.violations[:_VIOLATIONS_SHOWN]:
            print(f"\n{text}")
        if len(result.violations) > _VIOLATIONS_SHOWN:
            print(f"\nand {len(result.violations) - _VIOLATIONS_SHOWN} more, in chaos.log")
        lines = (directory / "chaos.log").read_text().splitlines()
        print("\nThe last faults:", *lines[-_FAULTS_SHOWN:], sep="\n  ")
        return ExitCode.FAILED
    if result.shortcomings:
        print(f"\nINCONCLUSIVE: nothing failed, but the run did too little. The logs are in {directory}")
        for text in result.shortcomings:
            print(f"  {text}")
        return ExitCode.INCONCLUSIVE
    print(f"\nPassed after {seconds:.0f} s")
    return ExitCode.PASSED


SUITE = Suite(_run, {"seed": None, "minutes": 2, "only": None}, _add_options)
