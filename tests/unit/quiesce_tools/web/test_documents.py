"""The operations of a batch on records."""

from __future__ import annotations

import msgspec
import pytest

from quiesce.errors import InvalidRequest, StatementNotSupported
from quiesce.sql.scripts import run_script
from quiesce_tools.web.documents import _BatchOperation, _check_no_temporary_links, _parse_operation
from tests.support.cluster.database import SqlDatabase


def build_operation(kind: str, record: dict[str, str]) -> _BatchOperation:
    return _BatchOperation(kind, msgspec.Raw(msgspec.json.encode(record)))


def test_batch_cannot_change_the_class_of_a_record() -> None:
    database = SqlDatabase()
    [vertex] = database.run("create vertex")
    with pytest.raises(InvalidRequest, match="cannot become"):
        run_script(database, _parse_operation(build_operation("u", {"@rid": str(vertex["@rid"]), "@class": "E"})))


def test_link_to_the_temporary_id_of_another_record_is_refused() -> None:
    operations = [build_operation("c", {"@rid": rid}) for rid in ("#-1:-1", "#-1:-1", "#-1:-2")]
    _check_no_temporary_links(operations)
    with pytest.raises(StatementNotSupported, match="#-1:-2"):
        _check_no_temporary_links([*operations, build_operation("c", {"friend": "#-1:-2"})])
