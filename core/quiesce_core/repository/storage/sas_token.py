"""Reads the shared access signature (SAS) with which a process uses Azure, and the time at which it expires.

This file imports no library for buckets, because each daemon reports that time in its status.
"""

from __future__ import annotations

import functools
import os
import time
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import parse_qsl

from quiesce.errors import InvalidConfiguration

SAS_VARIABLE = "AZURE_STORAGE_SAS_TOKEN"
SAS_FILE_VARIABLE = "AZURE_STORAGE_SAS_TOKEN_FILE"
# These come before a SAS token.
KEY_VARIABLES = ("AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY")
# The status of a node is read many times per second.
_STATUS_RELOAD_S = 5


def read_sas_file(path: str) -> str:
    """Return the token in a file. Raises InvalidConfiguration."""
    # The path is not shown, because it is a common mistake to put the token itself into the variable.
    try:
        token = Path(path).read_text(errors="replace").strip()
    except OSError as error:
        raise InvalidConfiguration(detail=f"{SAS_FILE_VARIABLE} must name a readable file: {error.strerror}") from None
    if not token:
        raise InvalidConfiguration(detail=f"{SAS_FILE_VARIABLE} names an empty file. Write the token to it")
    return token


def parse_sas_expiry_ms(token: str) -> int:
    """Return when a token expires, in Unix milliseconds. 0: not known, for example with a stored access policy."""
    fields = dict(parse_qsl(token.removeprefix("?")))
    # A user delegation token also ends with the key that has signed it.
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


@functools.lru_cache(maxsize=1)
def _read_file_expiry_ms(path: str, _period: int) -> int:
    try:
        return parse_sas_expiry_ms(read_sas_file(path))
    except InvalidConfiguration:
        # Each request to the repository reports this.
        return 0
