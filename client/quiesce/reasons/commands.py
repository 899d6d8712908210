"""Errors about the options and contexts of the `quiesce` command."""

from quiesce.errors import InvalidRequest, NotApplied, QuiesceError, Status
from quiesce.reasons.declaration import define_error


@define_error(
    QuiesceError,
    Status.NOT_FOUND,
    message="There is no context `{context}`. Available contexts: {known}.",
    remedy="To add one, see `quiesce context add --help`.",
)
def unknown_context(*, context: object, known: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Context `{context}` is for cluster {expected}, but the cluster at {addresses} is {actual}. Nothing was "
    "changed.",
    remedy="If this is expected, for example after a restore, update the context with `quiesce context add "
    "{context:shell}`.",
)
def context_outdated(*, context: object, expected: object, actual: object, addresses: object) -> None: ...


@define_error(
    NotApplied,
    Status.INVALID_ARGUMENT,
    message="`{name}` is ambiguous: it can mean the directory {directory}, or the coordinator's repository with this "
    "name, {address}.",
    remedy="Write `./{name}` for the directory, or `name:{name}` for the coordinator's repository.",
)
def ambiguous_repository(*, name: object, directory: object, address: object) -> None: ...


@define_error(
    NotApplied,
    Status.INVALID_ARGUMENT,
    message="{loss} Nothing was changed, because this command requires confirmation and is not running in a terminal.",
    remedy="To confirm, add `--yes`.",
)
def confirmation_required(*, loss: object) -> None: ...


@define_error(
    InvalidRequest,
    message="`{option}` is not a valid import or export option: {detail}.",
    remedy="Correct or remove the option.",
)
def invalid_option(*, option: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="{feature} requires the Python package {package}, which cannot be imported: {detail}.",
    remedy="Install `.[{extra}]` from your clone of Quiesce, or run `pip install {package}` in the same environment.",
)
def extra_missing(*, feature: object, package: object, detail: object, extra: object) -> None: ...
