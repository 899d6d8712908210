"""Tells a user whose request reads one repository what the other configured repositories contain.

A running cluster reads only one repository, but a policy may have moved, and a copy may lag behind its source.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from quiesce.errors import OutsideRecoveryWindow, QuiesceError
from quiesce.text import format_time
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_core.repository.snapshots.choice import (
    MISSING_POINT_ERRORS,
    ChosenPoint,
    PointRequest,
    add_other_repository,
)
from quiesce_core.repository.snapshots.copies import open_copies
from quiesce_core.server.calls import get_caller_timeout_s
from quiesce_core.snapshot.manifest import LATEST

# The share of the caller's remaining time that the search for a hint may take.
_HINT_SHARE = 0.25


@contextlib.asynccontextmanager
async def suggest_other_repository(repository: RepositoryHandle, request: PointRequest) -> AsyncIterator[None]:
    """If the block does not find the requested point, add to its error which other repository contains the point."""
    try:
        yield
    except MISSING_POINT_ERRORS as error:
        refusal: QuiesceError = error
        # The refusal of `end` already names the repositories that reach further.
        is_explained = request.target_kind == "end" and isinstance(error, OutsideRecoveryWindow)
        if (others := repository.list_others()) and not is_explained and "other_repository" not in error.fields:
            sources = {handle.name: handle.open for handle in (repository, *others)}

            def search() -> QuiesceError:
                copies, _ = open_copies(sources, repository.name)
                return add_other_repository(refusal, request, copies[:1], copies)

            with contextlib.suppress(QuiesceError, TimeoutError):
                async with asyncio.timeout(get_caller_timeout_s(_HINT_SHARE)):
                    refusal = await repository.run_blocking(search)
        raise refusal from None


def report_lag(chosen: ChosenPoint, request: PointRequest, continuous_name: str = "") -> None:
    """Warn if the repository that the user has named may lack the newest data. If the user named none, refuse.

    `continuous_name` is the repository of continuous backup. It counts as newer if it cannot be read.
    """
    if newer := chosen.newer_copy:
        lag = (
            f"repository {chosen.repository_name} lags behind repository {newer.name}, which reaches up to "
            f'{format_time(newer.end_ms)}. For that data, use `repository="{newer.name}"`'
        )
        if request.policy or request.name != LATEST:
            lag += ", without a policy or a snapshot"
    elif continuous_name in chosen.unusable_names:
        lag = f"repository {continuous_name} may contain newer data, but cannot be read"
    else:
        return
    if not request.repository:
        detail = f'{lag}. For the older data, use `repository="{chosen.repository_name}"`'
        if request.policy:
            detail += ", without the policy"
        raise OutsideRecoveryWindow(
            repository=chosen.repository.location, target="the end of the archive", detail=detail
        )
    if chosen.point is not None:
        chosen.point.warnings.append(lag)
