"""Reads this process's Azure shared access signature (SAS token), and its expiry time.

This module must not import the bucket libraries, because every daemon uses it to report the expiry in its status.
"""

import os
import time
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import parse_qsl

from quiesce.caching import cache_once
from quiesce.errors import InvalidConfiguration

SAS_VARIABLE = "AZURE_STORAGE_SAS_TOKEN"
SAS_FILE_VARIABLE = "AZURE_STORAGE_SAS_TOKEN_FILE"
# These take precedence over a SAS token.
KEY_VARIABLES = ("AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY")
# The token file is cached for this long, because a node's status is read many times per second.
_STATUS_RELOAD_S = 5


def read_sas_file(path: str) -> str:
    """Return the token in a file. Raises InvalidConfiguration."""
    # The path is not shown, because it is a common mistake to put the token itself into the variable.
    try:
        token = Path(path).read_text(errors="replace").strip()
    except OSError as error:
        detail = f"{SAS_FILE_VARIABLE} must point to a readable file: {error.strerror}"
        raise InvalidConfiguration(detail=detail) from None
    if not token:
        raise InvalidConfiguration(detail=f"{SAS_FILE_VARIABLE} points to an empty file. Write the token to it")
    return token


def parse_sas_expiry_ms(token: str) -> int:
    """Return a token's expiry in Unix milliseconds, or 0 if unknown (for example, with a stored access policy)."""
    fields = dict(parse_qsl(token.removeprefix("?")))
    # A user delegation token also expires when its signing key does (`ske`).
    times_ms = (_parse_time_ms(fields.get(name, "")) for name in ("se", "ske"))
    return min(filter(None, times_ms), default=0)


def _parse_time_ms(text: str) -> int:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return 0
    return max(int(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000), 0)


def read_sas_expiry_ms() -> int:
    """Return when the SAS token of this process expires, in Unix milliseconds; 0 if it uses none."""
    if any(map(os.environ.get, KEY_VARIABLES)):
        return 0
    if path := os.environ.get(SAS_FILE_VARIABLE):
        return _read_file_expiry_ms(path, int(time.monotonic() // _STATUS_RELOAD_S))
    return parse_sas_expiry_ms(os.environ.get(SAS_VARIABLE, ""))


@cache_once(1)
def _read_file_expiry_ms(path: str, _period: int) -> int:
    try:
        return parse_sas_expiry_ms(read_sas_file(path))
    except InvalidConfiguration:
        # Every request to the repository reports this error anyway.
        return 0
