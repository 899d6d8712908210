"""Errors about SQL statements and transactions."""

from quiesce.errors import NotApplied, PositionTaken, QuiesceError, Status
from quiesce.reasons.declaration import define_error


@define_error(
    NotApplied,
    Status.RESOURCE_EXHAUSTED,
    message="The statement needs too much memory: it exceeds the limit of {limit} {unit} for {purpose}.",
    remedy="To stay within the limit, {remedy}.",
)
def statement_too_large(*, limit: object, unit: object, purpose: object, remedy: object) -> None: ...


@define_error(
    NotApplied,
    Status.INVALID_ARGUMENT,
    message="Invalid use of a transaction or script: {detail}.",
    remedy="See the sections on transactions and scripts in the SQL documentation.",
)
def invalid_transaction(*, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="No database is selected.",
    remedy="Select one with `USE name`. Run LIST DATABASES to see the available databases.",
)
def no_database_chosen() -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="MATCHES requires the quiesce-core package, which is not installed.",
    remedy="Install the quiesce-core wheel in this environment, or use LIKE instead.",
)
def core_distribution_missing() -> None: ...


@define_error(
    NotApplied,
    Status.INVALID_ARGUMENT,
    message="Invalid statement parameters: {detail}.",
    remedy="Check the values that you pass for the statement's `?` or `:name` placeholders.",
)
def wrong_parameters(*, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.DATA_LOSS,
    message="Database `{database}` failed the consistency check (problems found: {problems}).",
    remedy="Correct the listed records, or recover them from a snapshot.",
)
def check_failed(*, database: object, problems: object) -> None: ...


@define_error(
    PositionTaken,
    Status.ABORTED,
    message="Cannot create the record at position {expected} in record cluster {cluster}, because of concurrent "
    "inserts. The next free position is {actual}.",
    remedy="Reload the database definition to get the current position, then try again.",
)
def position_taken(*, cluster: object, actual: object, expected: object) -> None: ...


@define_error(
    QuiesceError,
    Status.INVALID_ARGUMENT,
    message="{path} cannot be read: {detail}.",
    remedy="Specify a readable, UTF-8 encoded file.",
)
def unreadable_script(*, path: object, detail: object) -> None: ...
