"""`python -m dev.benchmarks NAME…`: measure, and with `--publish` write docs/benchmarks/results.md."""

import asyncio
import compileall
import os
import shutil
import signal
import time
import traceback
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path

import click
import pytest

from dev.benchmarks import orientdb_cases, page
from dev.benchmarks.cases import CASES
from dev.benchmarks.cgroups import LimitsUnavailable
from dev.benchmarks.etcd.cluster import require_etcd
from dev.benchmarks.go_programs import build_load_generator
from dev.benchmarks.measure import (
    TRIAL,
    Findings,
    Plan,
    ProgramMissing,
    fresh_directory,
    machine_noise,
    measure_processor_shares,
    read_processor_ticks,
)
from dev.benchmarks.postgresql import require_postgresql
from dev.benchmarks.profile import require_profiler
from dev.benchmarks.report import write_json
from dev.benchmarks.restic import require_restic
from dev.benchmarks.summary import Case, render_summary
from dev.harness.paths import PACKAGE_DIRECTORIES

PEERS = {
    "etcd": require_etcd,
    "postgresql": require_postgresql,
    "orientdb": orientdb_cases.require_orientdb,
    "restic": require_restic,
}
CASES_BY_NAME = {case.name: case for case in CASES}


@click.command()
@click.argument("names", nargs=-1, type=click.Choice(list(CASES_BY_NAME)))
@click.option("--rounds", type=click.IntRange(1, 50), help="Rounds of each case. More give narrower intervals.")
@click.option("--cycles", type=click.IntRange(1, 200), help="Backups of each kind in the cases under load.")
@click.option("--without", type=click.Choice(list(PEERS)), multiple=True, help="Leave out this system. Repeatable.")
@click.option("--trial", is_flag=True, help="Use tiny sizes, to see whether the cases run.")
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("build/benchmarks"),
    show_default=True,
    help="Directory for data and results, on the disk to be measured.",
)
@click.option("--profile", is_flag=True, help="Sample a server with py-spy in the cases of requests and SQL; slow.")
@click.option("--publish", is_flag=True, help="Keep the results and their page in docs/benchmarks/.")
def main(
    names: Sequence[str],
    rounds: int | None,
    cycles: int | None,
    without: Sequence[str],
    trial: bool,
    directory: Path,
    profile: bool,
    publish: bool,
) -> None:
    """Measure NAMES and print their rows. Without NAMES, measure all cases, in about two hours.

    Each result is saved when its case ends. Without --publish, the page is written into the directory.
    """
    if publish and (trial or profile):
        raise click.UsageError("The figures of --trial and --profile must not be published.")
    signal.signal(signal.SIGTERM, _interrupt_once)
    names = names or list(CASES_BY_NAME)
    directory = directory.resolve()
    cases = [CASES_BY_NAME[name] for name in names]
    versions = _prepare_programs(cases, without, profile)
    # Commands must not find the user's contexts, which belong to other clusters. Go has needed its settings until here.
    os.environ["XDG_CONFIG_HOME"] = str(directory)
    plan = replace(TRIAL if trial else Plan(), peers=list(versions), profiles=directory if profile else None)
    plan = replace(plan, rounds=rounds or plan.rounds, long_rounds=rounds or plan.long_rounds)
    plan = replace(plan, cycles=cycles or plan.cycles)
    directory.mkdir(parents=True, exist_ok=True)
    page_path = (page.FOLDER if publish else directory) / page.PAGE_NAME
    failed = []
    for name in names:
        try:
            result = _measure(name, plan, versions, directory)
            if publish:
                shutil.copy(result, page.FOLDER)
            page.write_page(page_path.parent)
        except LimitsUnavailable as error:
            click.echo(f"{name} cannot run on this machine. {error}", err=True)
            failed.append(name)
        # The other cases take minutes, and do not depend on this one. The helpers of the tests raise pytest's errors.
        except Exception, pytest.fail.Exception, pytest.skip.Exception:  # noqa: BLE001
            traceback.print_exc()
            failed.append(name)
    stored = page.read_results(page_path.parent)
    # The file of a failed case is from an earlier run.
    results = {name: result for name, result in stored.items() if name in names and name not in failed}
    click.echo(f"\n{render_summary(cases, results)}\n\n{page.render_conditions(results)}\n\nThe page: {page_path}")
    if failed:
        raise click.ClickException(f"no new results for: {' '.join(failed)}. Repeat these cases by their names.")


def _interrupt_once(number: int, _frame: object) -> None:
    """End as after Ctrl-C, which stops all servers. A second signal must not interrupt that."""
    signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def _prepare_programs(cases: Sequence[Case], without: Sequence[str], profile: bool) -> dict[str, str]:
    """Find or build all programs before the first measurement. Return the versions of the peers."""
    # As an installation does. With PYTHONDONTWRITEBYTECODE, each new process would compile all its modules.
    for directory in PACKAGE_DIRECTORIES:
        compileall.compile_dir(directory, quiet=1)
    versions = {}
    for peer in sorted({peer for case in cases for peer in case.peers} - set(without)):
        try:
            versions[peer] = PEERS[peer]()
        except ProgramMissing as error:
            raise click.ClickException(f"{error}\nOr measure with: --without {peer}") from error
    try:
        if any(case.needs_load_generator for case in cases):
            build_load_generator()
        if profile:
            require_profiler()
    except ProgramMissing as error:
        raise click.ClickException(str(error)) from error
    return versions


def _measure(name: str, plan: Plan, versions: dict[str, str], directory: Path) -> Path:
    """Run a case, and return the file with its result."""
    case = CASES_BY_NAME[name]
    path = directory / f"{name}.json"
    click.echo(f"{name}: about {case.minutes} minutes at full size", err=True)
    began_s = time.monotonic()
    noise_before = machine_noise(directory)
    ticks_before = read_processor_ticks()
    with fresh_directory(directory) as fresh:
        measurement = case.measure(plan, fresh)
        findings = measurement if isinstance(measurement, Findings) else asyncio.run(measurement)
    conditions = {
        "versions": {peer: versions[peer] for peer in case.peers if peer in versions},
        "sizes": {field: size for field, size in asdict(plan).items() if isinstance(size, int | float)},
        "steal": measure_processor_shares(ticks_before).steal,
        "noise": [asdict(noise_before), asdict(machine_noise(directory))],
        "minutes": (time.monotonic() - began_s) / 60,
    }
    write_json(path, conditions | asdict(findings))
    click.echo(f"{name}: saved in {path}, after {conditions['minutes']:.1f} minutes", err=True)
    return path


if __name__ == "__main__":
    main()
