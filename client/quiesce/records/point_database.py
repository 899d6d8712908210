"""The interface through which queries, comparisons and recoveries read a database at a recovery point.

One implementation reads a repository directly, and the other fetches the records from a coordinator. The interface
lives in the client library because the second implementation does.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import Record


class PageSummary(NamedTuple):
    """Describes a non-empty page: a range of positions in one record cluster, starting at `page * PAGE_POSITIONS`.

    Two pages that cover the same range have the same `digest` if their records and record versions are equal.
    """

    cluster: int
    page: int
    digest: bytes
    records: int


class PointDatabase(Protocol):
    """One database at a recovery point. Implementations are thread-safe.

    Reads raise DamagedObject if the data is damaged, and RepositoryUnusable if the storage fails.
    """

    @property
    def definition(self) -> Database:
        """The schema, plus the database id, record counts, next positions and id allocation. Do not modify it."""

    def list_pages(self) -> Sequence[PageSummary]:
        """Return the non-empty pages in record id order."""

    def read_pages(self, pages: Iterable[PageSummary]) -> Iterator[list[Record]]:
        """Yield the records of pages from `list_pages`, in the given order. Reads ahead using bounded memory.

        A page can be gigabytes in size, so it may be split into several lists, each of about 4 MiB or one record.
        A list is never empty and never spans two pages.
        """

    def get_records(self, ids: Iterable[tuple[int, int]]) -> list[Record]:
        """Return the records with the given (record cluster, position) ids in order, skipping missing records.

        Only the necessary pages are read, in parallel. The most recent pages are kept in a bounded cache.
        """
