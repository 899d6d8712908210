"""Converts application values in documents, SQL parameters and index keys to the types that a record can store.

NumPy and pandas values are recognized by the module name of their class, so neither library has to be imported.
"""

from datetime import datetime
from enum import Enum
from typing import Any
from uuid import UUID

from quiesce.records.types import RID

# NumPy's datetime types with a resolution of one day or coarser. They are converted to `date`.
_NUMPY_DATE_TYPES = frozenset(f"datetime64[{unit}]" for unit in "YMWD")
NAIVE_TIME_REMEDY = 'add one with `replace(tzinfo=UTC)`, or in pandas with `tz_localize("UTC")`'


def normalize_value(value: Any) -> Any:
    """Return the value that is stored for `value`. A record becomes a link to it.

    The items of a collection are not converted. An unsupported value is returned unchanged, so that the caller can
    report it in an error.
    """
    value = convert_foreign_value(value)
    rid = getattr(value, "rid", None)
    return rid if isinstance(rid, RID) else value


def convert_foreign_value(value: Any) -> Any:
    """Convert an Enum, UUID, NumPy or pandas value to a built-in type. Return any other value unchanged."""
    if isinstance(value, Enum):
        return convert_foreign_value(value.value)
    if isinstance(value, str):
        return value if isinstance(value, RID) else str.__str__(value)
    if isinstance(value, UUID):
        return str(value)
    match type(value).__module__.partition(".")[0]:
        case "numpy" if hasattr(value, "dtype"):
            return _convert_numpy_value(value)
        case "pandas":
            return _convert_pandas_value(value)
    return value


def _convert_numpy_value(value: Any) -> Any:
    """Convert a scalar or an array."""
    # `tolist` would turn times and durations in nanoseconds into plain integers.
    if value.dtype.kind == "M" and value.dtype.name not in _NUMPY_DATE_TYPES:
        value = value.astype("datetime64[us]")
    elif value.dtype.kind == "m":
        value = value.astype("timedelta64[us]")
    return value.tolist()


def _convert_pandas_value(value: Any) -> Any:
    """Convert a missing value, a Timestamp, a Series, an Index or an array."""
    if type(value).__name__ in ("NAType", "NaTType"):
        return None
    if isinstance(value, datetime):
        return datetime.combine(value.date(), value.timetz())
    return value.tolist() if hasattr(type(value), "tolist") else value
