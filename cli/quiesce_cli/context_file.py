"""Writes the user's contexts file, which stores the addresses and credentials of named clusters.

The client library only reads this file: see `quiesce.contexts`.
"""

import msgspec

from quiesce.contexts import Contexts, get_contexts_path, get_unselected_context_path, read_contexts, read_contexts_file
from quiesce.errors import FileUnusable
from quiesce_core.base.durable_files import write_user_file
from quiesce_core.base.unknown_fields.codec import TolerantCodec


def write_contexts(contexts: Contexts, *, replaced_name: str = "") -> None:
    """Replace the file atomically and durably. Only the user can read it, because it contains tokens.

    The fields that a later version has added are kept, in the file and in each context that still exists. The context
    `replaced_name` loses them, because it now names another cluster, which must not get the old one's credentials.

    Raises:
        FileUnusable: the file cannot be written, or the existing file is invalid or has another format.
    """
    stored = read_contexts_file().document
    stored.get("contexts", {}).pop(replaced_name, None)
    document = TolerantCodec(Contexts).encode(contexts, stored)
    content = msgspec.json.format(msgspec.json.encode(document), indent=2) + b"\n"
    write_user_file(get_contexts_path(), content, secret=True, replace=True)


def select_context(contexts: Contexts, name: str, *, replaced_name: str = "") -> None:
    """Make a context the current one, and write the file as `write_contexts` does. This ends `require_selection`."""
    contexts.current = name
    write_contexts(contexts, replaced_name=replaced_name)
    file = get_unselected_context_path()
    try:
        file.unlink(missing_ok=True)
    except OSError as error:
        raise FileUnusable(file=file, detail=error.strerror or error) from None


def require_selection(added_name: str) -> None:
    """Make changes require `--context` until the user selects a context, because they may mean `added_name` now."""
    write_user_file(get_unselected_context_path(), f"{added_name}\n".encode(), secret=True, replace=True)


def store_token(context_name: str, token: str, cluster_id: str = "") -> None:
    """Save a user's token in a context, which then stops using the CA's key. Raises FileUnusable."""
    contexts = read_contexts()
    context = contexts.contexts[context_name]
    # Never overwrite a stored id: commands must still detect that a different cluster now uses these addresses.
    stored_cluster_id = context.cluster_id or cluster_id
    contexts.contexts[context_name] = msgspec.structs.replace(
        context, token=token, uses_ca_key=False, cluster_id=stored_cluster_id
    )
    write_contexts(contexts)
