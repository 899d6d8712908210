"""What a standby does before a forced promotion: it looks into all repositories, checks its right, and catches up.

The followed repository is often a copy, which lags behind the repository that the primary wrote to. So a failover asks
every configured repository. Each has a time limit, because some of them were probably lost with the primary.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from quiesce import reasons
from quiesce.errors import QuiesceError, is_error
from quiesce.records.changes import ChangePosition
from quiesce.text import format_age
from quiesce.v1.changes_pb2 import Replication
from quiesce_coordinator.standby.supervisor import (
    CHECK_SOURCE_KEY,
    StandbySupervisor,
    check_not_obsolete,
    read_source_end,
)
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkQueue
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd
from quiesce_core.repository.archive.archive_format import MAX_QUIET_MS
from quiesce_core.repository.archive.promotions import PromotionMarkers
from quiesce_core.repository.storage.waiting import limit_repository_wait

Result = TypeVar("Result")
# The time for a few small requests to one repository.
REPOSITORY_TIMEOUT_S = 10.0
# An operator who waits longer, because of a slow link, gives those requests this share of the wait.
_WAIT_SHARE = 1 / 6


@dataclass(kw_only=True, eq=False)
class Failover:
    """One attempt of a forced promotion. Call `survey_repositories` first. Every step can be repeated after a crash.

    Args:
        replication: the state of the standby before the attempt.
        allow_obsolete: turns the error StandbyObsolete into a warning.
        wait_s: the time that the operator allows for the catch-up.
    """

    context: UpkeepContext
    queue: WorkQueue
    supervisor: StandbySupervisor
    replication: Replication
    allow_obsolete: bool
    wait_s: float
    # Whole sentences for the operator.
    warnings: list[str] = field(default_factory=list)
    # The end of the primary's archive in each readable repository that contains it, by the name of the repository.
    archive_ends: dict[str, ArchiveEnd] = field(default_factory=dict)
    _readable_names: list[str] = field(default_factory=list)
    _plain_names: set[str] = field(default_factory=set)

    async def survey_repositories(self) -> None:
        """Find out what each repository knows about the primary. This changes nothing.

        Raises:
            StandbyObsolete: another cluster has replaced the primary.
        """
        await self.context.repositories.known.load()
        await asyncio.gather(*map(self._read_archive_end, self.context.repositories.configured))
        await self._check_for_replacement()
        self._warn_of_lost_users()
        if self.archive_ends and not self.replication.source.staging:
            age_ms = self.context.clock() - max(end.written_ms for end in self.archive_ends.values())
            if age_ms < MAX_QUIET_MS:
                self.warnings.append(f"The primary may still run: its archive advanced {format_age(age_ms)}.")

    async def _read_archive_end(self, name: str) -> None:
        def read_end(repository: Repository) -> ArchiveEnd | None:
            if repository.encrypted is None:
                self._plain_names.add(name)
            return Archive(repository, self.replication.source.timeline_id).read_end()

        try:
            end = await self._call_repository(name, read_end)
        except QuiesceError as error:
            # The remedy in the message, such as creating a new repository, is of no use during a failover.
            self.warnings.append(
                f"Repository `{name}` could not be read ({error.name}). Changes that only it contains are missing."
            )
            return
        self._readable_names.append(name)
        if end is not None:
            self.archive_ends[name] = end

    def _warn_of_lost_users(self) -> None:
        source = self.replication.source
        if not source.with_users or source.repository in self._plain_names or not self.archive_ends:
            return
        name = max(
            self.archive_ends, key=lambda name: (self.archive_ends[name].position, name not in self._plain_names)
        )
        if name in self._plain_names:
            self.warnings.append(
                f"The last changes are only in repository `{name}`, which is not encrypted and so stores no passwords "
                "or tokens. Catching up from it removes the users that changed in that time. Check `quiesce users`."
            )

    async def _check_for_replacement(self) -> None:
        # A copy that lags would make a trial restore look like the primary's replacement.
        last_alive_ms = max([self.replication.cursor.time_ms, *(end.time_ms for end in self.archive_ends.values())])
        check = partial(
            check_not_obsolete, source=self.replication.source, own_id=self._own_id, last_alive_ms=last_alive_ms
        )
        checks = (self._run_check(name, check, "searched for another primary") for name in self._readable_names)
        was_checked = dict(zip(self._readable_names, await asyncio.gather(*checks), strict=True))
        if not was_checked.get(self.replication.source.repository):
            last_check = (await self.queue.load_results()).get_worst(CHECK_SOURCE_KEY)
            if last_check.reason == reasons.standby_obsolete.reason:
                detail = "its primary had been replaced when its repository could last be read"
                self._refuse_or_warn(reasons.standby_obsolete(detail=detail))

    async def catch_up(self, deadline_s: float) -> None:
        """Apply all changes that the readable repositories contain. `deadline_s` is on the monotonic clock.

        Raises:
            StandbyNotReady: the end of the archive is unknown, or some of its changes could not be applied in time.
        """
        # A failed read must not look like the end of the archive (wal-g/wal-g#1126).
        target = max((end.position for end in self.archive_ends.values()), default=None)
        if target is None or target < ChangePosition.from_message(self.replication.cursor.position):
            sentences = ["no readable repository contains the end of the archive.", *self.warnings]
            raise reasons.standby_not_ready(detail=" ".join(sentences).rstrip("."))
        # One repository may contain the file that is damaged in another. So rounds repeat while they make progress.
        reached = await self._fetch_position()
        while reached < target:
            previous = reached
            failures = await self._follow_each_repository(reached, deadline_s)
            reached = await self._fetch_position()
            if reached < target and (reached == previous or time.monotonic() >= deadline_s):
                sentences = [f"it has reached position {reached} of {target}.", *failures]
                raise reasons.standby_not_ready(detail=" ".join(sentences).rstrip("."))
        # This check comes last, so that an operator who gives up the damaged file loses nothing else.
        last_end = max(self.archive_ends.values(), key=lambda end: (end.number, bool(end.digest)))
        if not last_end.digest:
            raise reasons.standby_not_ready(detail=f"the last change file, number {last_end.number}, is damaged")

    def warn_of_unapplied_changes(self, reached: ChangePosition) -> None:
        """Name the repositories whose last changes a promotion without a catch-up has given up."""
        for name, end in self.archive_ends.items():
            if end.position > reached:
                self.warnings.append(f"Repository `{name}` reaches position {end.position}, which was not applied.")

    async def _follow_each_repository(self, reached: ChangePosition, deadline_s: float) -> list[str]:
        """Give each repository with later changes an equal share of the time. Return a sentence for each failure."""
        names = [name for name, end in self.archive_ends.items() if end.position > reached]
        # Only an encrypted repository contains the changes of users. The followed one is usually the nearest.
        names.sort(key=lambda name: (name in self._plain_names, name != self.replication.source.repository))
        failures = []
        for number, name in enumerate(names):
            timeout_s = (deadline_s - time.monotonic()) / (len(names) - number)
            try:
                async with asyncio.timeout(timeout_s):
                    await self._follow_repository(name)
            except TimeoutError:
                failures.append(f"The changes in repository `{name}` need more time: raise --wait.")
            except QuiesceError as error:
                failures.append(f"Repository `{name}`: {error.message()}")
        return failures

    async def _follow_repository(self, name: str) -> None:
        replication = await self.context.client.admin.get_replication()
        end_position = self.archive_ends[name].position
        if ChangePosition.from_message(replication.cursor.position) >= end_position:
            return
        # This names the cause if the next file is missing.
        await self._call_repository(name, partial(read_source_end, replication=replication))
        await self.supervisor.follow_archive(name, until=end_position)

    async def claim_succession(self) -> None:
        """Win the race against other standbys that are promoted at the same time. Raises StandbyObsolete."""

        def claim(repository: Repository) -> None:
            claimant_id = PromotionMarkers(repository, self.replication.source.cluster_id).claim_succession(
                self._own_id
            )
            if claimant_id != self._own_id:
                raise reasons.standby_obsolete(detail=f"the promotion of cluster {claimant_id} has begun first")

        if self.replication.source.staging:
            return
        # All standbys use the same order, so that two of them do not win in one repository each.
        for name in sorted(self.archive_ends):
            await self._run_check(name, claim, "written, so it cannot prevent the promotion of a second standby")

    async def _run_check(self, name: str, check: Callable[[Repository], None], action: str) -> bool:
        """Run a check that may raise StandbyObsolete. Return False, with a warning, if the repository fails."""
        try:
            await self._call_repository(name, check)
        except QuiesceError as error:
            if not is_error(error, reasons.standby_obsolete):
                self.warnings.append(f"Repository `{name}` could not be {action} ({error.name}).")
                return False
            self._refuse_or_warn(error)
        return True

    def _refuse_or_warn(self, error: QuiesceError) -> None:
        if not (self.allow_obsolete or self.replication.source.staging):
            raise error
        self.warnings.append(f"This standby is obsolete: {error.fields['detail']}.")

    async def _call_repository(self, name: str, call: Callable[[Repository], Result]) -> Result:
        timeout_s = max(REPOSITORY_TIMEOUT_S, self.wait_s * _WAIT_SHARE)
        async with limit_repository_wait(name, timeout_s):
            return await self.context.repositories.get(name).run(call)

    async def _fetch_position(self) -> ChangePosition:
        return ChangePosition.from_message((await self.context.client.admin.get_replication()).cursor.position)

    @property
    def _own_id(self) -> str:
        return self.context.client.cluster_id or ""
