"""Encodes the records of a dataset as in-memory Parquet files. core/native/src/columns converts the values."""

import io
from collections.abc import Callable, Iterator, Sequence

import pyarrow as pa
import pyarrow.parquet as pq

from quiesce.limits import PARQUET_FILE_BYTES, PARQUET_ROW_GROUP_BYTES
from quiesce_cli.parquet.datasets import CLASS_COLUMN, JSON_COLUMN, RID_COLUMN, VERSION_COLUMN, PropertyColumn
from quiesce_core._native import ColumnBuilder

# The limit per file, because the metadata of each row group stays in memory until the file is closed.
MAX_ROW_GROUPS = 16
_ARROW_TYPES = {
    "BOOLEAN": pa.bool_(),
    "BYTE": pa.int8(),
    "SHORT": pa.int16(),
    "INTEGER": pa.int32(),
    "LONG": pa.int64(),
    "FLOAT": pa.float32(),
    "DOUBLE": pa.float64(),
    # OrientDB's DECIMAL has no fixed scale. Spark uses this type for such numbers, and no engine supports more digits.
    "DECIMAL": pa.decimal128(38, 18),
    "DATE": pa.date32(),
    # Without the zone, engines would read a local time instead of an instant.
    "DATETIME": pa.timestamp("ms", "UTC"),
    "STRING": pa.string(),
    "BINARY": pa.binary(),
    "LINK": pa.string(),
    "JSON": pa.string(),
}


class ParquetEncoder:
    """Encodes the records of one dataset as Parquet files. It keeps one row group and one file in memory.

    Args:
        class_name: the class of the records, or None.
        columns: the property columns of the class.
        find_day: converts a local midnight to days since 1970 (see `ColumnBuilder`). None if the time zone is UTC.
        store_file: called with the content and the record count of each completed file.

    Attributes:
        builder: buffers the current row group, and counts the values that did not fit their column.
    """

    def __init__(
        self,
        class_name: str | None,
        columns: Sequence[PropertyColumn],
        find_day: Callable[[int], int | None] | None,
        store_file: Callable[[bytes, int], None],
    ) -> None:
        sources = [(column.property_name, column.collection, column.value_type) for column in columns]
        self.builder = ColumnBuilder(class_name, sources, find_day)
        self._store_file = store_file
        self._schema = pa.schema(
            [
                pa.field(RID_COLUMN, pa.string(), nullable=False),
                pa.field(VERSION_COLUMN, pa.int32(), nullable=False),
                pa.field(CLASS_COLUMN, pa.string()),
                *map(_build_field, columns),
                pa.field(JSON_COLUMN, pa.string(), nullable=False),
            ]
        )
        self._open_file()

    def _open_file(self) -> None:
        self._content = io.BytesIO()
        self._writer = pq.ParquetWriter(self._content, self._schema, compression="zstd")
        self._records = 0
        self._row_groups = 0

    def append(self, run: bytes) -> None:
        """Add a run of records from `split_scan`. Start a new file first if the current file is full."""
        if self._content.tell() >= PARQUET_FILE_BYTES or self._row_groups >= MAX_ROW_GROUPS:
            self.finish()
            self._open_file()
        self.builder.append(run)
        if self.builder.size >= PARQUET_ROW_GROUP_BYTES:
            self._write_row_group()

    def finish(self) -> None:
        """Close and store the current file. A file without records contains only the schema."""
        if self.builder.rows:
            self._write_row_group()
        self._writer.close()
        self._store_file(self._content.getvalue(), self._records)

    def _write_row_group(self) -> None:
        arrays = iter(self.builder.take())
        table = pa.Table.from_arrays([_build_array(field.type, arrays) for field in self._schema], schema=self._schema)
        self._writer.write_table(table, row_group_size=table.num_rows)
        self._records += table.num_rows
        self._row_groups += 1


def _build_field(column: PropertyColumn) -> pa.Field:
    value_type = _ARROW_TYPES[column.value_type]
    types = {"": value_type, "list": pa.list_(value_type), "map": pa.map_(pa.string(), value_type)}
    metadata = {"property": column.property_name, "type": column.property_type}
    return pa.field(column.name, types[column.collection], metadata=metadata)


def _build_array(arrow_type: pa.DataType, arrays: Iterator[tuple[int, list[bytes]]]) -> pa.Array:
    """Build the next Arrow column from the result of `ColumnBuilder.take`, without copying the buffers."""
    length, buffers = next(arrays)
    children = None
    if pa.types.is_map(arrow_type):
        fields = [arrow_type.key_field, arrow_type.item_field]
        children = [pa.StructArray.from_arrays([_build_array(field.type, arrays) for field in fields], fields=fields)]
    elif pa.types.is_list(arrow_type):
        children = [_build_array(arrow_type.value_type, arrays)]
    return pa.Array.from_buffers(arrow_type, length, list(map(pa.py_buffer, buffers)), children=children)
