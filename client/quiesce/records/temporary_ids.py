"""Temporary ids let the new records of a write link to each other before the cluster assigns their final ids.

A temporary id has a position below -1. See docs/decisions/0110-transactions.md.
"""

import itertools
import os
import re
import secrets
from collections.abc import Iterator, Mapping

from quiesce.caching import cache_once
from quiesce.records.types import RID

# OrientDB's link without a target.
NO_TARGET = RID(-1, -1)
_TEMPORARY_ID = r"#-?[0-9]{1,5}:-[0-9]{1,19}"
# Matches only a complete JSON string. An opening quote that follows a backslash is inside a longer string.
_QUOTED_ID = re.compile(rb'"(?<!\\")(%b)"' % _TEMPORARY_ID.encode())
_EMBEDDED_ID = re.compile(rb'"@fieldTypes":"[^"]*"|%b|(%b)' % (_QUOTED_ID.pattern, _TEMPORARY_ID.encode()))
_ALLOCATED_POSITIONS = range(-(10**13) + 1, -(10**12) + 1)


@cache_once()
def _get_position_counter(_pid: int) -> Iterator[int]:
    """Return this process's counter. It is cached by process id, so that a forked child gets its own.

    It starts at a random value, so that its ids do not collide with stored strings or with ids that another process
    has shown to its user.
    """
    return itertools.count(_ALLOCATED_POSITIONS.start + secrets.randbelow(len(_ALLOCATED_POSITIONS) // 2))


def allocate_temporary_id(cluster: int) -> RID:
    """Return a new temporary id for a record that will be created in this record cluster."""
    return RID(cluster, next(_get_position_counter(os.getpid())))


def is_generated_temporary_id(rid: RID) -> bool:
    """Return whether an id has the form that `allocate_temporary_id` returns."""
    return rid.position in _ALLOCATED_POSITIONS


def is_valid_temporary_id(text: str) -> bool:
    """Return whether a string, such as `#12:-2`, is valid as the temporary id of a new record."""
    return re.fullmatch(_TEMPORARY_ID, text) is not None and RID(text).position < -1


def escape_temporary_id(text: str) -> bytes | None:
    """Return JSON that `replace_temporary_ids` skips, if a caller could choose this string as a temporary id.

    Generated ids are not escaped: no text equals one by chance, so such a string was computed from a link.
    """
    if is_valid_temporary_id(text) and not is_generated_temporary_id(RID(text)):
        return b'"\\u0023%b"' % text[1:].encode()
    return None


def find_temporary_links(body: bytes) -> set[RID]:
    """Return the ids with a negative position in the body of a document."""
    return {RID(text.decode()) for text in _QUOTED_ID.findall(body)}


def keep_temporary_links(old_json: bytes, new_json: bytes) -> bytes:
    """Remove the escapes from the links of a value that decoding or a conversion has made strings, such as map keys."""
    for link in find_temporary_links(old_json):
        if (escaped := escape_temporary_id(link)) and escaped not in old_json:
            new_json = new_json.replace(escaped, b'"%b"' % link.encode())
    return new_json


def find_embedded_ids(body: bytes) -> set[RID]:
    """Return the ids with a negative position that are only a part of a string, and so are never replaced."""
    return {RID(text.decode()) for _, text in _EMBEDDED_ID.findall(body) if text} if b":-" in body else set()


def replace_temporary_ids(body: bytes, final_ids: Mapping[str, RID]) -> bytes:
    """Replace each JSON string in `body` that is a key of `final_ids` with its final id, preserving all other bytes.

    The nodes use this function to apply writes, so its result must never change between versions.
    """

    def replace_match(match: re.Match[bytes]) -> bytes:
        rid = final_ids.get(match[1].decode())
        return match[0] if rid is None else b'"#%d:%d"' % rid.parts

    return _QUOTED_ID.sub(replace_match, body)
