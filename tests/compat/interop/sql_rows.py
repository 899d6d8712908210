"""What a statement gives, by this console and by the real engine, in one form that can be compared."""

import base64
import json
from collections.abc import Callable, Mapping
from datetime import UTC
from decimal import Decimal
from typing import Any, get_args

from quiesce.records import (
    RID,
    Byte,
    Document,
    EmbeddedSet,
    Float,
    LinkBag,
    LinkSet,
    Long,
    RawRecord,
    Record,
    Row,
    Short,
)
from quiesce.records.types import is_string
from quiesce.sql.expressions.conversion import (
    TIME_TYPES,
    ValueType,
    convert,
    get_type,
    is_collection,
    is_number,
    to_milliseconds,
    to_text,
)
from quiesce.sql.parsing.parser import Statement
from quiesce.sql.rows import RecordRow, SqlRow
from quiesce.sql.schema_statements import SchemaStatement
from quiesce.sql.syntax import Delete, DeleteEdgesBetween, Select, Truncate, Update
from quiesce_cli.terminal.console.session import ConsoleSession

# Rows, each as text; or how many records were changed.
Outcome = list[str] | int
_NO_RID = "#-1:-1"


def run_on_quiesce(statement: Statement, session: ConsoleSession) -> Outcome:
    """Carry out a statement; of queries return the rows, of changes the count, of a changed schema nothing."""
    if isinstance(statement, Select):
        return [format_row(row) for row in session.client.database(session.database_name).query(statement)]
    result = session.client.database(session.database_name).command(statement)
    return [] if isinstance(statement, get_args(SchemaStatement)) else result.count


def run_on_orientdb(statement: Statement, rows: list[dict[str, Any]]) -> Outcome:
    """Return what the engine gave for a statement, in the same form."""
    if isinstance(statement, Select):
        return [format_engine_row(row) for row in rows]
    if isinstance(statement, get_args(SchemaStatement)):
        return []
    if isinstance(statement, Update | Delete | DeleteEdgesBetween | Truncate):
        return sum(int(row["fields"]["count"]["value"]) for row in rows)
    return len(rows)


def format_row(row: SqlRow | Row) -> str:
    """Return a row of Quiesce with the types of its values, as text."""
    return _text(_plain_row(row))


def format_engine_row(row: dict[str, Any]) -> str:
    """Return a row of the engine in the form of `format_row`."""
    return _text(_engine_row(row))


def decode_engine_row(row: dict[str, Any]) -> Document:
    """Return a record or an embedded document of the engine with the types of Quiesce."""
    class_field = {"@class": row["class"]} if "class" in row else {}
    return Document(class_field | {name: _decode_engine_value(value) for name, value in row["fields"].items()})


_SCALAR_DECODERS: dict[str, Callable[[Any], Any]] = {
    "BYTE": Byte, "SHORT": Short, "LONG": Long, "FLOAT": Float, "DOUBLE": float, "DECIMAL": Decimal, "LINK": RID,
    "BINARY": base64.b64decode, "DATETIME": lambda milliseconds: convert(milliseconds, ValueType.DATETIME),
    "LINKBAG": lambda links: LinkBag(map(RID, links)), "ROW": decode_engine_row,
}  # fmt: skip


def _decode_engine_value(typed: dict[str, Any]) -> Any:
    kind = typed["type"]
    value = typed["value"]
    if kind in ("LIST", "SET"):
        items = [_decode_engine_value(item) for item in value]
        if kind == "LIST":
            return items
        return LinkSet(items) if items and all(isinstance(item, RID) for item in items) else EmbeddedSet(items)
    if kind in ("MAP", "EMBEDDED"):
        fields = {key: _decode_engine_value(item) if isinstance(item, dict) else item for key, item in value.items()}
        return fields if kind == "MAP" else Document(fields)
    return _SCALAR_DECODERS[kind](value) if kind in _SCALAR_DECODERS else value


def describe_records(records: Mapping[RID, RawRecord], before: Mapping[RID, RawRecord]) -> dict[str, Any]:
    """Return each field of some records with its type. Records that are not in `before` are numbered from 0."""
    new_ids = {f'"{rid}"': f'"new {number}"' for number, rid in enumerate(sorted(records.keys() - before.keys()))}
    fields = {}
    for rid, record in records.items():
        for name, value in RecordRow.from_record(record, UTC).document.items():
            text = _text(_typed(_normalize_links(value, records)))
            for old_id, new_id in new_ids.items():
                text = text.replace(old_id, new_id)
            fields[f"{new_ids.get(_text(str(rid)), rid)} {name}"] = text
    return fields


def _normalize_links(value: Any, records: Mapping[RID, RawRecord]) -> Any:
    """Sort a bag. The engine shows a link to a deleted record as null in a set or a map, so leave such links out."""
    if isinstance(value, LinkBag):
        return sorted(filter(None, value))
    if isinstance(value, dict):
        return type(value)(
            (key, None if isinstance(item, RID) and item not in records else item) for key, item in value.items()
        )
    if get_type(value) is ValueType.SET and all(isinstance(item, RID | None) for item in value):
        return {item for item in value if item in records}
    return value


def normalize_order(outcome: Outcome) -> Outcome:
    """Return rows with sorted lists, because the edges of a vertex and the items of a set have no fixed order."""
    return outcome if isinstance(outcome, int) else [_text(_sorted(json.loads(row))) for row in outcome]


def _sorted(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _sorted(item) for key, item in value.items()}
    if isinstance(value, list) and len(value) == 2 and value[0] == "LIST":
        return ["LIST", sorted(map(_sorted, value[1]), key=_text)]
    return value


def _text(row: Any) -> str:
    return json.dumps(row, sort_keys=True, ensure_ascii=False)


def _plain_row(row: Any) -> dict[str, Any]:
    if isinstance(row, Record):
        row = RecordRow(row.rid, row.version, row.document())
    fields = {name: _typed(value) for name, value in row.items()}
    return {"rid": str(row.rid), "class": row.class_name, **fields} if isinstance(row, RecordRow) else fields


def _engine_row(row: dict[str, Any]) -> dict[str, Any]:
    # The engine sometimes returns the columns that it has made for ORDER BY.
    fields = {name: _engine_value(value) for name, value in row["fields"].items() if not name.startswith("_$$$")}
    return {"rid": row["rid"], "class": row.get("class"), **fields} if row.get("rid", _NO_RID) != _NO_RID else fields


def _typed(value: Any) -> list[Any]:
    """Return type and value. Lists and bags are one type; the order of a set does not count."""
    if value is None or isinstance(value, bool):
        return ["NULL" if value is None else "BOOLEAN", value]
    if is_number(value):
        return [get_type(value), to_text(value)]
    if get_type(value) in TIME_TYPES:
        return ["DATETIME", to_milliseconds(value)]
    if isinstance(value, bytes):
        return ["BINARY", base64.b64encode(value).decode()]
    if is_string(value):
        return ["STRING", value]
    if isinstance(value, RID):
        return ["LINK", str(value)]
    if isinstance(value, dict):
        kind_name = "EMBEDDED" if isinstance(value, Document) else "MAP"
        return [kind_name, {key: item if key == "@class" else _typed(item) for key, item in value.items()}]
    assert is_collection(value), value
    items = [_typed(item) for item in value]
    return ["SET", sorted(items, key=_text)] if get_type(value) is ValueType.SET else ["LIST", items]


def _engine_value(typed: dict[str, Any]) -> list[Any]:
    kind = typed["type"]
    value = typed["value"]
    if kind == "LINK" and isinstance(value, dict):
        # A whole record from a subquery. Quiesce gives its id; see docs/sql.md.
        return [kind, value["rid"]]
    if kind in ("NULL", "BOOLEAN", "DATETIME", "BINARY", "STRING", "LINK"):
        return [kind, value]
    if kind == "LINKBAG":
        return ["LIST", [["LINK", link] for link in value]]
    if kind == "LIST":
        return [kind, [_engine_value(item) for item in value]]
    if kind == "SET":
        return [kind, sorted((_engine_value(item) for item in value), key=_text)]
    if kind in ("ROW", "EMBEDDED", "MAP"):
        fields = value["fields"] if kind == "ROW" else value
        plain = {
            key: (item["value"] if isinstance(item, dict) else item) if key == "@class" else _engine_value(item)
            for key, item in fields.items()
        }
        return ["MAP" if kind == "MAP" else "EMBEDDED", plain]
    if kind in ("FLOAT", "DOUBLE"):
        # Before version 19, Java prints some numbers with more digits than they need.
        return [kind, to_text(Float(value) if kind == "FLOAT" else float(value))]
    return [kind, str(value)]
