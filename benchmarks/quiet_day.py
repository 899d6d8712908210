"""A quiet day: one small write every two seconds gives 43,200 change files, in an encrypted bucket that is 30 ms away.

A real cluster makes the writes as fast as it can. Its archive is then written again, with one change in each file. The
wrong UPDATE comes first, so each command has to cover the whole day. FILES in the environment gives a smaller trial.
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.graph_export import VERTICES
from benchmarks.recovery import DATABASE, DELAY_S, Results, Site, open_site
from quiesce.records import create
from quiesce.records.changes import format_statement_id
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive import Archive, list_archived_clusters
from quiesce_core.repository.archive_history import StatementFilter, list_statements
from quiesce_core.repository.archive_outline import summarize_full_groups
from tests.archives import write_archive
from tests.scenarios.archiving import turn_on, wait_until_restorable

FILES = int(os.environ.get("FILES", "43200"))
GOAL_S = 120.0
_RECORDS, _UPDATED_RECORDS = 10_000, 1_000


def run(directory: Path) -> None:
    """Restore the end of the day, find its first statement, and undo that."""
    results = Results()
    with open_site(directory, _RECORDS) as site:
        site.proxy.delay_s = 0
        _write_day(site)
        site.cluster.coordinator.stop()
        archive = _split_archive(site)
        [statement] = list_statements(archive, StatementFilter(min_records=_UPDATED_RECORDS), 1)
        site.proxy.delay_s = DELAY_S
        options = ("--repository", site.repository, "--data", str(site.directory / "restored"), "--nodes", "1")
        commands = {
            "restore": ("restore", "--at", "end", *options),
            "history": ("history", "--database", DATABASE, "--min-records", str(_UPDATED_RECORDS)),
            "undo": ("undo", format_statement_id(statement.statement_id), "--yes"),
        }
        for name, arguments in commands.items():
            results.add(name, site.run(*arguments))
            results.compare(f"{name}, in seconds", results.compute_median(name), GOAL_S)
            if not site.cluster.coordinator.running:
                site.cluster.coordinator.start()
                site.cluster.wait_for_coordinators()
                wait_until_restorable(site.cluster)
    results.report(f"A quiet day of {FILES:,} change files in a distant bucket", directory / "quiet-day.json")


def _write_day(site: Site) -> None:
    with site.cluster.client() as client, ThreadPoolExecutor(32) as pool:
        client.command(DATABASE, "CREATE CLASS Visit")
        turn_on(site.cluster)
        client.command(DATABASE, f"UPDATE CLUSTER:{VERTICES} SET mark = 0 LIMIT {_UPDATED_RECORDS}")  # noqa: S608
        list(pool.map(lambda n: client.write(DATABASE, [create({"number": n}, class_name="Visit")]), range(FILES)))
    wait_until_restorable(site.cluster)


def _split_archive(site: Site) -> Archive:
    """Write the archive again with one change in each file, and with the summaries that an archiver would write."""
    repository = open_repository(site.repository)
    [cluster_id] = list_archived_clusters(repository)
    archive = Archive(repository, cluster_id)
    first, end = archive.read_file(0).header.span, archive.read_end()
    assert end is not None
    changes = list(archive.read_changes(first.after))
    for number in range(end.number + 1):
        repository.objects.delete(archive.format_name(number))
    archive = write_archive(
        repository,
        cluster_id,
        changes,
        after=first.after,
        after_ms=first.after_ms,
        until=end.position,
        commands_per_file=1,
    )
    summarize_full_groups(archive)
    return archive
