"""Abbreviations of snapshot and job ids, like restic's short ids.

Our ids look like `20261123T104502Z-3fa9c1`. They start with the time, so a unique prefix is long. The random part after
the last hyphen therefore serves as the short id. A prefix of either is accepted too, if it matches only one id.
"""

import re
from collections.abc import Iterable
from itertools import islice

from quiesce.errors import AmbiguousId

MIN_SHORT_ID_CHARACTERS = 4
MAX_LISTED_MATCHES = 10
# The start of a snapshot id's random part, or an incomplete snapshot id.
_SHORT_SNAPSHOT_ID = re.compile(r"[0-9a-f]{1,6}|[0-9]{1,8}|[0-9]{8}T[0-9]{0,6}|[0-9]{8}T[0-9]{6}Z(-[0-9a-f]{0,5})?")


def is_short_snapshot_id(text: str) -> bool:
    """Return whether `text` can abbreviate an id from `build_snapshot_id`. A full id is not an abbreviation."""
    return len(text) >= MIN_SHORT_ID_CHARACTERS and _SHORT_SNAPSHOT_ID.fullmatch(text) is not None


def list_matching_ids(text: str, full_ids: Iterable[str]) -> list[str]:
    """Return the ids that `text` abbreviates, in descending order. An id that equals `text` is the only match."""
    candidates = set(full_ids)
    if text in candidates:
        return [text]
    if len(text) < MIN_SHORT_ID_CHARACTERS:
        return []
    matches = (
        full_id for full_id in candidates if full_id.startswith(text) or full_id.rpartition("-")[2].startswith(text)
    )
    return sorted(matches, reverse=True)


def select_only_match(text: str, matches: Iterable[str]) -> str | None:
    """Return the only id in `matches`, or None if there is none. Only the first few matches are consumed.

    Raises:
        AmbiguousId: there are several matches.
    """
    first_matches = list(islice(matches, MAX_LISTED_MATCHES + 1))
    if len(first_matches) > 1:
        listed = ", ".join(first_matches[:MAX_LISTED_MATCHES])
        more = " and others" if len(first_matches) > MAX_LISTED_MATCHES else ""
        raise AmbiguousId(short_id=text, matches=listed + more)
    return next(iter(first_matches), None)


def expand_id(text: str, full_ids: Iterable[str]) -> str:
    """Return the id that `text` abbreviates, or `text` itself if there is none. Raises AmbiguousId."""
    return select_only_match(text, list_matching_ids(text, full_ids)) or text
