"""The external sort of index entries matches an in-memory sort, for any boundaries of runs, blocks and key ranges."""

import json
import random
import uuid
from itertools import pairwise, product
from pathlib import Path

import pytest

from quiesce.errors import DiskFailed, DuplicateKey
from quiesce.indexing import encode_key, plan_index
from quiesce.v1.databases_pb2 import IndexDefinition, IndexField
from quiesce_core._native import merge_segments
from quiesce_node.store import index_sort
from quiesce_node.store.index_sort import END_OF_ENTRIES, IndexMerger, IndexSorter
from quiesce_node.store.keys import CLUSTER, ENTRY_RID, RECORD_HEADER


def sort(index_type: str, keys_by_record: list[list[int]], directory: Path) -> tuple[list, list]:
    """Return the entries that records with these keys have in two indexes, before and after the sort.

    Two sorters share the records, and the merge is split into several ranges of keys.
    """
    # The texts differ only after the bytes that the sort compares first.
    documents: list[dict[str, list]] = [
        {"LONG": keys, "STRING": [f"{key:é>20}" for key in keys]} for keys in keys_by_record
    ]
    records = [RECORD_HEADER.pack(1, 1) + json.dumps(document).encode() for document in documents]
    segments: list[bytes] = []
    merge_segments(0, (), dict(enumerate(records)), bytes, 2_000, segments.append)
    indexes = []
    entries = []
    for index_id, name in enumerate(("LONG", "STRING"), 1):
        fields = [IndexField(name=name, key_type=name, by=IndexField.BY_ITEM)]
        indexes.append(index := plan_index(3, IndexDefinition(id=index_id, type=index_type, fields=fields)))
        for position, document in enumerate(documents):
            rid = ENTRY_RID.pack(7, position)
            keys = [index.prefix + encode_key(index.fields, [value]) for value in document[name]]
            entries += [(key, rid) if index.unique else (key + rid, b"") for key in keys]
    sorters = [IndexSorter(directory / f"{uuid.uuid4()}.runs") for _ in range(2)]
    for (number, raw), index in product(enumerate(segments), indexes):
        sorters[number % 2].add_segment(index, CLUSTER.pack(3, 7), 0, raw)
    runs = [run for sorter in sorters for run in sorter.finish()]
    split_keys = sorted(key for run in runs for key in run.split_keys)
    # Reading every run for each of hundreds of ranges would be slow.
    bounds = [b"", *split_keys[:: 1 + len(split_keys) // 10], END_OF_ENTRIES]
    mergers = [IndexMerger(runs, begin, end) for begin, end in pairwise(bounds)]
    batches = [(index, batch) for merger in mergers for index in indexes for batch in merger.iter_batches(index, 70)]
    assert all(key.startswith(index.prefix) for index, batch in batches for key in batch)
    return entries, [entry for _, batch in batches for entry in batch.items()]


@pytest.mark.long
@pytest.mark.parametrize("index_type", ["UNIQUE", "NOTUNIQUE", "DICTIONARY"])
def test_entries_are_sorted_and_duplicates_are_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, index_type: str
) -> None:
    for seed in range(60):
        rng = random.Random(seed)
        monkeypatch.setattr(index_sort, "RUN_BYTES", rng.choice((1, 900, 4000, 1 << 20)))
        monkeypatch.setattr(index_sort, "BLOCK_BYTES", rng.choice((1, 200, 900)))
        monkeypatch.setattr(index_sort, "BYTES_PER_SPLIT_KEY", 900)
        values = rng.sample(range(1000), rng.randrange(100))
        if seed % 3 == 0:
            values.sort()
        values += rng.sample(values, min(len(values), rng.choice((0, 1, 30))))
        records = [[value] * rng.choice((1, 1, 2)) for value in values]
        if index_type == "UNIQUE" and len(set(values)) < len(values):
            with pytest.raises(DuplicateKey):
                sort(index_type, records, tmp_path)
        else:
            entries, result = sort(index_type, records, tmp_path)
            assert result == sorted(dict(entries).items()), seed


def test_changed_temporary_file_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    finish = IndexSorter.finish

    def finish_and_damage(sorter: IndexSorter) -> list[index_sort.SortedRun]:
        runs = finish(sorter)
        for run in runs:
            run.path.write_bytes(run.path.read_bytes()[:-1] + b"\xff")
        return runs

    monkeypatch.setattr(IndexSorter, "finish", finish_and_damage)
    with pytest.raises(DiskFailed, match="was corrupted"):
        sort("UNIQUE", [[1], [2]], tmp_path)
