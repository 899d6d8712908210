"""`python -m benchmarks NAME…`: measure, and with `--publish` write docs/benchmarks.md."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import traceback
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

import click

from benchmarks import (
    archiver,
    backup_latency,
    change_log,
    large_import,
    load_cases,
    orientdb_cases,
    page,
    quiet_day,
    recovery,
    repositories,
    scale,
    snapshot_cases,
)
from benchmarks.etcd.cluster import require_etcd
from benchmarks.measure import PeerMissing, machine_noise
from benchmarks.postgresql import require_postgresql
from benchmarks.profile import ProfilerMissing, require_profiler
from benchmarks.report import comparison, write_json

PEERS = {"etcd": require_etcd, "postgresql": require_postgresql, "orientdb": orientdb_cases.require_orientdb}


@dataclass(frozen=True, slots=True)
class Case:
    """One measurement of Quiesce and its peers, in turn.

    `run` takes the name of a system, an empty directory, and the file for a profile. It returns times and sizes.
    """

    title: str
    run: Callable[[str, Path, Path | None], Awaitable[dict[str, float]]]
    peers: Sequence[str] = ()


CASES = {
    "single-writes": Case("Single writes of 300 bytes, 128 in flight", load_cases.single_writes, ["etcd"]),
    "unary-writes": Case("The same, one gRPC call for each write", load_cases.unary_writes, ["etcd"]),
    "batch-writes": Case("Writes of 100 records, 16 in flight", load_cases.batch_writes, ["etcd"]),
    "reads": Case("Linearizable reads, 128 in flight", load_cases.reads, ["etcd"]),
    "growth": Case(
        "Backup and restore by number of records",
        snapshot_cases.growth([10_000, 100_000, 1_000_000]),
        ["etcd", "postgresql"],
    ),
    "orientdb": Case("Import and export of 1,000,000 records", orientdb_cases.import_and_export, ["orientdb"]),
}
# These take long, or concern few readers. They run only by name.
ON_REQUEST = {"ten-million": Case("Backup and restore of 10,000,000 records", snapshot_cases.growth([10_000_000]))}
# These do not compare systems, and report by themselves.
OTHERS: dict[str, Callable[[Path], None]] = {
    "aged-restore": recovery.run_reads,
    "archiver": archiver.run,
    "backup-latency": backup_latency.run,
    "change-log": change_log.run,
    "large-import": large_import.run,
    "quiet-day": quiet_day.run,
    "recover": recovery.run_recoveries,
    "recover-ten-million": recovery.run_tenfold,
    "replay": recovery.run_replay,
    "repositories": repositories.run,
    "scale": scale.run,
}
DEFAULT = ["backup-latency", *CASES, "aged-restore", "replay", "archiver", "change-log", "recover"]


@click.command()
@click.argument("names", nargs=-1, type=click.Choice([*CASES, *ON_REQUEST, *OTHERS]))
@click.option("--runs", type=click.IntRange(1, 50), default=3, show_default=True, help="Runs of each system, in turn.")
@click.option("--only", type=click.Choice(["quiesce", *PEERS]), help="Measure only this system.")
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("build/benchmarks"),
    show_default=True,
    help="Directory for data and results, on the disk to be measured.",
)
@click.option("--profile", is_flag=True, help="Sample the leader with py-spy in the last run; slows it down.")
@click.option("--publish", is_flag=True, help="Keep the results in docs/benchmarks/, and write docs/benchmarks.md.")
def main(names: Sequence[str], runs: int, only: str | None, directory: Path, profile: bool, publish: bool) -> None:
    """Measure NAMES (default: all that docs/benchmarks.md names), and print a table for each."""
    if publish and only:
        raise click.UsageError("--publish needs the results of all systems, so it cannot be used with --only.")
    directory.mkdir(parents=True, exist_ok=True)
    if profile:
        try:
            require_profiler()
        except ProfilerMissing as error:
            raise click.ClickException(str(error)) from error
    failed = []
    for name in names or DEFAULT:
        try:
            if name in OTHERS:
                OTHERS[name](directory)
            else:
                _measure(name, runs, only, directory, profile)
        except Exception:  # noqa: BLE001 - the other cases take minutes, and do not depend on this one
            traceback.print_exc()
            failed.append(name)
            continue
        if publish and (name not in OTHERS or name == "backup-latency"):
            page.publish(directory / f"{name}.json")
    if failed:
        raise click.ClickException(f"no new results for: {' '.join(failed)}. Repeat these cases by their names.")


def _measure(name: str, runs: int, only: str | None, directory: Path, profile: bool) -> None:
    case = (CASES | ON_REQUEST)[name]
    systems = ["quiesce"]
    versions = {}
    for peer in case.peers:
        try:
            versions[peer] = PEERS[peer]()
            systems.append(peer)
        except PeerMissing as error:
            click.echo(f"  {name}: without {peer}. {error}", err=True)
    rounds: list[dict[str, dict[str, float]]] = []
    noise = []
    for number in range(runs):
        rounds.append({})
        # In turn, so that other programs disturb all systems equally.
        for system in systems if only is None else [only]:
            noise.append(machine_noise(directory))
            target = directory / f"{name}.{system}.profile" if profile and number == runs - 1 else None
            with fresh_directory(directory) as fresh:
                found = asyncio.run(_run(case, system, fresh, target))
            rounds[-1][system] = found
            click.echo(f"  {name}, run {number + 1}, {system}: {_facts_text(found)}", err=True)
    click.echo("\n" + comparison(case.title, rounds) + "\n")
    write_json(
        directory / f"{name}.json", {"versions": versions, "noise": [asdict(one) for one in noise], "rounds": rounds}
    )


def _facts_text(facts: dict[str, float]) -> str:
    return ", ".join(f"{fact} {value:.3g}" for fact, value in facts.items())


async def _run(case: Case, system: str, directory: Path, profile: Path | None) -> dict[str, float]:
    return await case.run(system, directory, profile)


@contextmanager
def fresh_directory(parent: Path) -> Iterator[Path]:
    """Yield an empty directory, and delete it afterwards."""
    fresh = Path(tempfile.mkdtemp(prefix="run-", dir=parent)).absolute()
    # PostgreSQL runs as another user.
    fresh.chmod(0o755)
    try:
        yield fresh
    finally:
        shutil.rmtree(fresh, ignore_errors=True)


if __name__ == "__main__":
    main()
