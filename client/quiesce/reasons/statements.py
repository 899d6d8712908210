"""Errors about SQL statements and transactions."""

from quiesce.errors import NotApplied, PositionTaken, QuiesceError, Status
from quiesce.reasons.declaration import row


@row(
    NotApplied,
    Status.RESOURCE_EXHAUSTED,
    message="The statement needs too much memory: the limit is {limit} {unit} for {purpose}.",
    remedy="To stay below it, {remedy}.",
)
def statement_too_large(*, limit: object, unit: object, purpose: object, remedy: object) -> None: ...


@row(
    NotApplied,
    Status.INVALID_ARGUMENT,
    message="Wrong use of a transaction or a script: {detail}.",
    remedy="A transaction begins once, and ends with one commit or rollback.",
)
def invalid_transaction(*, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="No database is selected.",
    remedy="Select one with USE name. LIST DATABASES shows all databases.",
)
def no_database_chosen() -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="MATCHES needs the distribution quiesce-core, and only the client is installed.",
    remedy="Install the wheel of quiesce-core into this environment, or use LIKE.",
)
def core_distribution_missing() -> None: ...


@row(
    NotApplied,
    Status.INVALID_ARGUMENT,
    message="The parameters do not fit the statement: {detail}.",
    remedy="Give a sequence with one value for each `?`, or a mapping with one value for each `:name`.",
)
def wrong_parameters(*, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.DATA_LOSS,
    message="Database `{database}` is not consistent. Problems: {problems}.",
    remedy="Correct the listed records, or recover them from a snapshot.",
)
def check_failed(*, database: object, problems: object) -> None: ...


@row(
    PositionTaken,
    Status.ABORTED,
    message="The next record in record cluster {cluster} gets position {actual}, not {expected}, because other "
    "clients write to it too.",
    remedy="Read the definition of the database again, then try again.",
)
def position_taken(*, cluster: object, actual: object, expected: object) -> None: ...


@row(
    QuiesceError,
    Status.INVALID_ARGUMENT,
    message="{path} cannot be read: {detail}.",
    remedy="Give a readable file in UTF-8.",
)
def unreadable_script(*, path: object, detail: object) -> None: ...
