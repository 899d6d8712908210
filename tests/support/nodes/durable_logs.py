"""Logs of a node in files, for the tests of it."""

from pathlib import Path

from quiesce_node.raft.disk import Disk
from quiesce_node.raft.log import DurableLog, HardState, StoredEntry
from quiesce_node.raft.log_cache import read_segment_entries
from quiesce_node.raft.startup import RecoveredLog, recover_log


def entry(index: int, term: int = 1, size: int = 20) -> StoredEntry:
    return StoredEntry(index, term, bytes([index % 256]) * size)


def write(log: DurableLog, first: int, last: int, term: int = 1, size: int = 20) -> None:
    for index in range(first, last + 1):
        log.append(HardState(term, 1, index - 1), [entry(index, term, size)])


def recover(directory: Path, **options) -> RecoveredLog:
    """Recover and close a log. `entries` of the result also include the entries that recovery leaves on disk."""
    recovered = recover_log(directory, **options)
    log = recovered.log
    log.close()
    older: list[StoredEntry] = []
    for index in range(log.state.base.index + 1, log.last_index - len(recovered.entries) + 1):
        stored = read_segment_entries(log.find_segment(index), index, options.get("disk") or Disk())
        older += [stored_entry for stored_entry in stored if stored_entry.index == index]
    recovered.entries[:0] = older
    return recovered
