"""Converts errors of calls to outcomes for the history."""

from collections.abc import Awaitable

from quiesce.client.retries import is_outcome_ambiguous
from quiesce.errors import NotApplied, OutcomeUnknown, QuiesceError


class DefiniteFailure(Exception):
    """The operation was not applied, and never will be."""


class Indeterminate(Exception):
    """The operation may have been applied, or may be applied later."""


class IndeterminateUntilNextCall(Indeterminate):
    """The operation can take effect until the next call of this client ends. The client settles it before that."""


async def by_client[T](call: Awaitable[T]) -> T:
    """Wait for a call of the client library. After NotApplied, nothing was applied.

    Raises:
        Failed, Unsettled: there was no answer.
        NotApplied: the cluster refused the request.
    """
    try:
        return await call
    except NotApplied as error:
        raise _failed(error) from None
    except OutcomeUnknown as error:
        raise IndeterminateUntilNextCall(error.message()) from None


async def by_hand[T](call: Awaitable[T]) -> T:
    """Wait for a call to one node. Raises Failed, Unknown, or the QuiesceError of a refusal."""
    try:
        return await call
    except QuiesceError as error:
        if is_outcome_ambiguous(error):
            raise Indeterminate(error.message()) from None
        raise _failed(error) from None


def _failed(error: QuiesceError) -> Exception:
    return DefiniteFailure(error.message()) if error.retryable else error
