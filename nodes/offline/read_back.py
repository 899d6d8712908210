"""Reads a restored store as a backup would, and computes the digest of each segment. All workers take part."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from operator import attrgetter
from pathlib import Path

from nodes.store.checkpoint_reader import CheckpointReader
from nodes.store.restore_workers import RestoreWorkers, SegmentDigest, digest_pages, digest_stored_pages
from nodes.worker.walk import compute_store_table
from quiesce_core.snapshot import PageTable, SegmentRow

_TASK_PAGES = 16


class _DefinitionReader(CheckpointReader):
    """Reads everything but the pages with records."""

    def iter_page_stamps(self, database_id: int) -> Iterator[tuple[int, int, int]]:  # noqa: ARG002
        return iter(())


def read_back_store(
    reader: CheckpointReader, directory: Path, workers: RestoreWorkers, on_progress: Callable[[int], None]
) -> PageTable:
    """Return the digests of the store that `reader` has opened in `directory`. `on_progress` gets the records so far.

    Raises:
        DamagedStore, DiskFailed, RestoreWorkerFailed: the store cannot be read.
    """
    with _DefinitionReader(directory) as definitions:
        table = compute_store_table(definitions, lambda _: on_progress(0))
    rows, record_count = list(table.rows), 0

    def add_rows(database_number: int, digests: list[SegmentDigest]) -> None:
        nonlocal record_count
        new_rows = [SegmentRow(database_number, *digest, 0, 0, 0, 0) for digest in digests]
        rows.extend(new_rows)
        record_count += sum(row.records for row in new_rows)
        on_progress(record_count)

    for number, database in enumerate(table.databases):
        stamps = reader.iter_page_stamps(database.id)
        while pages := [(cluster, page) for cluster, page, _ in islice(stamps, _TASK_PAGES)]:
            if workers.has_capacity():
                workers.submit(partial(add_rows, number), digest_stored_pages, directory, database.id, pages)
            else:
                add_rows(number, digest_pages(reader, database.id, pages))
    workers.wait_for_results()
    return PageTable(table.databases, [], sorted(rows, key=attrgetter("sort_key")))
