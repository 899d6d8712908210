"""Finds the dates in a record of a database whose time zone is not UTC, where a DATE is stored as local midnight."""

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, time
from typing import Any

from quiesce.records.schema import Schema
from quiesce.records.types import Document, is_string


def find_local_dates(document: Mapping[str, Any], schema: Schema, class_name: str = "") -> dict[str, Any]:
    """Return the fields of a decoded document that contain a local midnight in a DATE property, with it as a `date`.

    A body does not contain its time zone, so decoding alone gives a datetime, which in UTC can be on the day before.
    """
    if schema.time_zone_name == "UTC":
        return {}
    own_class = document.get("@class")
    properties = schema.get_properties(own_class if is_string(own_class) else class_name)
    changed_fields = {}
    for name, value in document.items():
        if isinstance(value, datetime | dict | list | set):
            declared = properties.get(name)
            is_date = declared is not None and "DATE" in (declared.type.upper(), declared.linked_type.upper())
            restored = _restore_dates(value, schema, declared.linked_class if declared else "", is_date=is_date)
            if restored is not value:
                changed_fields[name] = restored
    return changed_fields


def _restore_dates(value: Any, schema: Schema, linked_class: str, *, is_date: bool) -> Any:
    """Return a copy of a value with dates in place of local midnights, or the value itself if it contains none."""
    if isinstance(value, Document):
        changed_fields = find_local_dates(value, schema, linked_class)
        return Document(value | changed_fields) if changed_fields else value
    if isinstance(value, dict | list | set):
        old_items = list(value.values() if isinstance(value, dict) else value)
        items = [_restore_dates(item, schema, linked_class, is_date=is_date) for item in old_items]
        if all(item is old_item for item, old_item in zip(items, old_items, strict=True)):
            return value
        return type(value)(zip(value, items, strict=True)) if isinstance(value, dict) else type(value)(items)
    if is_date and isinstance(value, datetime):
        with suppress(OverflowError):
            day = value.astimezone(schema.time_zone).date()
            # OrientDB can also store noon. Such a time stays a datetime, so that writing it back does not change it.
            if datetime.combine(day, time(), schema.time_zone).astimezone(UTC) == value.astimezone(UTC):
                return day
    return value
