"""Errors about SQL statements and transactions."""

from quiesce.errors.base import QuiesceError, Status
from quiesce.errors.common import InvalidSchemaChange, NotApplied


class StatementTooLarge(NotApplied, status=Status.RESOURCE_EXHAUSTED):
    template = (
        "The statement needs too much memory: it exceeds the limit of {limit} {unit} for {purpose}. To stay within the "
        "limit, {remedy}."
    )


class InvalidTransaction(NotApplied, status=Status.INVALID_ARGUMENT):
    template = (
        "Invalid use of a transaction or script: {detail}. See the sections on transactions and scripts in the SQL "
        "documentation."
    )


class NoDatabaseChosen(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = "No database is selected. Select one with `USE name`. Run LIST DATABASES to see the available databases."


class CoreDistributionMissing(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "MATCHES requires the quiesce-core package, which is not installed. Install the quiesce-core wheel in this "
        "environment, or use LIKE instead."
    )


class WrongParameters(NotApplied, status=Status.INVALID_ARGUMENT):
    template = (
        "Invalid statement parameters: {detail}. Check the values that you pass for the statement's `?` or `:name` "
        "placeholders."
    )


class StoredValuesUnfit(InvalidSchemaChange):
    """A property's new type would change what stored values mean. The fields `count` and `ids` identify the records."""

    template = (
        "The new type of property {property} does not fit {records}. In {rid}, {detail}. Nothing was changed. Convert "
        "these values first, with UPDATE. If an old type would convert them back, change it to ANY before. To skip "
        "this check, end the statement with UNSAFE, or pass `unsafe=True` to `create_property`."
    )


class CheckFailed(QuiesceError, status=Status.DATA_LOSS):
    template = (
        "Database `{database}` failed the consistency check (problems found: {problems}). Correct the listed records, "
        "or recover them from a snapshot."
    )


class PositionTaken(NotApplied, status=Status.ABORTED):
    """The position that was requested for a new record is not free."""

    template = (
        "Cannot create the record at position {expected} in record cluster {cluster}, because of concurrent inserts. "
        "The next free position is {actual}. Reload the database definition to get the current position, then try "
        "again."
    )


class UnreadableScript(QuiesceError, status=Status.INVALID_ARGUMENT):
    template = "{path} cannot be read: {detail}. Specify a readable, UTF-8 encoded file."
