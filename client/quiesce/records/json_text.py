"""Converts rows, records and results to plain JSON for applications. Unlike a record body, this JSON loses types."""

import base64
import dataclasses
import json
import math
from collections.abc import Iterator, KeysView, Mapping, Sequence, ValuesView
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any

from quiesce.records.arguments import build_argument_error
from quiesce.records.normalization import convert_foreign_value
from quiesce.records.types import Float


def to_json(value: object) -> str:
    """Return a row, a record, a result, or any collection of them as JSON text.

    Record ids become strings such as `#6:0`. Times and dates are in ISO 8601, durations in seconds, and bytes in
    base64. Decimals, NaN and infinity become strings, because JSON numbers cannot represent them. Sets become arrays.

    Args:
        value: the value to convert. An iterator, such as the result of `query` or `scan`, is consumed completely.

    Returns:
        The JSON text, on a single line.

    Raises:
        InvalidRequest: a value cannot be represented in JSON.

    Example:
        >>> print(to_json(shop.query("SELECT name, born FROM Person ORDER BY born")))
        [{"name": "Ada", "born": 1815}, {"name": "Grace", "born": 1906}]
    """
    return json.dumps(to_json_compatible(value), ensure_ascii=False)


def to_json_compatible(value: Any) -> Any:
    """Recursively convert a value to the dicts, lists, strings and numbers that `json.dumps` accepts.

    A dataclass becomes a dict of its public fields. See `to_json` for the other conversions.
    """
    if isinstance(value, Mapping):
        return {to_json_compatible(key): to_json_compatible(item) for key, item in value.items()}
    if dataclasses.is_dataclass(value):
        names = (field.name for field in dataclasses.fields(value) if not field.name.startswith("_"))
        return {name: to_json_compatible(getattr(value, name)) for name in names}

    # Reduce Enum, UUID, NumPy and pandas values to the built-in types that are handled below.
    value = convert_foreign_value(value)
    match value:
        case None | bool():
            return value
        case str() | Decimal():
            return str(value)
        case int():
            return int(value)
        case float():
            return _convert_float(value)
        case bytes() | bytearray():
            return base64.b64encode(value).decode()
        case date():
            return value.isoformat(timespec="milliseconds") if isinstance(value, datetime) else value.isoformat()
        case timedelta():
            return value.total_seconds()
        case set() | frozenset():
            return [to_json_compatible(item) for item in sorted(value, key=_make_sort_key)]
        case Sequence() | Iterator() | ValuesView() | KeysView():
            return [to_json_compatible(item) for item in value]
    raise build_argument_error("value", "a row, a result, a field value, or a list or dict of these", value)


def _convert_float(number: float) -> float | str:
    if not math.isfinite(number):
        # "NaN", "Infinity" or "-Infinity".
        return json.dumps(number)
    return float(number.format_shortest() if isinstance(number, Float) else number)


def _make_sort_key(item: Any) -> tuple[str, Any]:
    """Order set items by type and then by value, so that equal sets produce the same JSON."""
    item = convert_foreign_value(item)
    is_nan = isinstance(item, float) and math.isnan(item)
    is_number = isinstance(item, int | float | Decimal) and not is_nan
    return ("" if is_number else type(item).__name__, item)
