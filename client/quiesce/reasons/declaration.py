"""The decorator that defines the errors in `quiesce.reasons`."""

from __future__ import annotations

from collections.abc import Callable
from typing import ParamSpec, TypeVar

from quiesce.errors import ERROR_KINDS, EXIT_CODES, ExitCode, QuiesceError, Reason, Scope, Status

_Fields = ParamSpec("_Fields")
_Error = TypeVar("_Error", bound=QuiesceError)


def define_error(
    error_class: type[_Error],
    status: Status | None = None,
    *,
    message: str,
    remedy: str,
    exit_code: ExitCode | None = None,
    scope: Scope | None = None,
    retryable: bool = False,
) -> Callable[[Callable[_Fields, None]], Reason[_Fields, _Error]]:
    """Return a decorator that replaces an empty function with a `Reason`, and registers it in ERROR_KINDS.

    The function only supplies a name and a signature. For example, `def unknown_user(*, user)` defines the reason
    UNKNOWN_USER with the field `user`. Calling `unknown_user(user="ada")` then returns an instance of `error_class`.

    `message` describes what failed, and `remedy` what to do about it. Both may reference fields in braces. The
    optional arguments override the attributes of `error_class`.
    """
    default_exit_code = EXIT_CODES[status] if status else error_class.exit_code

    def register(declaration: Callable[_Fields, None]) -> Reason[_Fields, _Error]:
        kind: Reason[_Fields, _Error] = Reason(
            error_class,
            name=declaration.__name__.title().replace("_", ""),
            reason=declaration.__name__.upper(),
            template=f"{message} {remedy}",
            remedy=remedy,
            status=status or error_class.status,
            exit_code=exit_code or default_exit_code,
            scope=scope or error_class.scope,
            retryable=retryable or error_class.retryable,
        )
        ERROR_KINDS[kind.reason] = kind
        return kind

    return register
