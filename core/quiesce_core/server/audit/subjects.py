"""Builds the subject of an audit entry: a summary of the request's fields, without secrets or record data.

Every field that is set is included by default, so new methods and fields are audited automatically. Bytes fields are
always omitted, because they carry records.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from quiesce.records.changes import format_statement_id

# These values are redacted. Queries and conditions are included, since they may quote data that auditors may not read.
SECRET_FIELDS = frozenset(("password", "old_password", "passphrase", "token", "where", "query", "statement"))
# Transport and pagination details. Omitting them lets the requests of one long read be deduplicated.
_IGNORED_FIELDS = frozenset(
    (
        *("max_response_bytes", "page_token", "request_id", "session_id", "sequence"),
        *("after", "consistency", "ids", "limit", "min_index", "pages", "skip", "view"),
        *("descending", "entries_only", "ranges"),
    )
)
# These submessages are flattened into their parent.
_UNWRAPPED_FIELDS = frozenset(("spec",))
_MAX_VALUE_CHARACTERS = 1_000
_MAX_SUBJECT_CHARACTERS = 2_000
# Every field may use at least this many characters, so that a long field cannot crowd out a later one.
_MIN_VALUE_CHARACTERS = 100


def describe_request(request: Message) -> dict[str, str]:
    """Return a request's audit subject. Its size and the time to compute it are bounded, however large the request."""
    subject = dict[str, str]()
    characters_left = _MAX_SUBJECT_CHARACTERS
    for field, value in _list_fields(request):
        limit = max(_MIN_VALUE_CHARACTERS, min(_MAX_VALUE_CHARACTERS, characters_left))
        text, is_complete = _join_parts(_format_field(field, value), limit)
        if not is_complete:
            text += f"… ({len(value):,} in all)" if field.is_repeated else "…"
        subject[field.name] = text
        characters_left -= len(text)
    return subject


def _list_fields(message: Message) -> Iterator[tuple[FieldDescriptor, Any]]:
    for field, value in message.ListFields():
        if field.name in _UNWRAPPED_FIELDS:
            yield from _list_fields(value)
        elif field.name not in _IGNORED_FIELDS and field.type != FieldDescriptor.TYPE_BYTES:
            yield field, value


def _join_parts(parts: Iterable[str], limit: int) -> tuple[str, bool]:
    """Join parts up to `limit` characters. Return the string, and whether it is complete."""
    text = ""
    for part in parts:
        text += part[: limit + 1]
        if len(text) > limit:
            return text[:limit], False
    return text, True


def _format_field(field: FieldDescriptor, value: Any) -> Iterator[str]:
    """Lazily yield the pieces of a formatted field, such as `drop_class=Person,create_class=(name=City)`."""
    if field.name in SECRET_FIELDS:
        yield "hidden"
    elif field.message_type is not None and field.message_type.GetOptions().map_entry:
        yield f"{len(value):,} entries"
    else:
        for index, item in enumerate(value if field.is_repeated else (value,)):
            yield "," if index else ""
            if isinstance(item, Message):
                yield from _format_message(item)
            else:
                yield _format_scalar(field, item)


def _format_message(message: Message) -> Iterator[str]:
    for index, (field, value) in enumerate(_list_fields(message)):
        if index:
            yield " "
        yield f"{field.name}="
        if field.message_type is None:
            yield from _format_field(field, value)
        else:
            yield "("
            yield from _format_field(field, value)
            yield ")"


def _format_scalar(field: FieldDescriptor, value: Any) -> str:
    if field.name == "statement_id":
        return format_statement_id(value)
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        # For example, ROLE_ADMIN becomes `admin`.
        prefix = field.enum_type.values[0].name.removesuffix("UNSPECIFIED")
        return str(field.enum_type.values_by_number[value].name.removeprefix(prefix).lower())
    return str(value).lower() if isinstance(value, bool) else str(value)
