"""Checks that the workers of this node could write to a repository."""

from __future__ import annotations

import time
from functools import partial

import structlog

from quiesce import reasons
from quiesce.errors import QuiesceError, RepositoryMissing, RepositoryUnreachable, is_error
from quiesce_core.base.paths import is_bucket_address, resolve_shared_repository, strip_profile
from quiesce_core.base.store_timeouts import RetryLimit, get_store_timeouts
from quiesce_core.repository import open_repository
from quiesce_core.repository.storage.link import get_link
from quiesce_core.repository.storage.protection import ANY_PROTECTION, Protection
from quiesce_core.repository.storage.waiting import start_in_thread, wait_for_repositories

_log = structlog.get_logger("worker")

# Each check that hangs keeps a thread.
_MAX_REPOSITORY_CHECKS = 64
# Requests that have failed for this long are reported as an outage. The coordinator waits five seconds for the answer.
_OUTAGE_S = 1.5


class RepositoryWriteChecks:
    """Runs each check on a thread of its own."""

    def __init__(self) -> None:
        # The repository of each check that has not ended. One that hangs must not keep backups from the others.
        self._checking: list[str] = []

    async def run(self, node_id: int, repository: str, expected_protection: Protection = ANY_PROTECTION) -> None:
        """Check that this node can write to a repository.

        Raises:
            NodeCannotWrite: it cannot.
            NodeRefusesRepository: the repository lacks the expected protection, or the encryption that this node needs.
            RepositoryUnreachable: the repository does not answer now, which need not be the fault of this node.
            RepositoryStalled: its file system hangs.
        """
        # A file system may hang for ever, while a request to a bucket ends by itself.
        is_hanging = repository in self._checking and not is_bucket_address(repository)
        if is_hanging or len(self._checking) >= _MAX_REPOSITORY_CHECKS:
            detail = "an earlier check has not ended. Find out whether the file systems of this node respond"
            raise RepositoryUnreachable(repository=repository, detail=detail)
        started_s = time.monotonic()
        location = strip_profile(repository)

        def check_for_outage() -> None:
            if (outage := get_link(location).find_outage(_OUTAGE_S, started_s)) is not None:
                raise outage

        try_write = partial(_try_repository_write, repository, expected_protection)
        write = start_in_thread(try_write, on_end=lambda: self._checking.remove(repository))
        self._checking.append(repository)
        hang_s = get_store_timeouts().hang_s
        error = await wait_for_repositories(write, [location], hang_s=hang_s, on_poll=check_for_outage)
        if error is not None:
            if isinstance(error, RepositoryUnreachable):
                raise error
            refused = is_error(error, reasons.repository_changed, reasons.repository_not_encrypted)
            raise (reasons.node_refuses_repository if refused else reasons.node_cannot_write)(
                node_id=node_id, repository=repository, detail=error.message().removesuffix(".")
            ) from error


def _try_repository_write(repository: str, expected_protection: Protection) -> QuiesceError | None:
    """Write something to a repository and remove it. Return the error if that fails."""
    try:
        address = resolve_shared_repository(repository)
        open_repository(address, expected=expected_protection, retry_limit=RetryLimit.CALL).objects.check_writable()
    except RepositoryMissing:
        detail = "this machine has no repository there. Mount the same file system as on the coordinator's machine"
        return RepositoryMissing(repository=repository, detail=detail)
    except QuiesceError as error:
        return error
    except Exception as error:  # noqa: BLE001 - the caller must get an answer
        _log.exception("the check of a repository failed unexpectedly")
        return QuiesceError(detail=f"{type(error).__name__}: {error}")
    return None
