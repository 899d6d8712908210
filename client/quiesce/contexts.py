"""Contexts: names for clusters, so that users type no addresses, and see which cluster they change.

They are in one file of the user, which `quiesce context` and `quiesce users login` change. Commands without addresses
use the current context. A client without own credentials, also in a program, takes those of the context with its
address.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from quiesce.errors import FileUnusable


class ClusterContext(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The addresses of one cluster."""

    cluster: str
    coordinator: str
    # The cluster that answered when the context was added; empty if none did.
    cluster_id: str = ""
    # The file with the certificate of the authority that issued the certificates of the daemons; empty: no TLS.
    ca: str = ""
    # The token from `quiesce users login`.
    token: str = ""

    @property
    def is_insecure(self) -> bool:
        """Whether the user has chosen plain text to other machines."""
        # Imported here, because it imports the errors, which take 60 ms.
        from quiesce.addresses import is_loopback

        return not self.ca and not all(map(is_loopback, f"{self.cluster},{self.coordinator}".split(",")))


# The context that always exists. It has the addresses of `quiesce up`.
LOCAL = "local"
_LOCAL_CONTEXT = ClusterContext(cluster="127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103", coordinator="127.0.0.1:7100")


class Contexts(msgspec.Struct, forbid_unknown_fields=True):
    """The content of the file."""

    # Empty: the user has chosen none, so commands use `local`.
    current: str = ""
    contexts: dict[str, ClusterContext] = {}

    @property
    def current_name(self) -> str:
        """The name of the current context."""
        return self.current or LOCAL

    def get_all(self) -> dict[str, ClusterContext]:
        """Return all contexts by name. The user may replace `local`."""
        return {LOCAL: _LOCAL_CONTEXT, **self.contexts}

    def find(self, name: str) -> ClusterContext:
        """Return a context. Raises UnknownContext."""
        if name not in self.get_all():
            from quiesce import reasons

            raise reasons.unknown_context(context=name, known=", ".join(sorted(self.get_all())))
        return self.get_all()[name]


def get_contexts_path() -> Path:
    """Return the path of the file."""
    directory = Path(os.environ.get("XDG_CONFIG_HOME", ""))
    if not directory.is_absolute():
        # The specification of XDG says to ignore a relative path.
        directory = Path(os.path.expanduser("~"), ".config")  # noqa: PTH111 - Path.expanduser fails without a home
    return directory / "quiesce" / "contexts.json"


def read_contexts() -> Contexts:
    """Read the file. Without it there is only `local`.

    Raises:
        FileUnusable: it cannot be read, or is damaged. The error names the line.
    """
    file = get_contexts_path()
    try:
        contexts = msgspec.convert(json.loads(file.read_text()), Contexts)
    except (FileNotFoundError, NotADirectoryError):
        # The home of many system users is /dev/null.
        return Contexts()
    except OSError as error:
        raise _build_file_error(file, error.strerror or str(error)) from None
    except json.JSONDecodeError as error:
        raise _build_file_error(file, f"line {error.lineno}, column {error.colno}: {error.msg}") from None
    except ValueError as error:
        # Invalid UTF-8, or another structure.
        raise _build_file_error(file, str(error)) from None
    if contexts.current_name not in contexts.get_all():
        raise _build_file_error(file, f"`current` is `{contexts.current}`, and there is no such context")
    return contexts


def find_context_by_address(addresses: str, preferred_name: str = "") -> tuple[str, ClusterContext] | None:
    """Return the name and the context of a cluster or coordinator, given some of its addresses; None if there is none.

    The preferred context (default: the current one) comes first, and the built-in `local` last. Raises FileUnusable.
    """
    contexts = read_contexts()
    endpoints = _expand_addresses(addresses)
    preferred_name = preferred_name or contexts.current_name
    for name in sorted(contexts.get_all(), key=lambda name: (name != preferred_name, name not in contexts.contexts)):
        context = contexts.get_all()[name]
        if not endpoints.isdisjoint(_expand_addresses(f"{context.cluster},{context.coordinator}")):
            return name, context
    return None


def _expand_addresses(addresses: str) -> set[str]:
    # Imported here, because it imports the errors, which take 60 ms.
    from quiesce.addresses import expand_address

    return {endpoint for address in addresses.split(",") for endpoint in expand_address(address)}


def _build_file_error(file: Path, detail: str) -> FileUnusable:
    # Imported here, because the errors take 60 ms to import and most commands find the file in order.
    from quiesce.errors import FileUnusable

    return FileUnusable(file=file, detail=f"{detail}. Correct it or delete the file, or give the addresses as options")
