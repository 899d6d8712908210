"""The result types of record reads, writes and scans, and the logic that resumes a scan on another node.

A result's `log_index` attribute is the log index of the state that it reflects.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterable, Iterator
from dataclasses import dataclass
from typing import Self

from quiesce.client.calls import CallDispatcher
from quiesce.client.retries import is_outcome_ambiguous
from quiesce.errors import QuiesceError
from quiesce.records import RID, Record
from quiesce.records.changes import WatchToken
from quiesce.records.record import restore_dates
from quiesce.records.schema import Schema
from quiesce.records.types import build_pydantic_hook
from quiesce.rpc.method import Idempotency
from quiesce.v1 import records_pb2
from quiesce.v1.records_pb2 import ScanRequest, ScanResponse


class GetResult(dict[RID, Record]):
    """A `dict` of the records that exist, by their ids. To build a DataFrame, pass `list(result.values())`.

    Attributes:
        log_index: the log index of the state that was read.

    Example:
        >>> shop.get([ada.rid, grace.rid])[ada.rid]["name"]
        'Ada'
    """

    log_index = 0
    __get_pydantic_core_schema__ = build_pydantic_hook(dict[RID, Record])

    @classmethod
    def from_records(cls, log_index: int, records: Iterable[Record]) -> Self:
        """Build the result of a read."""
        result = cls((record.rid, record) for record in records)
        result.log_index = log_index
        return result


class Matches(list[Record]):
    """A `list` of the records that match one index key.

    Attributes:
        truncated: whether more records match this key than the lookup's limit allows.

    Example:
        >>> [matches] = shop.lookup("Person.name", [["Ada"]])
        >>> matches[0]["born"], matches.truncated
        (1815, False)
    """

    truncated = False
    __get_pydantic_core_schema__ = build_pydantic_hook(list[Record])

    @classmethod
    def from_proto(cls, match: records_pb2.LookupMatch) -> Self:
        """Convert from the protocol message."""
        matches = cls(map(Record.from_proto, match.records))
        matches.truncated = match.truncated
        return matches


class LookupResult(list[Matches]):
    """A `list` with the matches of each key, in the order of the keys.

    Attributes:
        log_index: the log index of the state that was read.

    Example:
        >>> [len(matches) for matches in shop.lookup("Person.name", [["Ada"], ["Alan"]])]
        [1, 0]
    """

    log_index = 0
    __get_pydantic_core_schema__ = build_pydantic_hook(list[Matches])

    @classmethod
    def from_proto(cls, response: records_pb2.LookupResponse) -> Self:
        """Convert from the protocol message."""
        result = cls(map(Matches.from_proto, response.matches))
        result.log_index = response.index
        return result


@dataclass(frozen=True, slots=True)
class WrittenRecord:
    """The result of one operation of a write. It does not contain the fields of the record.

    Attributes:
        rid: the record id. For `expect_free_key`, it is `#0:0`.
        version: the version of the record after the write.

    Example:
        >>> [alan] = shop.write([create({"name": "Alan"}, class_name="Person")])
        >>> alan.version, shop.get([alan.rid])[alan.rid]["name"]
        (1, 'Alan')
    """

    rid: RID
    version: int


class WriteResult(list[WrittenRecord]):
    """A `list` with the result of each operation of a write, in order.

    Attributes:
        log_index: the log index of the write. A stale read with this `min_index` sees the write.

    Example:
        >>> result = shop.write([delete(grace.rid)])
        >>> shop.get([grace.rid], stale=True, min_index=result.log_index)
        {}
    """

    log_index = 0
    __get_pydantic_core_schema__ = build_pydantic_hook(list[WrittenRecord])

    @classmethod
    def from_proto(cls, response: records_pb2.WriteResponse) -> Self:
        """Convert from the protocol message."""
        result = cls(WrittenRecord(RID.from_proto(record), record.version) for record in response.written)
        result.log_index = response.index
        return result


class _ScanProgress:
    """The position tracking that Scan and AsyncScan share."""

    log_index = 0
    watch_token: WatchToken | None = None
    # Set only if the database's time zone is not UTC.
    _local_schema: Schema | None = None

    def _open_batch(self, encoded: bytes) -> Iterator[records_pb2.Record]:
        batch = ScanResponse.FromString(encoded)
        # Keep only the first token. A resumed scan also reads later states, and a watch must start at the earliest.
        if not self.log_index and batch.HasField("watch_token"):
            self.watch_token = WatchToken.from_message(batch.watch_token)
        self.log_index = batch.index
        if batch.HasField("database") and (schema := Schema(batch.database)).time_zone_name != "UTC":
            self._local_schema = schema
        return iter(batch.records)

    def _decode(self, message: records_pb2.Record) -> Record:
        record = Record.from_proto(message)
        return record if self._local_schema is None else restore_dates(record, self._local_schema)


class AsyncScan(_ScanProgress, AsyncIterator[Record]):
    """An iterator over the records of a scan. Its attributes are set after the first step of the iteration.

    Attributes:
        log_index: the log index at which the latest record was read.
        watch_token: pass this to `watch` to receive exactly the changes after the scan. None if the change log is off.

    Example:
        >>> [person["name"] for person in shop.scan(class_name="Person")]
        ['Ada', 'Grace']
    """

    def __init__(self, batches: AsyncGenerator[bytes]) -> None:
        """Wrap a stream of serialized ScanResponse messages."""
        self.batches = batches
        self._records: Iterator[records_pb2.Record] = iter(())

    async def __anext__(self) -> Record:
        while (record := next(self._records, None)) is None:
            self._records = self._open_batch(await anext(self.batches))
        return self._decode(record)

    async def aclose(self) -> None:
        """Stop the scan early.

        Example:
            >>> scan = shop.scan()
            >>> first = next(scan)
            >>> scan.close()
        """
        await self.batches.aclose()


class Scan(_ScanProgress, Iterator[Record]):
    """An iterator over the records of a scan. See AsyncScan for the attributes `log_index` and `watch_token`.

    Example:
        >>> [person["name"] for person in shop.scan(class_name="Person")]
        ['Ada', 'Grace']
    """

    def __init__(self, batches: Generator[bytes]) -> None:
        """Wrap a stream of serialized ScanResponse messages."""
        self._batches = batches
        self._records: Iterator[records_pb2.Record] = iter(())

    def __next__(self) -> Record:
        while (record := next(self._records, None)) is None:
            self._records = self._open_batch(next(self._batches))
        return self._decode(record)

    def close(self) -> None:
        """Stop the scan early.

        Example:
            >>> scan = shop.scan()
            >>> first = next(scan)
            >>> scan.close()
        """
        self._batches.close()


async def scan_batches(
    calls: CallDispatcher, request: ScanRequest, *, resume: bool, timeout_s: float | None
) -> AsyncGenerator[bytes]:
    """Yield the batches of a scan as serialized ScanResponse messages.

    If the node fails midway and `resume` is set, continue on another node after the last delivered record. This is
    opt-in, because the remaining records may then come from a later state than the earlier ones.
    """
    # Empty at first, which allows the first stream to use any cluster.
    cluster_id = ""
    while True:
        attempts = calls.new_retry_state("the scan", Idempotency.READ_ONLY, timeout_s)
        # Only resume on the same cluster. After a failover, the new primary may be missing records already delivered.
        attempts.pin_to_cluster(cluster_id)
        batches = calls.stream_with_retries(lambda node: node.packed_scan, request, attempts)
        # The request for the rest of the scan. It remains None without `resume`, or until this stream delivers records.
        resume_request: ScanRequest | None = None
        try:
            async for batch in batches:
                if resume:
                    response = ScanResponse.FromString(batch)
                    if response.records:
                        resume_request = _build_resume_request(resume_request or request, response)
                    del response  # Free the parsed copy before the caller processes the batch.
                yield batch
            return
        except QuiesceError as error:
            # Resume only if this stream made progress, otherwise the retries might never end.
            if resume_request is None or not (error.retryable or is_outcome_ambiguous(error)):
                raise
        finally:
            await batches.aclose()

        # The resume request's limit counts down. It must not be sent as 0, which the node would treat as unlimited.
        limit_reached = request.limit > 0 and resume_request.limit == 0
        if limit_reached:
            return
        request = resume_request
        cluster_id = attempts.cluster_id


def _build_resume_request(request: ScanRequest, batch: ScanResponse) -> ScanRequest:
    """Return the request for the records that follow a non-empty batch. Its `limit` is 0 if the limit was reached."""
    resume_request = ScanRequest()
    resume_request.CopyFrom(request)
    last_record = batch.records[-1]
    resume_request.after.CopyFrom(records_pb2.RecordId(cluster=last_record.cluster, position=last_record.position))
    # Prevent a lagging node from returning an earlier state.
    resume_request.min_index = max(request.min_index, batch.index)
    resume_request.limit = max(0, request.limit - len(batch.records))
    return resume_request
