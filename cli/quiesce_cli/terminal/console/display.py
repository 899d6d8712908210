"""Formats rows, tables, and the output of LIST, INFO and HELP in the style of OrientDB's console.

Each `describe_*` function returns a pair: the text to display, and the equivalent data for `--output json`.
"""

from collections.abc import Sequence
from typing import Any

import msgspec

from quiesce.errors import InvalidRequest
from quiesce.records.json_text import to_json_compatible
from quiesce.records.schema import Schema
from quiesce.sql.rows import RecordRow, SqlRow
from quiesce.text import escape_to_single_line
from quiesce.v1.databases_pb2 import ClassDefinition, IndexDefinition, IndexField
from quiesce_cli.terminal.formatting import format_index_status
from quiesce_cli.terminal.output import measure_width, pad_cell, truncate_cell
from quiesce_core.records.display import format_cell


def row_to_json(row: SqlRow) -> dict[str, Any]:
    """Return a row as a JSON object with its fields. For a record, also include its id, version and class."""
    json_form: dict[str, Any] = {"type": "row"}
    if isinstance(row, RecordRow):
        json_form |= {"rid": str(row.rid), "version": row.version, "class": row.class_name}
    return json_form | {"fields": {name: to_json_compatible(value) for name, value in row.items()}}


def format_record(record: SqlRow) -> str:
    """Return a record in one line, in OrientDB's format: `City#18:0{name:Rome} v1`."""
    inner = ",".join(f"{name}:{format_cell(value)}" for name, value in record.items())
    return f"{record.class_name or ''}{record.rid}{{{inner}}} v{record.version}"


def format_record_json(record: SqlRow) -> str:
    """Return a record as indented JSON."""
    head = {"@rid": str(record.rid), "@version": record.version}
    if record.class_name is not None:
        head["@class"] = record.class_name
    fields = {name: to_json_compatible(value) for name, value in record.items()}
    return msgspec.json.format(msgspec.json.encode(head | fields), indent=2).decode()


_MIN_COLUMN_WIDTH = 4
# A result column that is truncated to fewer characters than this is unreadable.
_READABLE_COLUMN_WIDTH = 8


def format_table(
    columns: Sequence[str], rows: Sequence[Sequence[str]], *, width: int, footer: Sequence[str] = ()
) -> str:
    """Render an ASCII table with borders.

    Args:
        columns: the column headings. A leading `>` right-aligns the column.
        rows: the cells of each row.
        width: the maximum line length. If the table is wider, its widest columns are truncated.
        footer: the cells of an optional last row, shown below a separator.
    """
    right_aligned = [name.startswith(">") for name in columns]
    names = [name.lstrip(">") for name in columns]
    all_rows = [*rows, footer] if footer else rows
    lines = [[escape_to_single_line(text) for text in row] for row in all_rows]
    widths = [max(_MIN_COLUMN_WIDTH, *map(measure_width, column)) for column in zip(names, *lines, strict=True)]
    border_width = len(names) + 1
    _shrink_columns(widths, width - border_width)
    rule = "+" + "+".join("-" * column_width for column_width in widths) + "+"

    def format_line(cells: Sequence[str], alignments: Sequence[bool]) -> str:
        padded_cells = (
            pad_cell(truncate_cell(text, column_width, "..."), column_width, align_right=align_right)
            for text, column_width, align_right in zip(cells, widths, alignments, strict=True)
        )
        return "|" + "|".join(padded_cells) + "|"

    body = [format_line(line, right_aligned) for line in lines]
    if footer:
        body.insert(-1, rule)
    return "\n".join([rule, format_line(names, right_aligned), rule, *body, rule])


def format_result_table(rows: Sequence[SqlRow], first_row_number: int, *, width: int) -> str:
    """Render query results as a table that is at most `width` characters wide.

    The columns are the row number, the record id and class (if any row has them), and every field that occurs in any
    row. If that many columns do not fit, each row gets its own table with one line per field, like psql's expanded
    display.
    """
    has_records = any(isinstance(row, RecordRow) for row in rows)
    has_classes = any(isinstance(row, RecordRow) and row.class_name for row in rows)
    field_names = list(dict.fromkeys(name for row in rows for name, _ in row.items()))
    columns = ["#"]
    if has_records:
        columns.append("@RID")
    if has_classes:
        columns.append("@CLASS")
    columns += field_names

    table = []
    for number, row in enumerate(rows, first_row_number):
        cells = [str(number)]
        if has_records:
            cells.append(str(row.rid) if isinstance(row, RecordRow) else "")
        if has_classes:
            class_name = row.class_name if isinstance(row, RecordRow) else None
            cells.append(class_name or "")
        fields = dict(row.items())
        cells += [format_cell(fields.get(name)) for name in field_names]
        table.append(cells)

    widths = (max(_MIN_COLUMN_WIDTH, *map(measure_width, column)) for column in zip(columns, *table, strict=True))
    min_readable_width = sum(min(column_width, _READABLE_COLUMN_WIDTH) + 1 for column_width in widths)
    if min_readable_width < width:
        return format_table(columns, table, width=width)
    return "\n".join(_format_expanded_row(columns, cells, width) for cells in table)


def _format_expanded_row(columns: Sequence[str], cells: Sequence[str], width: int) -> str:
    """Render one result row as a table of names and values, omitting empty values."""
    row_number, *values = cells
    fields = [(name, value) for name, value in zip(columns[1:], values, strict=True) if value]
    return format_table(["#", row_number], fields, width=width)


def _shrink_columns(widths: list[int], max_total_width: int) -> None:
    """Reduce the largest `widths` in place until the table fits or all columns are at the minimum width."""
    while sum(widths) > max_total_width:
        widest = max(range(len(widths)), key=lambda index: widths[index])
        if widths[widest] <= _MIN_COLUMN_WIDTH:
            return
        excess = sum(widths) - max_total_width
        step = (widths[widest] - _MIN_COLUMN_WIDTH) // 10
        widths[widest] -= max(1, min(step, excess))


def describe_databases(names: list[str]) -> tuple[str, dict[str, Any]]:
    """Return the output of LIST DATABASES."""
    lines = [f"Found {len(names)} databases:", "", *(f"* {name}" for name in names)]
    return "\n".join(lines), {"databases": names}


def describe_record_clusters(schema: Schema, width: int) -> tuple[str, dict[str, Any]]:
    """Return the output of LIST CLUSTERS."""
    clusters = sorted(schema.definition.clusters, key=lambda cluster: cluster.name)
    entries = [
        {
            "name": cluster.name,
            "id": cluster.id,
            "class": schema.owners[cluster.id].name if cluster.id in schema.owners else "",
            "count": cluster.records,
        }
        for cluster in clusters
    ]
    rows = [
        [str(number), *(str(entry[key]) for key in ("name", "id", "class")), "", str(entry["count"])]
        for number, entry in enumerate(entries)
    ]
    footer = ["", f"TOTAL = {len(clusters)}", "", "", "", str(sum(cluster.records for cluster in clusters))]
    columns = ["#", "NAME", ">ID", "CLASS", "CONFLICT-STRATEGY", ">COUNT"]
    return f"CLUSTERS (collections)\n{format_table(columns, rows, width=width, footer=footer)}", {"clusters": entries}


def describe_classes(schema: Schema, width: int) -> tuple[str, dict[str, Any]]:
    """Return the output of LIST CLASSES, as a text table and as JSON data."""
    classes = sorted(schema.definition.classes, key=lambda definition: definition.name)
    entries = [
        {
            "name": definition.name,
            "super_classes": list(definition.super_classes),
            "clusters": _list_class_clusters(definition, schema),
            "count": schema.count_records(list(definition.cluster_ids)),
        }
        for definition in classes
    ]
    rows = [
        [
            str(number),
            str(entry["name"]),
            f"[{','.join(definition.super_classes)}]" if definition.super_classes else "",
            ",".join(_list_class_clusters(definition, schema)) or "-",
            str(entry["count"]),
        ]
        for number, (entry, definition) in enumerate(zip(entries, classes, strict=True))
    ]
    total = sum(schema.count_records(list(definition.cluster_ids)) for definition in classes)
    footer = ["", f"TOTAL = {len(classes)}", "", "", str(total)]
    columns = ["#", "NAME", "SUPER-CLASSES", "CLUSTERS", ">COUNT"]
    return f"CLASSES\n{format_table(columns, rows, width=width, footer=footer)}", {"classes": entries}


def _list_class_clusters(definition: ClassDefinition, schema: Schema) -> list[str]:
    names = {cluster.id: cluster.name for cluster in schema.definition.clusters}
    return [f"{names.get(cluster_id, '?')}({cluster_id})" for cluster_id in definition.cluster_ids]


def describe_indexes(schema: Schema, width: int) -> tuple[str, dict[str, Any]]:
    """Return the output of LIST INDEXES, as a text table and as JSON data."""
    indexes = sorted(schema.definition.indexes, key=lambda index: index.name)
    entries = [
        {
            "name": index.name,
            "type": index.type,
            "class": index.class_name,
            "collate": ",".join(dict.fromkeys(part.collate or "default" for part in index.fields)),
            "fields": [_format_index_field(part) for part in index.fields],
            "maintained": index.maintained,
        }
        for index in indexes
    ]
    rows = [
        [
            str(number),
            index.name,
            f"{index.type}{format_index_status(index)}",
            index.class_name,
            str(entry["collate"]),
            ",".join(map(_format_index_field, index.fields)),
        ]
        for number, (index, entry) in enumerate(zip(indexes, entries, strict=True))
    ]
    footer = ["", f"TOTAL = {len(indexes)}", "", "", "", ""]
    columns = ["#", "NAME", "TYPE", "CLASS", "COLLATE", "FIELDS"]
    return f"INDEXES\n{format_table(columns, rows, width=width, footer=footer)}", {"indexes": entries}


def _format_index_field(index_field: IndexField) -> str:
    suffix = {IndexField.BY_ITEM: " by item", IndexField.BY_MAP_KEY: " by key"}.get(index_field.by, "")
    return f"{index_field.name}({index_field.key_type}){suffix}"


def describe_database(schema: Schema, width: int) -> tuple[str, dict[str, Any]]:
    """Return the output of INFO: record clusters, classes and indexes of the open database."""
    parts = [
        describe_record_clusters(schema, width),
        describe_classes(schema, width),
        describe_indexes(schema, width),
    ]
    text = "\n\n".join([f"Current database: {schema.name}", *(part_text for part_text, _ in parts)])
    json_form: dict[str, Any] = {"database": schema.name}
    for _, part_json in parts:
        json_form |= part_json
    return text, json_form


def describe_class(schema: Schema, name: str, width: int) -> tuple[str, dict[str, Any]]:
    """Return the output of INFO CLASS (attributes, properties and indexes), as text and as JSON data."""
    definition = schema.get_class(name)
    cluster_names = {cluster.id: cluster.name for cluster in schema.definition.clusters}
    subclasses = sorted(
        subclass.name for subclass in schema.definition.classes if definition.name in subclass.super_classes
    )
    if definition.abstract:
        default_cluster = "-"
    else:
        cluster_id = definition.default_cluster_id
        default_cluster = f"{cluster_names.get(cluster_id, '?')} (id={cluster_id})"

    lines = [
        f"CLASS '{definition.name}'",
        "",
        f"Records..............: {schema.count_records(list(definition.cluster_ids))}",
        f"Super classes........: [{', '.join(definition.super_classes)}]",
        f"Sub classes..........: [{', '.join(subclasses)}]",
        f"Abstract.............: {str(definition.abstract).lower()}",
        f"Strict mode..........: {str(definition.strict_mode).lower()}",
        f"Default cluster......: {default_cluster}",
        f"Supported clusters...: {', '.join(_list_class_clusters(definition, schema)) or '-'}",
        f"Cluster selection....: {definition.cluster_selection or 'round-robin'}",
    ]
    lines += [f"Custom field.........: {key}={value}" for key, value in sorted(definition.custom_fields.items())]
    if definition.properties:
        lines += ["", "PROPERTIES", _format_property_table(definition, width)]
    class_indexes = [index for index in schema.definition.indexes if index.class_name == definition.name]
    if class_indexes:
        rows = [[index.name, f"[{', '.join(map(_format_index_field, index.fields))}]"] for index in class_indexes]
        lines += [
            "",
            f"INDEXES ({len(class_indexes)} altogether)",
            format_table(["NAME", "PROPERTIES"], rows, width=width),
        ]

    json_form = {
        "class": definition.name,
        "super_classes": list(definition.super_classes),
        "abstract": definition.abstract,
        "count": schema.count_records(list(definition.cluster_ids)),
        "properties": [{"name": prop.name, "type": prop.type} for prop in definition.properties],
        "indexes": [index.name for index in class_indexes],
    }
    return "\n".join(lines), json_form


def _format_property_table(definition: ClassDefinition, width: int) -> str:
    """Render the properties of a class and their constraints as a table, sorted by name."""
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
            prop.name,
            prop.type,
            prop.linked_class or prop.linked_type,
            str(prop.mandatory).lower(),
            str(prop.read_only).lower(),
            str(prop.not_null).lower(),
            prop.min,
            prop.max,
            prop.collate or "default",
            prop.default_value,
        ]
        for number, prop in enumerate(sorted(definition.properties, key=lambda prop: prop.name))
    ]
    return format_table(columns, rows, width=width)


def _format_info_line(key: str, value: object) -> str:
    label = key.replace("_", " ").capitalize()
    if isinstance(value, bool):
        value = str(value).lower()
    return f"{label:.<21}: {value}"


def describe_property(schema: Schema, name: str) -> tuple[str, dict[str, Any]]:
    """Return the output of INFO PROPERTY, as text and as JSON data. `name` has the form `class.property`."""
    class_name, _, field = name.partition(".")
    definition = schema.get_class(class_name)
    prop = schema.find_property(definition.name, field)
    if prop is None:
        return f"Class `{definition.name}` has no property `{field}`.", {"property": None}
    json_form: dict[str, Any] = {
        "property": f"{definition.name}.{prop.name}",
        "type": prop.type,
        "mandatory": prop.mandatory,
        "not_null": prop.not_null,
        "read_only": prop.read_only,
        "linked_class": prop.linked_class,
        "linked_type": prop.linked_type,
        "collate": prop.collate or "default",
        "min": prop.min,
        "max": prop.max,
        "regexp": prop.regexp,
        "default": prop.default_value,
    }
    lines = [f"PROPERTY '{json_form['property']}'", ""]
    lines += [_format_info_line(key, value) for key, value in json_form.items() if key != "property"]
    lines += [f"{'Custom field':.<21}: {key}={value}" for key, value in sorted(prop.custom_fields.items())]
    return "\n".join(lines), json_form


def describe_record_cluster(schema: Schema, name: str) -> tuple[str, dict[str, Any]]:
    """Return the output of INFO CLUSTER."""
    cluster = schema.get_cluster(name)
    owner = schema.owners.get(cluster.id)
    json_form = {
        "cluster": cluster.name,
        "id": cluster.id,
        "class": "" if owner is None else owner.name,
        "count": cluster.records,
        "next_position": cluster.next_position,
    }
    return "\n".join(_format_info_line(key, value) for key, value in json_form.items()), json_form


def describe_index(schema: Schema, name: str) -> tuple[str, dict[str, Any]]:
    """Return the output of INFO INDEX."""
    index: IndexDefinition = schema.get_index(name)
    json_form = {
        "index": index.name,
        "type": index.type,
        "algorithm": index.algorithm,
        "class": index.class_name,
        "fields": ", ".join(map(_format_index_field, index.fields)),
        "nulls_ignored": index.nulls_ignored,
        "maintained": index.maintained,
    }
    return "\n".join(_format_info_line(key, value) for key, value in json_form.items()), json_form


# Maps each command to its syntax and description.
_HELP_TOPICS: dict[str, tuple[str, str]] = {
    "CREATE DATABASE": ("CREATE DATABASE name | remote:host[:port]/name", "Create a database and connect to it."),
    "DROP DATABASE": (
        "DROP DATABASE [name | remote:host[:port]/name]",
        "Delete a database (default: the current one) and all its records.",
    ),
    "LIST": (
        "LIST DATABASES | CLASSES | CLUSTERS | INDEXES | PROPERTIES",
        "List databases, or objects in the current database.",
    ),
    "USE": (
        "USE name; CONNECT name; CONNECT remote:host[:port];host.../name; CONNECT ENV remote:host[:port]",
        "Connect to a database in this or another cluster.",
    ),
    "INFO": (
        "INFO [CLASS name | PROPERTY class.name | CLUSTER name | INDEX name]",
        "Describe the current database or one of its objects.",
    ),
    "SELECT": (
        (
            "SELECT [DISTINCT] [columns] FROM class | cluster:name | #1:2 | [#1:2, #1:3] | index:name | (SELECT ...)\n"
            "    [LET $name = ...] [WHERE condition] [GROUP BY ...] [ORDER BY ... [ASC | DESC]] [UNWIND columns]\n"
            "    [SKIP n] [LIMIT n]"
        ),
        "Read records.",
    ),
    "EXPLAIN": ("EXPLAIN SELECT ...", "Show the execution plan of a query, including the index it uses."),
    "INSERT": (
        (
            "INSERT INTO class | cluster:name  SET field = value, ... | (fields) VALUES (values), ... | CONTENT {...}\n"
            "    [RETURN columns]"
        ),
        "Create records.",
    ),
    "UPDATE": (
        (
            "UPDATE class | cluster:name | #1:2  SET ... | INCREMENT ... | REMOVE ... | MERGE {...} | CONTENT {...}\n"
            "    [UPSERT] [RETURN BEFORE | AFTER [columns]] [WHERE condition] [LIMIT n]"
        ),
        "Update records. UPSERT inserts a record if none matches, and requires a unique index.",
    ),
    "DELETE": (
        (
            "DELETE FROM target [RETURN BEFORE] [WHERE condition] [LIMIT n] [UNSAFE];\n"
            "    DELETE VERTEX | EDGE target ...; DELETE EDGE [class] FROM #1:2 TO #1:3"
        ),
        "Delete records. Edges of deleted vertices are deleted too.",
    ),
    "CREATE VERTEX": ("CREATE VERTEX [class] [SET ... | CONTENT {...}]", "Create a vertex."),
    "CREATE EDGE": ("CREATE EDGE [class] FROM #1:2 | (SELECT ...) TO ... [SET ...]", "Create edges between vertices."),
    "BEGIN": ("BEGIN", "Start a transaction. Its statements see a consistent view and are applied atomically."),
    "COMMIT": ("COMMIT [RETRY n]", "Commit the transaction. With RETRY, rerun it after a conflict."),
    "ROLLBACK": ("ROLLBACK", "Abort the transaction and discard its changes."),
    "LET": ("LET name = statement | expression", "Store rows or a value in the variable $name."),
    "RETURN": ("RETURN $name | expression", "Show a variable or a value. Must be the last statement of a script."),
    "CREATE CLASS": (
        "CREATE CLASS name [IF NOT EXISTS] [EXTENDS a, b] [CLUSTER id, ...] [ABSTRACT]",
        "Create a class.",
    ),
    "ALTER CLASS": (
        "ALTER CLASS name attribute value [UNSAFE]",
        "Change a class: SUPERCLASS +a, STRICTMODE true, CUSTOM a=b...",
    ),
    "DROP CLASS": ("DROP CLASS name [IF EXISTS] [UNSAFE]", "Delete a class and its records."),
    "CREATE PROPERTY": (
        "CREATE PROPERTY class.name type [linked] [(MANDATORY TRUE, MIN 5, ...)] [UNSAFE]",
        "Create a property. UNSAFE skips the check of stored values.",
    ),
    "ALTER PROPERTY": (
        "ALTER PROPERTY class.name attribute value [UNSAFE]",
        "Change a property: TYPE, MANDATORY, MIN, REGEXP, DEFAULT...",
    ),
    "DROP PROPERTY": (
        "DROP PROPERTY class.name [IF EXISTS] [FORCE]",
        "Delete a property. FORCE also deletes its indexes.",
    ),
    "CREATE CLUSTER": ("CREATE CLUSTER name [ID n]", "Create a record cluster (a container for records)."),
    "ALTER CLUSTER": ("ALTER CLUSTER name NAME new", "Rename a record cluster."),
    "DROP CLUSTER": ("DROP CLUSTER name", "Delete a record cluster and its records."),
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
    "EXPORT SCHEMA": ("EXPORT SCHEMA [file]", "Export only the schema, without records."),
    "EXPORT RECORD": ("EXPORT RECORD json", "Show the current record as JSON."),
    "IMPORT DATABASE": (
        "IMPORT DATABASE file [-options]",
        "Import a file into the current database, which must be empty.",
    ),
    "BACKUP DATABASE": (
        "BACKUP DATABASE [file] [-plain] [-overwrite]",
        "Take an online backup of the database, and optionally save it to a file.",
    ),
    "RESTORE DATABASE": (
        "RESTORE DATABASE file",
        "Replace the current database with a backup. The old database is renamed, not deleted.",
    ),
    "CHECK DATABASE": ("CHECK DATABASE", "Check that the targets of links, edges and index entries exist."),
    "SET": (
        "SET LIMIT n; SET WIDTH n; GET name",
        "Set the maximum number of rows to show (-1 for all), or the output width.",
    ),
    "EXIT": ("EXIT; QUIT", "Exit the console."),
}


def format_help(topic: str) -> str:
    """Return the help for a command. Without a topic, return the list of commands.

    Raises:
        InvalidRequest: the command does not exist.
    """
    if not topic:
        lines = [f"* {name:<16} {description}" for name, (_, description) in _HELP_TOPICS.items()]
        footer = "Type HELP COMMAND for the syntax. A statement ends with a semicolon or at the end of a line."
        return "\n".join([*lines, "", footer])

    keywords = topic.split()
    for name in (" ".join(keywords[:2]), keywords[0]):
        if name in _HELP_TOPICS:
            syntax, description = _HELP_TOPICS[name]
            return f"{syntax}\n\n{description}"

    # A first word such as CREATE matches several commands.
    matching_topics = [entry for name, entry in _HELP_TOPICS.items() if name.startswith(keywords[0])]
    if matching_topics:
        return "\n".join(f"{syntax}\n    {description}" for syntax, description in matching_topics)
    raise InvalidRequest(detail=f"no help is available for `{topic}`. Type HELP for a list of commands")
