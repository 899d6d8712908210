"""Contexts: named cluster configurations, so that users need not type addresses and can see which cluster they use.

Contexts are stored in one file per user, which `quiesce context` and `quiesce users login` modify. Commands that are
run without addresses use the current context. A client without explicit credentials, even in an application, uses the
credentials of the context that matches its address.

Fields that a later version has added to the file are ignored, unless they look like a mistake that would disable TLS.
"""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

if TYPE_CHECKING:
    from quiesce.errors import FileUnusable

# The version of the file's format, in its field `format`. It rises only for a change that a reader must not ignore. A
# file without the field has format 1, and that format is written without the field, because version 0.7.0 rejects it.
CONTEXTS_FORMAT = 1
# Format 1 has two forms of `verify_host`: the field, and this prefix of `ca`, which version 0.7.0 writes.
_VERIFY_HOST_PREFIX = "verify-host:"
# An unknown field with such a name asks for protection, so it must not be ignored.
_TLS_FIELD = re.compile(r"ca[\W_]?(file|path|cert)|cert|verify|tls|ssl", re.IGNORECASE)


class ClusterContext(msgspec.Struct, frozen=True):
    """The addresses and credentials of one cluster."""

    cluster: str
    coordinator: str
    # The cluster that responded when the context was added, or empty if it was unreachable.
    cluster_id: str = ""
    # The path to the CA certificate. Empty if the cluster does not use TLS, or if `verify_host` uses the system's CAs.
    ca: str = ""
    # A user's token, for example from `quiesce users login`.
    token: str = ""
    # Whether commands authenticate with the CA's key, which is stored next to `ca`, because the cluster has no user for
    # this context yet. `quiesce init --from-kit` sets this, and saving a token ends it. Applications never use the key.
    uses_ca_key: bool = False
    # Whether a server's certificate must contain the host name of its address, instead of the name `quiesce`.
    verify_host: bool = False

    @property
    def uses_tls(self) -> bool:
        """Whether the context connects with TLS."""
        return bool(self.ca) or self.verify_host

    @property
    def is_insecure(self) -> bool:
        """Whether the context connects to remote hosts without TLS."""
        # Deferred, because it imports `quiesce.errors`, which takes 60 ms.
        from quiesce.addresses import is_loopback

        return not self.uses_tls and not all(map(is_loopback, f"{self.cluster},{self.coordinator}".split(",")))

    def has_hosts(self, addresses: str) -> bool:
        """Return whether the host of each of the comma-separated addresses belongs to this context, on any port."""
        own_hosts = _expand_hosts(f"{self.cluster},{self.coordinator}")
        return all(not own_hosts.isdisjoint(_expand_hosts(address)) for address in addresses.split(","))


# The built-in context, which points to the cluster that `quiesce up` starts.
LOCAL = "local"
_LOCAL_CONTEXT = ClusterContext(cluster="127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103", coordinator="127.0.0.1:7100")


class Contexts(msgspec.Struct):
    """The contents of the contexts file."""

    # Empty if the user has not selected a context, in which case commands use `local`.
    current: str = ""
    contexts: dict[str, ClusterContext] = {}

    @property
    def current_name(self) -> str:
        """The name of the current context."""
        return self.current or LOCAL

    def get_all(self) -> dict[str, ClusterContext]:
        """Return all contexts by name. A user-defined `local` overrides the built-in one."""
        return {LOCAL: _LOCAL_CONTEXT, **self.contexts}

    def find(self, name: str) -> ClusterContext:
        """Return the context with this name, or raise UnknownContext."""
        if name not in self.get_all():
            from quiesce.errors import UnknownContext

            raise UnknownContext(context=name, known=", ".join(sorted(self.get_all())))
        return self.get_all()[name]


class ContextsFile(NamedTuple):
    """The contexts, and the JSON document that they were read from, which includes the unknown fields."""

    contexts: Contexts
    document: dict[str, Any]


def get_contexts_path() -> Path:
    """Return the path of the contexts file."""
    directory = Path(os.environ.get("XDG_CONFIG_HOME", ""))
    if not directory.is_absolute():
        # The XDG specification requires relative paths to be ignored.
        directory = Path(os.path.expanduser("~"), ".config")  # noqa: PTH111 - Path.expanduser fails without a home
    return directory / "quiesce" / "contexts.json"


def get_unselected_context_path() -> Path:
    """Return the path of the file for `read_unselected_context`. Version 0.7.0 rejects a field in the contexts file."""
    return get_contexts_path().with_name("unselected-context")


def read_unselected_context() -> str | None:
    """Return the staging or standby context that `quiesce init` has added since the user last selected a context.

    While there is one, a command without `--context` can mean either that cluster or the current one.

    Raises:
        FileUnusable: the file cannot be read.
    """
    file = get_unselected_context_path()
    try:
        return file.read_text(encoding="utf-8", errors="replace").strip()
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise _build_file_error(file, error.strerror or str(error)) from None


def read_contexts() -> Contexts:
    """Read the contexts file. If it does not exist, only the built-in `local` context is available.

    Raises:
        FileUnusable: the file cannot be read or is invalid. For a syntax error, the message includes the line.
        ContextsFormatUnsupported: the file has the format of another version.
    """
    return read_contexts_file().contexts


def read_contexts_file() -> ContextsFile:
    """Like `read_contexts`, for a caller that will rewrite the file."""
    file = get_contexts_path()
    try:
        document = msgspec.convert(json.loads(file.read_text(encoding="utf-8")), dict[str, Any])
        _check_format(file, document.pop("format", 1))
        contexts = msgspec.convert(document, Contexts)
        _check_unknown_fields(document)
    except FileNotFoundError, NotADirectoryError:
        # NotADirectoryError occurs for the many system users whose home directory is /dev/null.
        return ContextsFile(Contexts(), {})
    except OSError as error:
        raise _build_file_error(file, error.strerror or str(error)) from None
    except json.JSONDecodeError as error:
        raise _build_file_error(file, f"line {error.lineno}, column {error.colno}: {error.msg}") from None
    except ValueError as error:
        # Invalid UTF-8, or JSON with the wrong structure.
        raise _build_file_error(file, str(error)) from None
    if contexts.current_name not in contexts.get_all():
        raise _build_file_error(file, f"`current` refers to context `{contexts.current}`, which does not exist")
    for name, context in contexts.contexts.items():
        if context.ca.startswith(_VERIFY_HOST_PREFIX):
            ca = context.ca.removeprefix(_VERIFY_HOST_PREFIX)
            contexts.contexts[name] = msgspec.structs.replace(context, ca=ca, verify_host=True)
    return ContextsFile(contexts, document)


def _check_format(file: Path, file_format: object) -> None:
    if type(file_format) is not int or file_format != CONTEXTS_FORMAT:
        from quiesce.errors import ContextsFormatUnsupported

        raise ContextsFormatUnsupported(file=file, format=json.dumps(file_format), supported=CONTEXTS_FORMAT)


def _check_unknown_fields(document: dict[str, Any]) -> None:
    """Raise ValueError for an unknown field that is probably a mistake, because ignoring it could disable TLS."""
    _check_spelling(document, Contexts, "the file")
    for name, fields in document.get("contexts", {}).items():
        _check_spelling(fields, ClusterContext, f"context `{name}`")
        unknown_names = [field for field in fields if field not in ClusterContext.__struct_fields__]
        if tls_names := [field for field in unknown_names if _TLS_FIELD.match(field)]:
            raise ValueError(
                f"context `{name}` has the unknown field `{tls_names[0]}`. TLS is set by `ca` and `verify_host`"
            )
        # Every version writes `ca`, even if it is empty. So a person wrote this context, and may mean `ca`.
        if unknown_names and "ca" not in fields:
            raise ValueError(
                f"context `{name}` has the unknown field `{unknown_names[0]}`, but no field `ca`. Set `ca` to the path "
                "of the CA certificate, or to an empty string if there is none"
            )


def _check_spelling(fields: dict[str, Any], struct: type[msgspec.Struct], description: str) -> None:
    def normalize(name: str) -> str:
        return "".join(filter(str.isalnum, name.lower()))

    known_names = {normalize(name): name for name in struct.__struct_fields__}
    for name in fields:
        known_name = known_names.get(normalize(name), name)
        if name != known_name:
            raise ValueError(f"{description} has the unknown field `{name}`. Its correct spelling is `{known_name}`")


def find_context_by_address(addresses: str, selected_name: str = "") -> tuple[str, ClusterContext] | None:
    """Return the name and context that match any of the comma-separated node or coordinator addresses, or None.

    The current context is checked first, and the built-in `local` last. A context that the user has selected by name
    matches every address, because its cluster may be reached through a tunnel or a load balancer.

    Raises:
        FileUnusable: the contexts file cannot be read.
        UnknownContext: there is no context named `selected_name`.
    """
    contexts = read_contexts()
    if selected_name:
        return selected_name, contexts.find(selected_name)
    endpoints = _expand_addresses(addresses)
    current_name = contexts.current_name
    for name in sorted(contexts.get_all(), key=lambda name: (name != current_name, name not in contexts.contexts)):
        context = contexts.get_all()[name]
        if not endpoints.isdisjoint(_expand_addresses(f"{context.cluster},{context.coordinator}")):
            return name, context
    return None


def _expand_addresses(addresses: str) -> set[str]:
    # Deferred, because it imports `quiesce.errors`, which takes 60 ms.
    from quiesce.addresses import expand_address

    return {endpoint for address in addresses.split(",") for endpoint in expand_address(address)}


def _expand_hosts(addresses: str) -> set[str]:
    return {endpoint.rpartition(":")[0] for endpoint in _expand_addresses(addresses)}


def _build_file_error(file: Path, detail: str) -> FileUnusable:
    # Deferred, because this import takes 60 ms and the file is usually valid.
    from quiesce.errors import FileUnusable

    return FileUnusable(file=file, detail=f"{detail}. Fix or delete the file, or specify the addresses as options")
