"""Bugs that all replicas share. Each function plants one in this process, by wrapping a public method."""

from typing import Any
from unittest import mock

from quiesce_node.state.working import WriteSet
from quiesce_node.store.checkpoint_reader import SnapshotReader
from quiesce_node.store.table_reader import TableReader
from quiesce_node.worker.reuse import BaseSnapshot


def forget_stamps() -> None:
    """Writes do not stamp their pages."""
    commit = WriteSet.commit

    def commit_without_stamps(write_set: WriteSet) -> None:
        write_set.pages.clear()
        commit(write_set)

    mock.patch.object(WriteSet, "commit", commit_without_stamps).start()


def reuse_changed_pages() -> None:
    """A snapshot takes each page from its base, whatever the stamp of the page is."""
    find = BaseSnapshot.find_unchanged_segments

    def find_with_any_stamp(
        base: BaseSnapshot, name: str, database_id: int, cluster: int, page: int, stamp: int
    ) -> Any:
        matches = (find(base, name, database_id, cluster, page, older) for older in range(stamp + 1))
        return next(filter(None, matches), [])

    mock.patch.object(BaseSnapshot, "find_unchanged_segments", find_with_any_stamp).start()


def leave_out_page() -> None:
    """A snapshot lacks the second page of each record cluster."""
    read = SnapshotReader.iter_page_segments

    def read_other_pages(reader: SnapshotReader, database_id: int, cluster: int, page: int) -> Any:
        return iter(()) if page == 1 else read(reader, database_id, cluster, page)

    def read_other_table_pages(reader: TableReader, database_id: int, cluster: int, page: int) -> Any:
        return [] if page == 1 else read_table_page(reader, database_id, cluster, page)

    read_table_page = TableReader.read_page
    mock.patch.object(SnapshotReader, "iter_page_segments", read_other_pages).start()
    mock.patch.object(TableReader, "read_page", read_other_table_pages).start()
