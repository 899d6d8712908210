"""The external sort of index entries gives the same as a sort in memory, however the runs and blocks fall."""

import io
import random
from pathlib import Path

import pytest

from nodes.store import index_sort
from nodes.store.index_sort import sort_entries
from nodes.store.keys import ENTRY_RID
from quiesce.errors import DiskFailed, DuplicateKey
from quiesce.indexing import encode_key, plan_index
from quiesce.v1.database_pb2 import IndexDefinition, IndexField


def sort(index_type: str, keys_by_record: list[list[int]], directory: Path) -> tuple[list, list]:
    """Return the entries of records with these keys, before and after the sort."""
    fields = [IndexField(name="n", key_type="LONG")]
    index = plan_index(3, IndexDefinition(id=1, name="i", class_name="C", type=index_type, fields=fields))
    batches = []
    for position, values in enumerate(keys_by_record):
        rid, keys = ENTRY_RID.pack(7, position), [index.prefix + encode_key(index.fields, [value]) for value in values]
        batches.append([(key, rid) if index.unique else (key + rid, b"") for key in keys])
    entries = [entry for batch in batches for entry in batch]
    return entries, [entry for part in sort_entries(index, batches, directory) for entry in part]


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
    with pytest.raises(DiskFailed, match="has changed"):
        sort("UNIQUE", [[1], [2]], tmp_path)
