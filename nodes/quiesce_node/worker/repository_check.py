"""Checks, at the coordinator's request, that this node's workers will be able to write to a repository."""

from functools import partial

import structlog

from quiesce.errors import (
    DeadlineExceeded,
    NodeCannotWrite,
    NodeRefusesRepository,
    QuiesceError,
    RepositoryChanged,
    RepositoryMissing,
    RepositoryNotEncrypted,
    RepositoryStalled,
    RepositoryUnreachable,
)
from quiesce_core.base.paths import is_bucket_address, resolve_shared_repository, strip_profile
from quiesce_core.repository import open_repository
from quiesce_core.repository.storage.protection import ANY_PROTECTION, Protection
from quiesce_core.repository.storage.waiting import limit_repository_wait, start_in_thread
from quiesce_core.server.calls import get_caller_timeout_s

_log = structlog.get_logger("worker")

# The number of checks is limited, because each hung check ties up a thread.
_MAX_REPOSITORY_CHECKS = 64


class RepositoryWriteChecks:
    """Runs each check in its own thread, so that a hung repository does not block backups to other repositories."""

    def __init__(self) -> None:
        # The repository address of each running check.
        self._checking: list[str] = []

    async def run(self, node_id: int, repository: str, expected_protection: Protection = ANY_PROTECTION) -> None:
        """Perform a test write to a repository in a thread, and give up in time for the caller to learn the cause.

        Raises:
            NodeCannotWrite: the test write failed.
            NodeRefusesRepository: the repository does not have the expected protection, or the required encryption.
            RepositoryUnreachable: requests to the repository fail, which is not necessarily this node's fault.
            DeadlineExceeded: the repository is slow, or hangs.
        """
        # Each running check ties up a thread, so do not pile them up. A second check of the same repository is allowed
        # only for a bucket, whose requests eventually time out, whereas a file system can hang forever.
        is_hanging = repository in self._checking and not is_bucket_address(repository)
        if is_hanging or len(self._checking) >= _MAX_REPOSITORY_CHECKS:
            detail = "an earlier check is still running. Make sure that this node's file systems are responding"
            raise RepositoryUnreachable(repository=repository, detail=detail)

        try_write = partial(_try_repository_write, repository, expected_protection)
        timeout_s = get_caller_timeout_s()
        try:
            async with limit_repository_wait(strip_profile(repository), timeout_s):
                write = start_in_thread(try_write, on_end=lambda: self._checking.remove(repository))
                self._checking.append(repository)
                error = await write
        except RepositoryStalled as stall:
            # The link may only be slow, so the coordinator must not take this for an outage.
            raise DeadlineExceeded(operation="The test write", seconds=f"{timeout_s:g}") from stall
        if error is None:
            return

        if isinstance(error, RepositoryUnreachable):
            raise error
        detail = error.message().removesuffix(".")
        if isinstance(error, RepositoryChanged | RepositoryNotEncrypted):
            raise NodeRefusesRepository(node_id=node_id, repository=repository, detail=detail) from error
        raise NodeCannotWrite(node_id=node_id, repository=repository, detail=detail) from error


def _try_repository_write(repository: str, expected_protection: Protection) -> QuiesceError | None:
    """Write a test object to a repository and delete it. Return the error, or None on success."""
    try:
        address = resolve_shared_repository(repository)
        open_repository(address, expected=expected_protection).objects.check_writable()
    except RepositoryMissing:
        detail = "it was not found on this machine. Mount the same file system as on the coordinator's machine"
        return RepositoryMissing(repository=repository, detail=detail)
    except QuiesceError as error:
        return error
    except Exception as error:  # noqa: BLE001 - the caller must get an answer
        _log.exception("repository check failed unexpectedly")
        return QuiesceError(detail=f"{type(error).__name__}: {error}")
    return None
