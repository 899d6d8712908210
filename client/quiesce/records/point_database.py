"""One database at a recovery point, as queries, comparisons and recoveries read it.

It is in the client library, because the client has one of its two implementations: a coordinator serves the records.
The other implementation reads a repository.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import Record


class PageSummary(NamedTuple):
    """A page with records: those at the positions from `page * PAGE_POSITIONS` on, in one record cluster.

    Two pages at the same place have the same `digest` if their records are equal, including the versions.
    """

    cluster: int
    page: int
    digest: bytes
    records: int


class PointDatabase(Protocol):
    """One database at a recovery point. Several threads may use it at the same time.

    The methods that read raise DamagedObject, or RepositoryUnusable if the storage fails.
    """

    @property
    def definition(self) -> Database:
        """The schema, with the id, the record counts, the next positions and the id allocation. Do not change it."""

    def list_pages(self) -> Sequence[PageSummary]:
        """Return the pages that have records, in the order of their record ids."""

    def read_pages(self, pages: Iterable[PageSummary]) -> Iterator[list[Record]]:
        """Yield the records of pages from `list_pages`, in the given order. It reads ahead, in bounded memory.

        A page can have gigabytes, so one page may come in several lists, each of about 4 MiB or one record.
        No list is empty, and no list has records of two pages.
        """

    def get_records(self, ids: Iterable[tuple[int, int]]) -> list[Record]:
        """Return the records with these record clusters and positions, in the given order. Missing ones are left out.

        It reads only their pages, in parallel, and keeps the latest pages in a bounded cache.
        """
