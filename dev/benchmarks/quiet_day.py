"""A quiet day: one small write every two seconds gives 43,200 change files, in an encrypted bucket that is 30 ms away.

A real cluster makes the writes as fast as it can. Its archive is then written again, with one change in each file. The
wrong UPDATE comes first, so each command has to cover the whole day. FILES in the environment gives a smaller trial.
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import cast

from dev.benchmarks.graph_export import VERTICES
from dev.benchmarks.recovery import DATABASE, DELAY_S, Results, Site, open_site
from dev.harness.archives import get_position, read_timeline
from dev.harness.archiving import turn_on, wait_until_restorable
from quiesce.records import create
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.v1.changes_pb2 import Change, LogEvent
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd, list_archived_timelines
from quiesce_core.repository.archive.archive_format import ChangeFile, ChangeFileHeader, Header
from quiesce_core.repository.archive.coverage import summarize_full_groups
from quiesce_core.repository.archive.search import StatementFilter, list_statements
from quiesce_core.repository.storage import storage

FILES = int(os.environ.get("FILES", "43200"))
GOAL_S = 120.0
_RECORDS = 10_000
_UPDATED_RECORDS = 1_000


def run(directory: Path) -> None:
    """Restore the end of the day, find its first statement, and undo that."""
    results = Results()
    with open_site(directory, _RECORDS) as site:
        site.proxy.delay_s = 0
        _write_day(site)
        site.cluster.coordinator.stop()
        archive = _split_archive(site)
        [statement] = list_statements(read_timeline(archive), StatementFilter(min_records=_UPDATED_RECORDS), 1)
        site.proxy.delay_s = DELAY_S
        options = ("--repository", site.repository, "--data", str(site.directory / "restored"), "--nodes", "1")
        statement_id = format_statement_id(statement.statement_id)
        # Each command with a part of its output. A search that takes too long would end without the statement.
        commands = {
            "restore": (("restore", "--at", "end", *options), f"{_RECORDS + FILES:,}"),
            "history": (("history", "--database", DATABASE, "--min-records", str(_UPDATED_RECORDS)), statement_id),
            "undo": (("undo", statement_id, "--yes"), f"{_UPDATED_RECORDS:,} reverted"),
        }
        for name, (arguments, expected) in commands.items():
            results.add(name, site.run(*arguments, expected=expected))
            results.compare(f"{name}, in seconds", results.compute_median(name), GOAL_S)
            if not site.cluster.coordinator.running:
                site.cluster.coordinator.start()
                site.cluster.wait_for_coordinators()
                wait_until_restorable(site.cluster)
    results.report(f"A quiet day of {FILES:,} change files in a distant bucket", directory / "quiet-day.json")


def _write_day(site: Site) -> None:
    with site.cluster.client() as client, ThreadPoolExecutor(32) as pool:
        database = client.database(DATABASE)
        database.command("CREATE CLASS Visit")
        turn_on(site.cluster)
        database.command(f"UPDATE CLUSTER:{VERTICES} SET mark = 0 LIMIT {_UPDATED_RECORDS}")  # noqa: S608
        list(pool.map(lambda n: database.write([create({"number": n}, class_name="Visit")]), range(FILES)))
    wait_until_restorable(site.cluster)


class _RewrittenArchive(Archive):
    """Keeps its files in memory until `upload`. A real archiver has a day to write them one by one."""

    def __init__(self, repository: Repository, cluster_id: str) -> None:
        super().__init__(repository, cluster_id)
        self.files: dict[int, ChangeFile] = {}

    def reload_and_lock_keys(self) -> None:
        """The keys do not change."""

    def record_end(self, end: ArchiveEnd) -> None:
        """The benchmark loses no files."""

    def put_file(self, file: ChangeFile) -> bool:
        self.files[file.header.number] = file
        return True

    def read_file(self, number: int) -> ChangeFile:
        return self.files[number]

    def read_header(self, name: str, number: int, header_type: type[Header], size: int | None = None) -> Header:
        if header_type is ChangeFileHeader:
            return cast("Header", self.files[number].header)
        return super().read_header(name, number, header_type, size)

    def upload(self) -> None:
        put = self.repository.objects.put_if_absent
        with ThreadPoolExecutor(16) as pool:
            assert all(pool.map(put, map(self.format_name, self.files), (file.data for file in self.files.values())))


def _split_archive(site: Site) -> Archive:
    """Write the archive again with one change in each file, and with the summaries that an archiver would write."""
    repository = open_repository(site.repository.replace(site.proxy.endpoint, f"http://{site.proxy.upstream}"))
    [cluster_id] = list_archived_timelines(repository)
    archive = Archive(repository, cluster_id)
    rewritten = _RewrittenArchive(repository, cluster_id)
    first = archive.read_file(0).header.span
    old_end = archive.read_end()
    assert old_end is not None
    changes = list(archive.read_changes(first.after))
    for entry in read_timeline(archive).coverage.spans[0].checkpoints:
        event = LogEvent(checkpoint_log_time_ms=entry.log_time_ms)
        changes.append(Change(position=ChangePosition(entry.index, 0).to_message(), time_ms=entry.time_ms, event=event))
    changes.sort(key=get_position)
    for folder in (storage.CHANGES, storage.ARCHIVE_ENDS):
        for info in list(repository.objects.list_objects(folder)):
            repository.objects.delete(info.name)
    end = rewritten.start(first.after, first.after_ms)
    for change in changes:
        end = rewritten.append(end, [change], get_position(change), change.time_ms)
    rewritten.append(end, [], old_end.position, old_end.time_ms)
    rewritten.upload()
    summarize_full_groups(rewritten)
    return archive
