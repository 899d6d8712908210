"""The base class of all errors, gRPC status codes, exit codes, and message formatting.

An error consists of a reason, such as UNKNOWN_DATABASE, and string fields, such as the database name. The receiver
rebuilds the exception and its message from these two. Each reason is an exception class with a message template.
"""

import contextlib
import enum
import shlex
import string
from collections.abc import Mapping, Sequence
from typing import Any, Self

from quiesce.text import format_duration


class Status(enum.IntEnum):
    """The gRPC status codes. They are duplicated here because importing `grpc` takes longer than starting a worker."""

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
    """Exit codes for scripts and service managers. For the exact error, see `reason` in the JSON output."""

    SUCCESS = 0, "Success."
    UNEXPECTED = 1, "Unexpected error."
    INVALID = 2, "Incorrect usage or invalid input."
    NOT_FOUND = 3, "The specified resource does not exist."
    REFUSED = 4, "Access was denied, a precondition failed, or the data was modified concurrently."
    UNAVAILABLE = 5, "The cluster or coordinator is unreachable or overloaded. Try again."
    UNKNOWN_OUTCOME = 6, "The change may have been fully or partially applied. Check the result before you retry."
    LIMIT = 7, "There is not enough free space, or a limit was exceeded."
    DAMAGED = 8, "Damaged data was found."
    ATTENTION = 9, "The command succeeded, but the cluster needs attention."
    FINAL = 10, "Do not restart this daemon until an operator has fixed the problem."
    DIFFERENT = 11, "The comparison found differences."

    meaning: str

    def __new__(cls, code: int, meaning: str) -> ExitCode:
        """Create an enum member from its number and description."""
        member = int.__new__(cls, code)
        member._value_ = code
        member.meaning = meaning
        return member


# The default exit code for each status. An error class can override it.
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
    """Where the cause of an error lies. Error handling must test the scope, never the exit code or the message."""

    # The request, or the data that it references. Every replica gets the same result.
    COMMAND = "command"
    # One node's disk, store or startup. A node stops if it gets such an error while applying the log.
    NODE = "node"
    # The connection to the cluster, or the cluster's availability.
    CLUSTER = "cluster"


# After a lost response, a client asks for the outcome of its write (see "settle" in `WriteRequest`). This error field
# means that the original write failed, and not just the follow-up request.
FINAL_OUTCOME_FIELD = "final_outcome"


class QuiesceError(Exception):
    """The base class of all errors. `reason` identifies the exact error, and `fields` contains its details.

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
    # The command line prints `name`. `reason` is sent in google.rpc.ErrorInfo.
    name: str = "QuiesceError"
    reason: str = "QUIESCE_ERROR"
    # The message, with a placeholder in braces for each field.
    template: str = "Unexpected error: {detail}."
    exit_code: ExitCode = ExitCode.UNEXPECTED
    scope: Scope = Scope.COMMAND
    status: Status = Status.INTERNAL
    # If true, the request had no effect, and may succeed if it is retried later or on another node.
    retryable: bool = False
    # If true, a server sent this error. Otherwise this process raised it, for example because no response arrived.
    is_remote: bool = False

    def __init_subclass__(
        cls,
        *,
        status: Status | None = None,
        exit_code: ExitCode | None = None,
        scope: Scope | None = None,
        retryable: bool | None = None,
    ) -> None:
        """Register an error class. Keyword arguments in its class statement override the inherited attributes."""
        if status and not exit_code:
            exit_code = EXIT_CODES[status]
        overrides = {"status": status, "exit_code": exit_code, "scope": scope, "retryable": retryable}
        for name, value in overrides.items():
            if value is not None:
                setattr(cls, name, value)

        cls.name = cls.__name__
        # UnknownDatabase becomes UNKNOWN_DATABASE.
        separated_name = cls.name[0] + "".join(f"_{char}" if char.isupper() else char for char in cls.name[1:])
        cls.reason = separated_name.upper()

        # An application's subclass is not part of the protocol, and must not replace our error of the same name.
        if cls.__module__.startswith("quiesce.errors."):
            # Show the public module name in tracebacks.
            cls.__module__ = QuiesceError.__module__
            ERROR_CLASSES[cls.reason] = cls

    def __init__(self, /, **fields: object) -> None:
        # A field whose value is None is omitted, and appears as "unknown" in the message.
        self.fields = {name: str(value) for name, value in fields.items() if value is not None}
        super().__init__(self.message())

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, pickle and copy would pass the message to the constructor, which takes fields.
        return _allocate_error, (type(self), self.args), vars(self)

    def message(self) -> str:
        """Return the message with the fields filled in."""
        template = self._choose_template()
        if "other_repository" in self.fields:
            # Any error about a backup that was not found can say where it is.
            template += ' That backup is in repository {other_repository}, so use `repository="{other_repository}"`.'
        return _MessageFormatter().vformat(template, (), self.fields)

    def _choose_template(self) -> str:
        return self.template

    def describe_as_cause(self) -> str:
        """Return the message without its claim that nothing was changed, because earlier steps did make changes."""
        message = self.message()
        for denial in ("Nothing was changed.", "The request was not applied, and will not be applied later."):
            message = message.replace(f" {denial}", "")
        return message

    def with_fields(self, /, **changed_fields: object) -> Self:
        """Return a new error of the same class, without a traceback, in which the given fields are replaced."""
        return type(self)(**self.fields | changed_fields)

    def replace_in_fields(self, old: str, new: str) -> Self:
        """Return a copy with a substring replaced in all fields, for example to hide a temporary path from the user."""
        return self.with_fields(**{name: text.replace(old, new) for name, text in self.fields.items()})


def _allocate_error(error_class: type[QuiesceError], args: tuple[object, ...]) -> QuiesceError:
    """Return an error without running its constructor. The caller, pickle or copy, then restores the attributes."""
    return error_class.__new__(error_class, *args)


# Maps each reason to its class. Importing any module of this package fills it completely.
ERROR_CLASSES: dict[str, type[QuiesceError]] = {QuiesceError.reason: QuiesceError}


class UnrecognizedError(QuiesceError):
    """A newer server sent an error that this version does not know.

    The message, `reason`, `status` and `retryable` are the server's.
    """

    template = "{message}"

    def with_fields(self, /, **changed_fields: object) -> Self:
        """Keep the server's reason and status, so that a daemon can pass the error on to a client that knows it."""
        error = super().with_fields(**changed_fields)
        vars(error).update(reason=self.reason, status=self.status, exit_code=self.exit_code, retryable=self.retryable)
        return error


def build_error_from_reason(
    reason: str, fields: Mapping[str, str], *, message: str = "", status: Status | None = None, retryable: bool = False
) -> QuiesceError:
    """Rebuild an error that another process has sent.

    If the reason is unknown because the sender is newer, the result is an UnrecognizedError. Only in that case are the
    sender's `message`, `status` and `retryable` used.
    """
    if reason in ERROR_CLASSES:
        error = ERROR_CLASSES[reason](**fields)
    else:
        error = UnrecognizedError(**{**fields, "message": message or f"Unexpected error: {reason} {dict(fields)}."})
        error.reason = reason
        error.retryable = retryable
        error.status = status or error.status
        error.exit_code = EXIT_CODES.get(error.status, error.exit_code)
    error.is_remote = True
    return error


def list_error_classes() -> list[type[QuiesceError]]:
    """Return all error classes, sorted by name."""
    return sorted(ERROR_CLASSES.values(), key=lambda error_class: error_class.name)


class _MessageFormatter(string.Formatter):
    """Fills in a message template. `{seconds:duration}` becomes `3 min 20 s`, and `{path:shell}` is shell-quoted."""

    def get_value(self, key: int | str, _args: Sequence[object], fields: Mapping[str, Any]) -> object:
        return fields.get(str(key), "unknown")

    def format_field(self, value: object, format_spec: str) -> str:
        if format_spec == "duration":
            # The value may not be a valid number if another program sent the error.
            with contextlib.suppress(ValueError, OverflowError):
                return format_duration(float(str(value)))
        return shlex.quote(str(value)) if format_spec == "shell" else str(value)
