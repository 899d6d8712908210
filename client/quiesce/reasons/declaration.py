"""The decorator that declares a row of `quiesce.reasons`."""

from __future__ import annotations

from collections.abc import Callable
from typing import ParamSpec, TypeVar

from quiesce.errors import ERROR_KINDS, EXIT_CODES, ExitCode, QuiesceError, Reason, Scope, Status

_Fields = ParamSpec("_Fields")
_Error = TypeVar("_Error", bound=QuiesceError)


def row(
    error_class: type[_Error],
    status: Status | None = None,
    *,
    message: str,
    remedy: str,
    exit_code: ExitCode | None = None,
    scope: Scope | None = None,
    retryable: bool = False,
) -> Callable[[Callable[_Fields, None]], Reason[_Fields, _Error]]:
    """Turn an empty function into a row. Its name in capitals is the reason, and its parameters are the fields.

    `message` says what has happened, and `remedy` what to do. Both name fields in braces. The other arguments are
    needed only where the row differs from `error_class`.
    """

    def register(declaration: Callable[_Fields, None]) -> Reason[_Fields, _Error]:
        kind: Reason[_Fields, _Error] = Reason(
            error_class,
            name=declaration.__name__.title().replace("_", ""),
            reason=declaration.__name__.upper(),
            template=f"{message} {remedy}",
            remedy=remedy,
            status=status or error_class.status,
            exit_code=exit_code or (EXIT_CODES[status] if status else error_class.exit_code),
            scope=scope or error_class.scope,
            retryable=retryable or error_class.retryable,
        )
        ERROR_KINDS[kind.reason] = kind
        return kind

    return register
