"""What all errors share: the base class, gRPC statuses, exit codes, and the formatting of messages."""

from __future__ import annotations

import contextlib
import enum
import shlex
import string
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, ParamSpec, TypeAlias, TypeGuard, TypeVar

from quiesce.text import format_duration


class Status(enum.IntEnum):
    """The status codes of gRPC. They are not taken from `grpc`: its import takes longer than the start of a worker."""

    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class ExitCode(enum.IntEnum):
    """What a script or a service manager can do about an error. The exact error is `reason` in the JSON output."""

    SUCCESS = 0, "Success."
    UNEXPECTED = 1, "Unexpected error."
    INVALID = 2, "Wrong usage, or invalid input. Correct it."
    NOT_FOUND = 3, "The named thing does not exist."
    REFUSED = 4, "The present state does not allow the operation, or another change was faster."
    UNAVAILABLE = 5, "The cluster or coordinator cannot be reached, or is overloaded. Try again."
    UNKNOWN_OUTCOME = 6, "The change may have been applied, completely or in part. Check before you repeat it."
    LIMIT = 7, "There is not enough free space, or a limit is exceeded."
    DAMAGED = 8, "Damaged data was found."
    ATTENTION = 9, "The command succeeded, but the cluster needs attention."
    FINAL = 10, "Do not restart this daemon: an operator must act first."
    DIFFERENT = 11, "The compared things differ."

    meaning: str

    def __new__(cls, code: int, meaning: str) -> ExitCode:
        """Create a code with its meaning."""
        created = int.__new__(cls, code)
        created._value_ = code
        created.meaning = meaning
        return created


# An error has the exit code of its status, unless it names another one.
EXIT_CODES = {
    Status.INTERNAL: ExitCode.UNEXPECTED,
    Status.INVALID_ARGUMENT: ExitCode.INVALID,
    Status.UNIMPLEMENTED: ExitCode.INVALID,
    Status.NOT_FOUND: ExitCode.NOT_FOUND,
    Status.ALREADY_EXISTS: ExitCode.REFUSED,
    Status.FAILED_PRECONDITION: ExitCode.REFUSED,
    Status.ABORTED: ExitCode.REFUSED,
    Status.PERMISSION_DENIED: ExitCode.REFUSED,
    Status.UNAUTHENTICATED: ExitCode.REFUSED,
    Status.CANCELLED: ExitCode.REFUSED,
    Status.UNAVAILABLE: ExitCode.UNAVAILABLE,
    Status.UNKNOWN: ExitCode.UNKNOWN_OUTCOME,
    Status.DEADLINE_EXCEEDED: ExitCode.UNKNOWN_OUTCOME,
    Status.RESOURCE_EXHAUSTED: ExitCode.LIMIT,
    Status.DATA_LOSS: ExitCode.DAMAGED,
}


class Scope(enum.Enum):
    """What an error is about. Code decides by this field, never by exit codes or texts."""

    # The request, or the data that it names: every replica gets the same result.
    COMMAND = "command"
    # One node: its disk, its store, its start. A node that meets one while it applies the log stops.
    NODE = "node"
    # The connection to the cluster, or the cluster's ability to answer.
    CLUSTER = "cluster"


# The field that marks the error of a settling request as the final outcome of its write. See `WriteRequest`.
FINAL_OUTCOME_FIELD = "final_outcome"


class QuiesceError(Exception):
    """The base class of all errors. `reason` identifies the exact error, and `fields` has its values.

    Errors can be copied and pickled, so the workers of a process pool can raise them.

    Example:
        >>> try:
        ...     client.create_database("shop")
        ... except QuiesceError as error:
        ...     print(error.reason, error.fields["database"])
        DATABASE_EXISTS shop
    """

    # Tracebacks show the name under which a program imports the class.
    __module__ = "quiesce.errors"
    # What the command prints, and what travels in google.rpc.ErrorInfo.
    name: str = "QuiesceError"
    reason: str = "QUIESCE_ERROR"
    # The message with its fields still in braces.
    template: str = "Unexpected error: {detail}."
    exit_code: ExitCode = ExitCode.UNEXPECTED
    scope: Scope = Scope.COMMAND
    status: Status = Status.INTERNAL
    # True: nothing of the request has happened, and the same request may succeed on another node or later.
    retryable: bool = False

    def __init_subclass__(
        cls,
        *,
        status: Status | None = None,
        exit_code: ExitCode | None = None,
        scope: Scope | None = None,
        retryable: bool | None = None,
    ) -> None:
        """Set the attributes of an error from the arguments of its class statement. The others are inherited."""
        exit_code = exit_code or (EXIT_CODES[status] if status else None)
        overrides = {"status": status, "exit_code": exit_code, "scope": scope, "retryable": retryable}
        for name, value in overrides.items():
            if value is not None:
                setattr(cls, name, value)
        cls.name = cls.__name__
        cls.reason = "".join("_" + c if c.isupper() and i else c for i, c in enumerate(cls.name)).upper()
        # A subclass in an application is no part of the protocol, and must not replace the error of the same name.
        if cls.__module__.startswith("quiesce.errors."):
            cls.__module__ = QuiesceError.__module__
            if "template" in vars(cls):
                ERROR_KINDS[cls.reason] = cls

    def __init__(self, row: Reason[..., QuiesceError] | None = None, /, **fields: object) -> None:
        own_kind = ERROR_KINDS.get(self.reason)
        if row is None and isinstance(own_kind, Reason) and own_kind.error_class is type(self):
            # A class of `specific.py` was called directly, for example by a mock in an application's tests.
            row = own_kind
        # The row or the class that has built this error.
        self.kind: ErrorKind = row or type(self)
        if row is not None:
            self.name = row.name
            self.reason = row.reason
            self.template = row.template
            self.status = row.status
            self.exit_code = row.exit_code
            self.scope = row.scope
            self.retryable = row.retryable
        # A field whose value is None is unknown: it is absent, and the message says so.
        self.fields = {name: str(value) for name, value in fields.items() if value is not None}
        super().__init__(self.message())

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, pickle and copy would pass the message to the constructor, which takes fields.
        return _allocate_error, (type(self), self.args), vars(self)

    def message(self) -> str:
        """Return the message with the fields filled in."""
        return _Message().vformat(self.template, (), self.fields)

    def describe_as_cause(self) -> str:
        """Return the message for an operation whose earlier steps have changed something, and so must not deny it."""
        return self.message().replace(" Nothing was changed.", "")

    def replace_in_fields(self, old: str, new: str) -> QuiesceError:
        """Return a copy with a text replaced, for example a temporary path that means nothing to the user."""
        return self.kind(**{name: text.replace(old, new) for name, text in self.fields.items()})


def _allocate_error(error_class: type[QuiesceError], args: tuple[object, ...]) -> QuiesceError:
    """Return an error without running its constructor. The caller, pickle or copy, then restores the attributes."""
    return error_class.__new__(error_class, *args)


_Fields = ParamSpec("_Fields")
_Error_co = TypeVar("_Error_co", bound=QuiesceError, covariant=True)


@dataclass(frozen=True, eq=False)
class Reason(Generic[_Fields, _Error_co]):
    """A row of `quiesce.reasons`. It has the attributes of an error class, and a call of it builds the error."""

    error_class: type[_Error_co]
    name: str
    reason: str
    template: str
    # The end of the template, which says what to do.
    remedy: str
    status: Status
    exit_code: ExitCode
    scope: Scope
    retryable: bool

    def __call__(self, *_args: _Fields.args, **fields: _Fields.kwargs) -> _Error_co:
        """Return an error with this reason."""
        return self.error_class(self, **fields)

    def __reduce__(self) -> tuple[Any, ...]:
        # Rows are compared by identity, so they are pickled by name, like classes.
        import pkgutil

        return pkgutil.resolve_name, (f"quiesce.reasons:{self.reason.lower()}",)


ErrorKind: TypeAlias = "type[QuiesceError] | Reason[..., QuiesceError]"
# By reason. It is complete only after the import of `quiesce.reasons`, so use the functions of that module.
ERROR_KINDS: dict[str, ErrorKind] = {QuiesceError.reason: QuiesceError}


def is_error(error: object, *kinds: ErrorKind) -> TypeGuard[QuiesceError]:
    """Return whether an error has one of these classes or rows, like `isinstance`."""
    return isinstance(error, QuiesceError) and any(
        error.kind is kind if isinstance(kind, Reason) else isinstance(error, kind) for kind in kinds
    )


class suppress_errors(contextlib.AbstractContextManager[None]):  # noqa: N801 - it is used like a function
    """Ignores the errors of these classes or rows, like `contextlib.suppress`."""

    def __init__(self, *kinds: ErrorKind) -> None:
        self._kinds = kinds

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        """Return whether the error is ignored."""
        return is_error(error, *self._kinds)


class _Message(string.Formatter):
    """Fills the fields into a message. `{seconds:duration}` becomes `3 min 20 s`; `{path:shell}` is quoted."""

    def get_value(self, key: int | str, _args: Sequence[object], fields: Mapping[str, Any]) -> object:
        return fields.get(str(key), "unknown")

    def format_field(self, value: object, form: str) -> str:
        if form == "duration":
            # Another program may have sent the error.
            with contextlib.suppress(ValueError, OverflowError):
                return format_duration(float(str(value)))
        return shlex.quote(str(value)) if form == "shell" else str(value)
