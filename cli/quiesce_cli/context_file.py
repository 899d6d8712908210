"""Writes the user's contexts file, which stores the addresses and credentials of named clusters.

The client library only reads this file: see `quiesce.contexts`.
"""

from __future__ import annotations

import msgspec

from quiesce.contexts import Contexts, get_contexts_path
from quiesce_core.base.durable_files import write_user_file


def write_contexts(contexts: Contexts) -> None:
    """Replace the file atomically and durably. Only the user can read it, because it contains tokens.

    Raises:
        FileUnusable: the file cannot be written.
    """
    content = msgspec.json.format(msgspec.json.encode(contexts), indent=2) + b"\n"
    write_user_file(get_contexts_path(), content, secret=True, replace=True)
