"""Imports and exports through the coordinator need no shared file system, and are cleaned up if interrupted."""

import asyncio
import gzip
import json
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dev.harness.cli import Answer, quiesce
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.paths import WORLD
from dev.harness.waiting import until
from quiesce import Coordinator, models
from quiesce.client import AsyncCoordinator
from quiesce.errors import (
    DuplicateKeyInExport,
    MalformedExport,
    QuiesceError,
    SpoolFull,
    Unavailable,
    UnfinishedImport,
    UnknownDatabase,
)
from quiesce.v1.orientdb_files_pb2 import ImportResponse
from quiesce_core.orientdb import survey_export

LIMIT = 40 << 20


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    options = {"spool-directory": str(directory / "spool"), "spool-limit": str(LIMIT), "max-imports-exports": "3"}
    with Cluster(directory, coordinator_options=options) as running:
        yield running


def spooled(cluster: Cluster) -> list[Path]:
    return list((cluster.directory / "spool").glob("entry-*"))


def arguments(cluster: Cluster, file: Path, database: str, *more: str) -> list[str]:
    where = ["--via-coordinator", "--coordinator", cluster.coordinator_address, "--cluster", "127.0.0.1:1"]
    return ["import", str(file), "--database", database, *where, "--output", "json", *more]


def imported(cluster: Cluster, file: Path, database: str, *more: str) -> Answer:
    return quiesce(*arguments(cluster, file, database, *more), timeout_s=300)


def names(cluster: Cluster) -> list[str]:
    with cluster.client() as client:
        return [one.name for one in client.raw.list_databases(all=True)]


def records(cluster: Cluster, database: str) -> int:
    with cluster.client() as client:
        try:
            return sum(one.records for one in client.raw.get_definition(database).clusters)
        except UnknownDatabase:
            return 0


async def exported(cluster: Cluster, database: str, path: Path) -> dict[str, object]:
    async with AsyncCoordinator(cluster.coordinator_address) as coordinator:
        return await coordinator.orientdb_files.export_file(database, path)


@pytest.mark.long
def test_import_and_export_without_shared_file_system(cluster: Cluster, tmp_path: Path) -> None:
    answer = imported(cluster, WORLD, "world", "--include-class=Airport")
    assert answer.code == 0, answer.error
    lines = [json.loads(line) for line in answer.output.splitlines()]
    assert lines[-1]["records"] == 7_884
    assert {"Send", "Check", "Import"} <= {line["title"] for line in lines if line["type"] == "progress"}
    assert any(line.get("cluster") == "airport" for line in lines)
    out = tmp_path / "out.json.gz"
    report = asyncio.run(exported(cluster, "world", out))
    assert (report["records"], report["file"]) == (survey_export(out).records, None)
    # The import created the indexes that the file defines.
    with cluster.client() as client:
        [[airport]] = client.database("world").lookup("Airport.icao", [["EDDF"]])
    assert airport.document()["iata"] == "FRA"
    until(lambda: not spooled(cluster), 60, "the spool is empty")
    with pytest.raises(UnknownDatabase):
        asyncio.run(exported(cluster, "nothing", out))


@pytest.mark.parametrize(
    "error",
    [
        MalformedExport,
        pytest.param(DuplicateKeyInExport, marks=pytest.mark.long),
        SpoolFull,
    ],
)
def test_transfer_errors_reach_caller_unchanged(cluster: Cluster, tmp_path: Path, error: type[QuiesceError]) -> None:
    path = tmp_path / "bad.json.gz"
    text = gzip.decompress(WORLD.read_bytes())
    if error is MalformedExport:
        at = text.index(b"{", 1_000_000)
        path.write_bytes(gzip.compress(text[:at] + b"?" + text[at + 1 :], 1))
    elif error is DuplicateKeyInExport:
        path.write_bytes(gzip.compress(text.replace(b'"iso":"AF"', b'"iso":"AD"'), 1))
    else:
        path.write_bytes(bytes(LIMIT + 1))
    answer = imported(cluster, path, "bad", "--include-class=Country")
    assert answer.failure is error, answer.error
    if error is not SpoolFull:
        assert str(path) in answer.error
    until(lambda: not spooled(cluster), 60, "the spool is empty")
    assert "bad" not in names(cluster)


@pytest.mark.long
def test_options_and_skip_report_are_forwarded(cluster: Cluster, tmp_path: Path) -> None:
    path = tmp_path / "x.json.gz"
    skipped = tmp_path / "skipped"
    text = gzip.decompress(WORLD.read_bytes()).replace(b'"iso":"AF"', b'"iso":"AD"')
    path.write_bytes(gzip.compress(text, 1))
    more = ("--include-class=Country", "--on-error=skip", "--skipped", str(skipped), "--preserve-cluster-ids=false")
    answer = imported(cluster, path, "some", *more)
    assert answer.code == 0, answer.error
    result = json.loads(answer.output.splitlines()[-1])
    assert sum(result["clusters"].values()) == 251
    [line] = [json.loads(line) for line in skipped.read_text().splitlines()]
    assert (line["record"], line["section"]) == ("#16:1", "records")
    with cluster.client() as client:
        client.drop_database("some")


@pytest.mark.long
def test_python_receives_typed_events(cluster: Cluster, tmp_path: Path) -> None:
    path = tmp_path / "duplicate.json.gz"
    path.write_bytes(gzip.compress(gzip.decompress(WORLD.read_bytes()).replace(b'"iso":"AF"', b'"iso":"AD"'), 1))
    events: list[models.ImportResponse] = []
    with Coordinator(cluster.coordinator_address) as coordinator:
        report = coordinator.orientdb_files.import_file(
            path, "typed", include_classes=["Country"], on_error="skip", on_progress=events.append
        )
    steps = dict.fromkeys(event.progress.step for event in events if event.progress)
    assert list(steps) == ["survey", "check", "write"]
    assert [event.skipped.record for event in events if event.skipped] == ["#16:1"]
    finished = {event.cluster_done.name: event.cluster_done.records for event in events if event.cluster_done}
    assert finished["country"] == report["clusters"]["country"]


def begun(cluster: Cluster, log: Path) -> Daemon:
    """Start an import of the database `half`, and return it when there are records."""
    running = Daemon(arguments(cluster, WORLD, "half", "--include-class=City"), log)
    running.start()
    until(lambda: records(cluster, "half") > 0 or not running.running, 60, "records come in")
    return running


@pytest.mark.long
def test_a_caller_that_is_killed_leaves_nothing(cluster: Cluster, tmp_path: Path) -> None:
    running = begun(cluster, tmp_path / "import.log")
    running.kill()
    assert running.exit_code == -signal.SIGKILL
    until(lambda: "half" not in names(cluster) and not spooled(cluster), 90, "nothing is left")
    cluster.check_alive()


async def start_import(
    coordinator: AsyncCoordinator, path: Path, database: str, is_awaited: Callable[[ImportResponse], bool]
) -> asyncio.Task[object]:
    """Start an import, and return its task as soon as the coordinator has given the awaited answer."""
    answered = asyncio.Event()

    def check_answer(answer: models.ImportResponse) -> None:
        if is_awaited(answer.proto):
            answered.set()

    task = asyncio.create_task(coordinator.orientdb_files.import_file(path, database, on_progress=check_answer))
    await asyncio.wait_for(answered.wait(), 60)
    return task


async def cancel(task: asyncio.Task[object]) -> None:
    task.cancel()
    await asyncio.wait([task])


def test_cancelled_upload_is_cleaned_up(cluster: Cluster, tmp_path: Path) -> None:
    async def half() -> None:
        path = tmp_path / "half"
        path.write_bytes(WORLD.read_bytes()[:2_000_000])
        async with AsyncCoordinator(cluster.coordinator_address) as coordinator:
            await cancel(await start_import(coordinator, path, "half", lambda answer: answer.received > 0))

    asyncio.run(half())
    until(lambda: not spooled(cluster), 90, "nothing is left")
    assert "half" not in names(cluster)


def test_concurrent_transfers_are_limited(cluster: Cluster) -> None:
    """One caller may use two of the three transfer slots."""

    async def three() -> None:
        async with AsyncCoordinator(cluster.coordinator_address) as coordinator:
            # An import of this file takes seconds, so both still run when the third one arrives.
            imports = [await start_import(coordinator, WORLD, f"many{number}", lambda _: True) for number in range(2)]
            with pytest.raises(SpoolFull):
                await coordinator.orientdb_files.import_file(WORLD, "many2")
            for task in imports:
                await cancel(task)

    asyncio.run(three())
    until(lambda: not spooled(cluster), 90, "nothing is left")
    assert not [name for name in names(cluster) if name.startswith("many")]


@pytest.mark.long
def test_next_import_discards_leftovers_of_killed_coordinator(cluster: Cluster, tmp_path: Path) -> None:
    running = begun(cluster, tmp_path / "import.log")
    # Otherwise the child may notice its closed socket before the kernel kills it, and still drop the database.
    [child_pid] = cluster.coordinator.find_children("quiesce: import")
    os.kill(child_pid, signal.SIGSTOP)
    cluster.coordinator.kill()
    assert running.wait(60) == Unavailable.exit_code, running.tail()
    cluster.coordinator.start()
    cluster.wait_for_coordinators()
    # The process of the import died with it. Its unfinished database is hidden.
    with cluster.client() as client:
        assert "half" not in [one.name for one in client.raw.list_databases()]
    answer = imported(cluster, WORLD, "half", "--include-class=Country")
    assert answer.failure is UnfinishedImport, answer.error
    answer = imported(cluster, WORLD, "half", "--include-class=Country", "--discard-unfinished")
    assert answer.code == 0, answer.error
    assert records(cluster, "half") == 252
