"""What the console shows, in the format of OrientDB's console: values, tables, LIST, INFO and HELP.

The functions for LIST and INFO return the text and the data for JSON.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Mapping, Sequence
from datetime import date, datetime
from decimal import Decimal
from typing import Any

import msgspec

from quiesce.cli.texts import index_note
from quiesce.errors import InvalidRequest
from quiesce.records import RID
from quiesce.sql.catalog import Catalog
from quiesce.sql.rows import RecordRow, Row
from quiesce.sql.values import is_collection, items_of, text_of
from quiesce.text import one_line
from quiesce.v1.database_pb2 import ClassDefinition, Database, IndexDefinition, IndexField

# Longer collections are shown as their size.
_SHOWN_ITEMS = 10


def cell(value: Any) -> str:
    """Return a value as a table cell, in the format of OrientDB's console."""
    if value is None:
        return ""
    if isinstance(value, bytes):
        return f"byte[{len(value)}]"
    if is_collection(value):
        items = items_of(value)
        return f"[{len(items)}]" if len(items) > _SHOWN_ITEMS else f"[{','.join(map(cell, items))}]"
    if isinstance(value, Mapping):
        inner = ",".join(f"{key}:{cell(item)}" for key, item in value.items() if key != "@class")
        class_name = value.get("@class")
        return f"{class_name or ''}{{{inner}}}"
    return text_of(value)


def plain(value: Any) -> Any:
    """Return a value that JSON can hold. Links, decimals and dates become text, and bytes become base64."""
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, RID | Decimal):
        return str(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return int(value)
    if isinstance(value, float):
        return float(text_of(value)) if math.isfinite(value) else text_of(value)
    if isinstance(value, datetime):
        return value.isoformat(timespec="milliseconds")
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, Mapping):
        return {key: plain(item) for key, item in value.items()}
    if is_collection(value):
        return [plain(item) for item in items_of(value)]
    return value


def facts(row: Row) -> dict[str, Any]:
    """Return a row as a JSON object with its fields. A record also has its id, version and class."""
    found: dict[str, Any] = {"type": "row"}
    if isinstance(row, RecordRow):
        found |= {"rid": str(row.rid), "version": row.version, "class": row.class_name}
    return found | {"fields": {name: plain(value) for name, value in row.items()}}


def record_text(element: Row) -> str:
    """Return a record in one line, in OrientDB's format: `City#18:0{name:Rome} v1`."""
    inner = ",".join(f"{name}:{cell(value)}" for name, value in element.items())
    return f"{element.class_name or ''}{element.rid}{{{inner}}} v{element.version}"


def record_json(element: Row) -> str:
    """Return a record as indented JSON."""
    head = {"@rid": str(element.rid), "@version": element.version}
    if element.class_name is not None:
        head["@class"] = element.class_name
    fields = {name: plain(value) for name, value in element.items()}
    return msgspec.json.format(msgspec.json.encode(head | fields), indent=2).decode()


_MIN = 4


def table(columns: Sequence[str], rows: Sequence[Sequence[str]], *, width: int, footer: Sequence[str] = ()) -> str:
    """Return a table. Columns whose name begins with > are aligned to the right.

    Args:
        columns: names of the columns.
        rows: the cells.
        width: maximum length of a line. If the table is wider, its widest columns are shortened.
        footer: cells of the last line, below a separator.
    """
    right = [name.startswith(">") for name in columns]
    names = [name.lstrip(">") for name in columns]
    lines = [[one_line(text) for text in row] for row in (*rows, *([footer] if footer else []))]
    widths = [max([_MIN, len(name), *(len(line[place]) for line in lines)]) for place, name in enumerate(names)]
    _narrow(widths, width - len(names) - 1)
    rule = "+" + "+".join("-" * one for one in widths) + "+"

    def drawn(cells: Sequence[str], to_right: Sequence[bool]) -> str:
        set_cells = (
            _cut(text, one).rjust(one) if at_right else _cut(text, one).ljust(one)
            for text, one, at_right in zip(cells, widths, to_right, strict=True)
        )
        return "|" + "|".join(set_cells) + "|"

    body = [drawn(line, right) for line in lines]
    if footer:
        body[-1:] = [rule, body[-1]]
    return "\n".join([rule, drawn(names, right), rule, *body, rule])


def result_table(rows: Sequence[Row], first: int, *, width: int) -> str:
    """Return the rows of a result as a table.

    The columns are a row number, the record id and class if any row has them, and the fields of all rows.
    """
    records = any(isinstance(row, RecordRow) for row in rows)
    classes = any(isinstance(row, RecordRow) and row.class_name for row in rows)
    names = list(dict.fromkeys(name for row in rows for name, _ in row.items()))
    head = ["#", *(["@RID"] if records else []), *(["@CLASS"] if classes else [])]
    cells = []
    for number, row in enumerate(rows, first):
        line = [str(number)]
        if records:
            line.append(str(row.rid) if isinstance(row, RecordRow) else "")
        if classes:
            line.append(row.class_name or "" if isinstance(row, RecordRow) else "")
        fields = dict(row.items())
        cells.append([*line, *(cell(fields.get(name)) for name in names)])
    return table([*head, *names], cells, width=width)


def _narrow(widths: list[int], room: int) -> None:
    """Shorten the widest columns until the table fits, or until no column can become shorter."""
    while sum(widths) > room:
        widest = max(range(len(widths)), key=lambda place: widths[place])
        if widths[widest] <= _MIN:
            return
        widths[widest] -= max(1, min((widths[widest] - _MIN) // 10, sum(widths) - room))


def _cut(text: str, width: int) -> str:
    return text if len(text) <= width else text[: width - 3] + "..."


def databases(found: list[Database]) -> tuple[str, dict[str, Any]]:
    """Return the output of LIST DATABASES."""
    lines = [f"Found {len(found)} databases:", "", *(f"* {database.name}" for database in found)]
    return "\n".join(lines), {"databases": [database.name for database in found]}


def clusters(catalog: Catalog, width: int) -> tuple[str, dict[str, Any]]:
    """Return the output of LIST CLUSTERS."""
    found = sorted(catalog.database.clusters, key=lambda one: one.name)
    facts = [
        {
            "name": one.name,
            "id": one.id,
            "class": catalog.owners[one.id].name if one.id in catalog.owners else "",
            "count": one.records,
        }
        for one in found
    ]
    rows = [
        [str(n), *(str(one[key]) for key in ("name", "id", "class")), "", str(one["count"])]
        for n, one in enumerate(facts)
    ]
    footer = ["", f"TOTAL = {len(found)}", "", "", "", str(sum(one.records for one in found))]
    columns = ["#", "NAME", ">ID", "CLASS", "CONFLICT-STRATEGY", ">COUNT"]
    return f"CLUSTERS (collections)\n{table(columns, rows, width=width, footer=footer)}", {"clusters": facts}


def classes(catalog: Catalog, width: int) -> tuple[str, dict[str, Any]]:
    """Return the output of LIST CLASSES."""
    found = sorted(catalog.database.classes, key=lambda one: one.name)
    facts = [
        {
            "name": one.name,
            "super_classes": list(one.super_classes),
            "clusters": _clusters_of(one, catalog),
            "count": catalog.records(list(one.cluster_ids)),
        }
        for one in found
    ]
    rows = [
        [
            str(number),
            str(one["name"]),
            f"[{','.join(definition.super_classes)}]" if definition.super_classes else "",
            ",".join(_clusters_of(definition, catalog)) or "-",
            str(one["count"]),
        ]
        for number, (one, definition) in enumerate(zip(facts, found, strict=True))
    ]
    total = sum(catalog.records(list(one.cluster_ids)) for one in found)
    footer = ["", f"TOTAL = {len(found)}", "", "", str(total)]
    columns = ["#", "NAME", "SUPER-CLASSES", "CLUSTERS", ">COUNT"]
    return f"CLASSES\n{table(columns, rows, width=width, footer=footer)}", {"classes": facts}


def _clusters_of(definition: ClassDefinition, catalog: Catalog) -> list[str]:
    names = {one.id: one.name for one in catalog.database.clusters}
    return [f"{names.get(number, '?')}({number})" for number in definition.cluster_ids]


def indexes(catalog: Catalog, width: int) -> tuple[str, dict[str, Any]]:
    """Return the output of LIST INDEXES."""
    found = sorted(catalog.database.indexes, key=lambda one: one.name)
    facts = [
        {
            "name": one.name,
            "type": one.type,
            "class": one.class_name,
            "collate": ",".join(dict.fromkeys(part.collate or "default" for part in one.fields)),
            "fields": [_field_text(part) for part in one.fields],
            "maintained": one.maintained,
        }
        for one in found
    ]
    rows = [
        [
            str(number),
            one.name,
            f"{one.type}{index_note(catalog.database, one)}",
            one.class_name,
            str(fact["collate"]),
            ",".join(map(_field_text, one.fields)),
        ]
        for number, (one, fact) in enumerate(zip(found, facts, strict=True))
    ]
    footer = ["", f"TOTAL = {len(found)}", "", "", "", ""]
    columns = ["#", "NAME", "TYPE", "CLASS", "COLLATE", "FIELDS"]
    return f"INDEXES\n{table(columns, rows, width=width, footer=footer)}", {"indexes": facts}


def _field_text(part: IndexField) -> str:
    by = {IndexField.BY_ITEM: " by item", IndexField.BY_MAP_KEY: " by key"}.get(part.by, "")
    return f"{part.name}({part.key_type}){by}"


def database(catalog: Catalog, width: int) -> tuple[str, dict[str, Any]]:
    """Return the output of INFO: record clusters, classes and indexes of the open database."""
    parts = [clusters(catalog, width), classes(catalog, width), indexes(catalog, width)]
    text = "\n\n".join([f"Current database: {catalog.name}", *(one for one, _ in parts)])
    facts: dict[str, Any] = {"database": catalog.name}
    for _, found in parts:
        facts |= found
    return text, facts


def class_info(catalog: Catalog, name: str, width: int) -> tuple[str, dict[str, Any]]:
    """Return the output of INFO CLASS."""
    one = catalog.definition(name)
    names = {cluster.id: cluster.name for cluster in catalog.database.clusters}
    below = sorted(found.name for found in catalog.database.classes if one.name in found.super_classes)
    default = "-" if one.abstract else f"{names.get(one.default_cluster_id, '?')} (id={one.default_cluster_id})"
    lines = [
        f"CLASS '{one.name}'",
        "",
        f"Records..............: {catalog.records(list(one.cluster_ids))}",
        f"Super classes........: [{', '.join(one.super_classes)}]",
        f"Sub classes..........: [{', '.join(below)}]",
        f"Abstract.............: {str(one.abstract).lower()}",
        f"Strict mode..........: {str(one.strict_mode).lower()}",
        f"Default cluster......: {default}",
        f"Supported clusters...: {', '.join(_clusters_of(one, catalog)) or '-'}",
        f"Cluster selection....: {one.cluster_selection or 'default'}",
    ]
    lines += [f"Custom field.........: {key}={value}" for key, value in sorted(one.custom_fields.items())]
    if one.properties:
        columns = [
            "#",
            "NAME",
            "TYPE",
            "LINKED-TYPE/CLASS",
            "MANDATORY",
            "READONLY",
            "NOT-NULL",
            "MIN",
            "MAX",
            "COLLATE",
            "DEFAULT",
        ]
        rows = [
            [
                str(number),
                found.name,
                found.type,
                found.linked_class or found.linked_type,
                str(found.mandatory).lower(),
                str(found.read_only).lower(),
                str(found.not_null).lower(),
                found.min,
                found.max,
                found.collate or "default",
                found.default_value,
            ]
            for number, found in enumerate(sorted(one.properties, key=lambda found: found.name))
        ]
        lines += ["", "PROPERTIES", table(columns, rows, width=width)]
    own = [index for index in catalog.database.indexes if index.class_name == one.name]
    if own:
        rows = [[index.name, f"[{', '.join(map(_field_text, index.fields))}]"] for index in own]
        lines += ["", f"INDEXES ({len(own)} altogether)", table(["NAME", "PROPERTIES"], rows, width=width)]
    facts = {
        "class": one.name,
        "super_classes": list(one.super_classes),
        "abstract": one.abstract,
        "count": catalog.records(list(one.cluster_ids)),
        "properties": [{"name": found.name, "type": found.type} for found in one.properties],
        "indexes": [index.name for index in own],
    }
    return "\n".join(lines), facts


def property_info(catalog: Catalog, name: str) -> tuple[str, dict[str, Any]]:
    """Return the output of INFO PROPERTY class.property."""
    class_name, _, field = name.partition(".")
    definition = catalog.definition(class_name)
    found = catalog.find_property(definition.name, field)
    if found is None:
        return f"Class `{definition.name}` has no property `{field}`.", {"property": None}
    facts: dict[str, Any] = {
        "property": f"{definition.name}.{found.name}",
        "type": found.type,
        "mandatory": found.mandatory,
        "not_null": found.not_null,
        "read_only": found.read_only,
        "linked_class": found.linked_class,
        "linked_type": found.linked_type,
        "collate": found.collate or "default",
        "min": found.min,
        "max": found.max,
        "regexp": found.regexp,
        "default": found.default_value,
    }
    lines = [f"PROPERTY '{facts['property']}'", ""]
    labels = ((key.replace("_", " ").capitalize(), value) for key, value in facts.items() if key != "property")
    lines += [f"{label:.<21}: {str(value).lower() if isinstance(value, bool) else value}" for label, value in labels]
    lines += [f"{'Custom field':.<21}: {key}={value}" for key, value in sorted(found.custom_fields.items())]
    return "\n".join(lines), facts


def cluster_info(catalog: Catalog, name: str) -> tuple[str, dict[str, Any]]:
    """Return the output of INFO CLUSTER."""
    found = catalog.cluster(name)
    owner = catalog.owners.get(found.id)
    facts = {
        "cluster": found.name,
        "id": found.id,
        "class": "" if owner is None else owner.name,
        "count": found.records,
        "next_position": found.next_position,
    }
    lines = [f"{key.replace('_', ' ').capitalize():.<21}: {value}" for key, value in facts.items()]
    return "\n".join(lines), facts


def index_info(catalog: Catalog, name: str) -> tuple[str, dict[str, Any]]:
    """Return the output of INFO INDEX."""
    found: IndexDefinition = catalog.index(name)
    facts = {
        "index": found.name,
        "type": found.type,
        "algorithm": found.algorithm,
        "class": found.class_name,
        "fields": ", ".join(map(_field_text, found.fields)),
        "nulls_ignored": found.nulls_ignored,
        "maintained": found.maintained,
    }
    lines = [
        f"{key.replace('_', ' ').capitalize():.<21}: {str(value).lower() if isinstance(value, bool) else value}"
        for key, value in facts.items()
    ]
    return "\n".join(lines), facts


# By command: the syntax, and a description.
_TOPICS: dict[str, tuple[str, str]] = {
    "CREATE DATABASE": ("CREATE DATABASE name | remote:host[:port]/name", "Create a database, and use it."),
    "DROP DATABASE": (
        "DROP DATABASE [name | remote:host[:port]/name]",
        "Delete a database and all its records. Default: the database in use.",
    ),
    "LIST": (
        "LIST DATABASES | CLASSES | CLUSTERS | INDEXES | PROPERTIES",
        "List databases, or parts of the database in use.",
    ),
    "USE": (
        "USE name; CONNECT name; CONNECT remote:host[:port];host.../name; CONNECT ENV remote:host[:port]",
        "Use a database of this cluster or of another one.",
    ),
    "INFO": (
        "INFO [CLASS name | PROPERTY class.name | CLUSTER name | INDEX name]",
        "Show the database, or a part of it.",
    ),
    "SELECT": (
        (
            "SELECT [DISTINCT] [columns] FROM class | cluster:name | #1:2 | [#1:2, #1:3] | index:name | (SELECT ...)\n"
            "    [WHERE condition] [GROUP BY ...] [ORDER BY ... [ASC | DESC]] [SKIP n] [LIMIT n]"
        ),
        "Read records.",
    ),
    "EXPLAIN": ("EXPLAIN SELECT ...", "Show how a query runs, and which index it uses."),
    "INSERT": (
        "INSERT INTO class | cluster:name  SET field = value, ... | (fields) VALUES (values), ... | CONTENT {...}",
        "Create records.",
    ),
    "UPDATE": (
        (
            "UPDATE class | cluster:name | #1:2  SET ... | INCREMENT ... | REMOVE ... | MERGE {...} | CONTENT {...}\n"
            "    [WHERE condition] [LIMIT n]"
        ),
        "Change records.",
    ),
    "DELETE": (
        (
            "DELETE FROM target [WHERE condition] [LIMIT n] [UNSAFE]; DELETE VERTEX | EDGE target ...;\n"
            "    DELETE EDGE [class] FROM #1:2 TO #1:3"
        ),
        "Delete records. Edges of deleted vertices are deleted too.",
    ),
    "CREATE VERTEX": ("CREATE VERTEX [class] [SET ... | CONTENT {...}]", "Create a vertex."),
    "CREATE EDGE": ("CREATE EDGE [class] FROM #1:2 | (SELECT ...) TO ... [SET ...]", "Create edges between vertices."),
    "CREATE CLASS": (
        "CREATE CLASS name [IF NOT EXISTS] [EXTENDS a, b] [CLUSTER id, ...] [ABSTRACT]",
        "Create a class.",
    ),
    "ALTER CLASS": (
        "ALTER CLASS name attribute value",
        "Change a class: SUPERCLASS +a, STRICTMODE true, CUSTOM a=b...",
    ),
    "DROP CLASS": ("DROP CLASS name [IF EXISTS] [UNSAFE]", "Delete a class and its records."),
    "CREATE PROPERTY": (
        "CREATE PROPERTY class.name type [linked] [(MANDATORY TRUE, MIN 5, ...)]",
        "Create a property.",
    ),
    "ALTER PROPERTY": (
        "ALTER PROPERTY class.name attribute value",
        "Change a property: MANDATORY, MIN, REGEXP, DEFAULT...",
    ),
    "DROP PROPERTY": (
        "DROP PROPERTY class.name [IF EXISTS] [FORCE]",
        "Delete a property. FORCE also deletes its indexes.",
    ),
    "CREATE CLUSTER": ("CREATE CLUSTER name [ID n]", "Create a cluster, which stores records."),
    "ALTER CLUSTER": ("ALTER CLUSTER name NAME new", "Rename a cluster."),
    "DROP CLUSTER": ("DROP CLUSTER name", "Delete a cluster and its records."),
    "CREATE INDEX": ("CREATE INDEX class.field type; CREATE INDEX name ON class (fields) type", "Create an index."),
    "DROP INDEX": ("DROP INDEX name", "Delete an index."),
    "TRUNCATE": (
        "TRUNCATE CLASS name [POLYMORPHIC] [UNSAFE]; TRUNCATE CLUSTER name; TRUNCATE RECORD #1:2",
        "Delete all records.",
    ),
    "LOAD RECORD": ("LOAD RECORD #1:2", "Read a record, and make it the current one."),
    "DISPLAY RECORD": ("DISPLAY RECORD n", "Show a row of the last result. The first row is 0."),
    "BROWSE": ("BROWSE CLASS name [n]; BROWSE CLUSTER name [n]", "Show all records."),
    "EXPORT DATABASE": ("EXPORT DATABASE [file] [-options]", "Write the database in OrientDB's export format."),
    "EXPORT SCHEMA": ("EXPORT SCHEMA [file]", "Write the schema without records, in the same format."),
    "EXPORT RECORD": ("EXPORT RECORD json", "Show the current record as JSON."),
    "IMPORT DATABASE": (
        "IMPORT DATABASE file [-options]",
        "Import a file into the database in use, which must be empty.",
    ),
    "BACKUP DATABASE": ("BACKUP DATABASE", "Back up the cluster while it serves."),
    "CHECK DATABASE": ("CHECK DATABASE", "Check that the targets of links, edges and index entries exist."),
    "SET": (
        "SET LIMIT n; SET WIDTH n; GET name",
        "Set the number of rows to show (-1: all), and the width of the output.",
    ),
    "EXIT": ("EXIT; QUIT", "End the console."),
}


def about(topic: str) -> str:
    """Return the help for a command. Without a topic, return the list of commands.

    Raises:
        InvalidRequest: the command does not exist.
    """
    if not topic:
        lines = [f"* {name:<16} {what}" for name, (_, what) in _TOPICS.items()]
        return "\n".join(
            [*lines, "", "HELP name shows more. A statement ends with a semicolon or at the end of a line."]
        )
    words = topic.split()
    for name in (" ".join(words[:2]), words[0]):
        if name in _TOPICS:
            syntax, what = _TOPICS[name]
            return f"{syntax}\n\n{what}"
    several = [name for name in _TOPICS if name.startswith(words[0])]
    if several:
        return "\n".join(f"{_TOPICS[name][0]}\n    {_TOPICS[name][1]}" for name in several)
    raise InvalidRequest(detail=f"there is no help about `{topic}`; HELP lists the commands")
