"""Checks that the workers of this node could write to a repository."""

from __future__ import annotations

import asyncio
import contextlib
import threading

import structlog

from quiesce import reasons
from quiesce.errors import QuiesceError, RepositoryMissing, is_error
from quiesce_core.base.paths import resolve_shared_repository
from quiesce_core.repository import open_repository
from quiesce_core.repository.storage.protection import ANY_PROTECTION, Protection

_log = structlog.get_logger("worker")

# Each check that hangs keeps a thread.
_MAX_REPOSITORY_CHECKS = 64


class RepositoryWriteChecks:
    """Runs each check on a thread of its own."""

    def __init__(self) -> None:
        # The repositories whose check has not ended. One that hangs must not keep backups from the others.
        self._checking: set[str] = set()

    async def run(self, node_id: int, repository: str, expected_protection: Protection = ANY_PROTECTION) -> None:
        """Check that this node can write to a repository.

        Raises:
            NodeCannotWrite: it cannot, or an earlier check has not ended. A file system may hang for ever.
            NodeRefusesRepository: the repository lacks the expected protection, or the encryption that this node needs.
        """
        if repository in self._checking or len(self._checking) >= _MAX_REPOSITORY_CHECKS:
            detail = "an earlier check has not ended. Find out whether the file systems of this node respond"
            raise reasons.node_cannot_write(node_id=node_id, repository=repository, detail=detail)
        loop = asyncio.get_running_loop()
        result: asyncio.Future[QuiesceError | None] = loop.create_future()

        def set_result(error: QuiesceError | None) -> None:
            self._checking.discard(repository)
            if not result.done():
                result.set_result(error)

        def probe_repository() -> None:
            error = _try_repository_write(repository, expected_protection)
            with contextlib.suppress(RuntimeError):  # the daemon has ended meanwhile
                loop.call_soon_threadsafe(set_result, error)

        self._checking.add(repository)
        threading.Thread(target=probe_repository, name="repository", daemon=True).start()
        if (error := await result) is not None:
            refused = is_error(error, reasons.repository_changed, reasons.repository_not_encrypted)
            raise (reasons.node_refuses_repository if refused else reasons.node_cannot_write)(
                node_id=node_id, repository=repository, detail=error.message().removesuffix(".")
            ) from error


def _try_repository_write(repository: str, expected_protection: Protection) -> QuiesceError | None:
    """Write something to a repository and remove it. Return the error if that fails."""
    try:
        open_repository(resolve_shared_repository(repository), expected=expected_protection).objects.check_writable()
    except RepositoryMissing:
        detail = "this machine has no repository there. Mount the same file system as on the coordinator's machine"
        return RepositoryMissing(repository=repository, detail=detail)
    except QuiesceError as error:
        return error
    except Exception as error:  # noqa: BLE001 - the caller must get an answer
        _log.exception("the check of a repository failed unexpectedly")
        return QuiesceError(detail=f"{type(error).__name__}: {error}")
    return None
