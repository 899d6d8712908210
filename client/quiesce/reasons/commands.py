"""Errors about the options and contexts of the `quiesce` command."""

from quiesce.errors import InvalidRequest, NotApplied, QuiesceError, Status
from quiesce.reasons.declaration import row


@row(
    QuiesceError,
    Status.NOT_FOUND,
    message="There is no context `{context}`. The contexts are: {known}.",
    remedy="To add one, see `quiesce context add --help`.",
)
def unknown_context(*, context: object, known: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Context `{context}` is for cluster {expected}, but cluster {actual} answers at {addresses}. Nothing was "
    "changed.",
    remedy="If this cluster is the right one, for example after a restore, run `quiesce context add {context:shell}`.",
)
def context_outdated(*, context: object, expected: object, actual: object, addresses: object) -> None: ...


@row(
    NotApplied,
    Status.INVALID_ARGUMENT,
    message="{loss} Nothing was changed, because there is no terminal to ask on.",
    remedy="To confirm, add --yes.",
)
def confirmation_required(*, loss: object) -> None: ...


@row(
    InvalidRequest,
    message="`{option}` is not a valid option of an import or export: {detail}.",
    remedy="Correct the option, or leave it out.",
)
def invalid_option(*, option: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="{what} needs the Python package {package}, which cannot be imported: {detail}.",
    remedy="Install quiesce-server with its extra `{extra}`, or run `pip install {package}` in the same environment.",
)
def extra_missing(*, what: object, package: object, detail: object, extra: object) -> None: ...
