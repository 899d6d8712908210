"""The external sort of index entries matches an in-memory sort, for any run and block boundaries."""

import io
import json
import random
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest

from quiesce.errors import DiskFailed, DuplicateKey
from quiesce.indexing import encode_key, plan_index
from quiesce.v1.databases_pb2 import IndexDefinition, IndexField
from quiesce_core._native import merge_segments
from quiesce_node.store import index_sort
from quiesce_node.store.index_sort import IndexSorter
from quiesce_node.store.keys import CLUSTER, ENTRY_RID, RECORD_HEADER


def sort(index_type: str, keys_by_record: list[list[int]], directory: Path) -> tuple[list, list]:
    """Return the entries that records with these keys have in two indexes, before and after the sort."""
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
    with closing(IndexSorter(directory)) as sorter:
        for raw, index in product(segments, indexes):
            sorter.add_segment(index, CLUSTER.pack(3, 7), 0, raw)
        batches = [(index, batch) for index in indexes for batch in sorter.iter_batches(index, 70)]
    assert all(key.startswith(index.prefix) for index, batch in batches for key in batch)
    return entries, [entry for _, batch in batches for entry in batch.items()]


@pytest.mark.parametrize("index_type", ["UNIQUE", "NOTUNIQUE", "DICTIONARY"])
def test_entries_are_sorted_and_duplicates_are_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, index_type: str
) -> None:
    for seed in range(60):
        rng = random.Random(seed)
        monkeypatch.setattr(index_sort, "RUN_BYTES", rng.choice((1, 900, 4000, 1 << 20)))
        monkeypatch.setattr(index_sort, "BLOCK_BYTES", rng.choice((1, 200, 900)))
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
    assert not list(tmp_path.iterdir())


def test_changed_temporary_file_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class DamagedFile(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            return super().read(size)[:-1] + b"\xff"

    monkeypatch.setattr(index_sort, "TemporaryFile", lambda **_: DamagedFile())
    with pytest.raises(DiskFailed, match="was corrupted"):
        sort("UNIQUE", [[1], [2]], tmp_path)
