"""P10: the real OrientDB imports Quiesce's exports intact, and Quiesce imports OrientDB's exports intact."""

from pathlib import Path

import pytest

from tests.compat.interop.export_files import THIRD_PARTY, find_export_files
from tests.compat.interop.round_trip import RoundTripRunner

LARGE_BYTES = 1 << 20
NO_THIRD_PARTY = pytest.mark.skip(reason="no exports of other projects: see ORIENTDB_EXPORTS in `__init__.py`")
FILES = [
    pytest.param(path, marks=[pytest.mark.long] if path.stat().st_size > LARGE_BYTES else [])
    for path in find_export_files()
]
if not THIRD_PARTY.is_dir():
    FILES.append(pytest.param(THIRD_PARTY, marks=NO_THIRD_PARTY))


@pytest.mark.timeout(600)
@pytest.mark.parametrize("path", FILES, ids=lambda path: path.name)
@pytest.mark.promise("P10")
def test_export_round_trips_through_quiesce_and_orientdb(passages: RoundTripRunner, path: Path) -> None:
    passage = passages.file(path)
    assert passage.changed_by_quiesce == []
    assert passage.refused == ""
    assert [str(one) for one in passage.unexplained] == []
    assert passage.changed_on_the_way_back == []
    assert passage.records > 0
