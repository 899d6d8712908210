"""The steps before a forced promotion: survey the repositories, check that no other cluster took over, and catch up.

A standby often follows a copy, which lags behind the repository that the primary writes to. A failover therefore
reads every configured repository. Each call has a timeout, because some repositories were probably lost together with
the primary.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from quiesce.errors import QuiesceError, StandbyNotReady, StandbyObsolete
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

# The timeout for a few small requests to one repository.
REPOSITORY_TIMEOUT_S = 10.0
# If the operator raises --wait because of a slow link, that timeout grows to this fraction of the wait.
_WAIT_SHARE = 1 / 6


@dataclass(kw_only=True, eq=False)
class Failover:
    """One attempt at a forced promotion. Call `survey_repositories` first. Every step is safe to repeat after a crash.

    Args:
        replication: the state of the standby before the attempt.
        allow_obsolete: report StandbyObsolete as a warning instead of raising it.
        wait_s: how long the operator is willing to wait for the standby to catch up.
    """

    context: UpkeepContext
    queue: WorkQueue
    supervisor: StandbySupervisor
    replication: Replication
    allow_obsolete: bool
    wait_s: float
    # Complete sentences, which are shown to the operator.
    warnings: list[str] = field(default_factory=list)
    # Where the primary's archive ends, for each readable repository that contains it. Keyed by repository name.
    archive_ends: dict[str, ArchiveEnd] = field(default_factory=dict)
    _readable_names: list[str] = field(default_factory=list)
    _unencrypted_names: set[str] = field(default_factory=set)

    async def survey_repositories(self) -> None:
        """Find the end of the primary's archive in each repository, and collect warnings. This only reads.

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
                self.warnings.append(f"The primary may still be running: it wrote to its archive {format_age(age_ms)}.")

    async def _read_archive_end(self, name: str) -> None:
        def read_end(repository: Repository) -> ArchiveEnd | None:
            if repository.encrypted is None:
                self._unencrypted_names.add(name)
            return Archive(repository, self.replication.source.timeline_id).read_end()

        try:
            end = await self._call_repository(name, read_end)
        except QuiesceError as error:
            # Omit the full message, because its advice, such as creating a new repository, is useless in a failover.
            self.warnings.append(
                f"Repository `{name}` could not be read ({error.name}). Any changes stored only there will be missing."
            )
            return
        self._readable_names.append(name)
        if end is not None:
            self.archive_ends[name] = end

    def _warn_of_lost_users(self) -> None:
        """Warn if catching up needs an unencrypted repository, which does not store user credentials."""
        source = self.replication.source
        if not source.with_users or source.repository in self._unencrypted_names or not self.archive_ends:
            return
        # Find the repository that is furthest ahead. In a tie, prefer an encrypted one.
        name = max(
            self.archive_ends, key=lambda name: (self.archive_ends[name].position, name not in self._unencrypted_names)
        )
        if name in self._unencrypted_names:
            self.warnings.append(
                f"The latest changes are only in repository `{name}`, which is not encrypted and therefore stores no "
                "passwords or tokens. Catching up from it removes any users that those changes modified. Check "
                "`quiesce users` afterwards."
            )

    async def _check_for_replacement(self) -> None:
        """Raise StandbyObsolete, or warn, if any repository shows that another cluster replaced the primary."""
        # Use the latest time from any repository. A lagging copy would make a test restore look like a replacement.
        last_alive_ms = max([self.replication.cursor.time_ms, *(end.time_ms for end in self.archive_ends.values())])
        check = partial(
            check_not_obsolete, source=self.replication.source, own_id=self._own_id, last_alive_ms=last_alive_ms
        )
        action = "checked for another primary"
        checks = (self._run_check(name, check, action) for name in self._readable_names)
        was_checked = dict(zip(self._readable_names, await asyncio.gather(*checks), strict=True))
        if not was_checked.get(self.replication.source.repository):
            # The followed repository is unreadable, so rely on the last periodic check.
            last_check = (await self.queue.load_results()).get_worst(CHECK_SOURCE_KEY)
            if last_check.reason == StandbyObsolete.reason:
                detail = "the last check of its repository showed that its primary had been replaced"
                self._refuse_or_warn(StandbyObsolete(detail=detail))

    async def catch_up(self, deadline_s: float) -> None:
        """Apply all changes that the readable repositories contain. `deadline_s` is on the monotonic clock.

        Raises:
            StandbyNotReady: the end of the archive is unknown, or some of its changes could not be applied in time.
        """
        # A failed read must not look like the end of the archive (wal-g/wal-g#1126).
        target = max((end.position for end in self.archive_ends.values()), default=None)
        if target is None or target < ChangePosition.from_message(self.replication.cursor.position):
            sentences = ["no readable repository contains the end of the archive.", *self.warnings]
            raise StandbyNotReady(detail=" ".join(sentences).rstrip("."))

        # A file that is damaged in one repository may be intact in another, so repeat as long as there is progress.
        reached = await self._fetch_position()
        while reached < target:
            previous = reached
            failures = await self._follow_each_repository(reached, deadline_s)
            reached = await self._fetch_position()
            if reached < target and (reached == previous or time.monotonic() >= deadline_s):
                sentences = [f"it has reached position {reached} of {target}.", *failures]
                raise StandbyNotReady(detail=" ".join(sentences).rstrip("."))

        # An empty digest means that the last file is damaged, so prefer a repository in which it is intact. Check this
        # after catching up, so that an operator who decides to skip the damaged file loses nothing else.
        last_end = max(self.archive_ends.values(), key=lambda end: (end.number, bool(end.digest)))
        if not last_end.digest:
            raise StandbyNotReady(detail=f"the last change file, number {last_end.number}, is damaged")

    def warn_of_unapplied_changes(self, reached: ChangePosition) -> None:
        """Add a warning for each repository that contains changes after `reached`, which the promotion skipped."""
        for name, end in self.archive_ends.items():
            if end.position > reached:
                self.warnings.append(
                    f"Repository `{name}` contains changes up to position {end.position} that were not applied."
                )

    async def _follow_each_repository(self, reached: ChangePosition, deadline_s: float) -> list[str]:
        """Apply changes from each repository that is ahead, splitting the time equally. Return the failure messages."""
        names = [name for name, end in self.archive_ends.items() if end.position > reached]
        # Prefer encrypted repositories, because only they contain changes to users. Then prefer the followed
        # repository, which is usually the nearest.
        names.sort(key=lambda name: (name in self._unencrypted_names, name != self.replication.source.repository))
        failures = []
        for number, name in enumerate(names):
            timeout_s = (deadline_s - time.monotonic()) / (len(names) - number)
            try:
                async with asyncio.timeout(timeout_s):
                    await self._follow_repository(name)
            except TimeoutError:
                failures.append(f"Applying the changes from repository `{name}` timed out; raise `wait=`.")
            except QuiesceError as error:
                failures.append(f"Repository `{name}`: {error.message()}")
        return failures

    async def _follow_repository(self, name: str) -> None:
        replication = await self.context.client.admin.get_replication()
        end_position = self.archive_ends[name].position
        if ChangePosition.from_message(replication.cursor.position) >= end_position:
            return
        # If the next file is missing, this raises an error that explains why.
        await self._call_repository(name, partial(read_source_end, replication=replication))
        await self.supervisor.follow_archive(name, until=end_position)

    async def claim_succession(self) -> None:
        """Claim the succession, so that only one standby is promoted. Raises StandbyObsolete if another was first."""

        def claim(repository: Repository) -> None:
            markers = PromotionMarkers(repository, self.replication.source.cluster_id)
            claimant_id = markers.claim_succession(self._own_id)
            if claimant_id != self._own_id:
                raise StandbyObsolete(detail=f"cluster {claimant_id} started its promotion first")

        if self.replication.source.staging:
            return
        # All standbys use the same order, so that two of them cannot each win in a different repository.
        for name in sorted(self.archive_ends):
            await self._run_check(name, claim, "written to, so it cannot prevent the promotion of a second standby")

    async def _run_check(self, name: str, check: Callable[[Repository], None], action: str) -> bool:
        """Run a check that may raise StandbyObsolete. If the repository fails, add a warning and return False.

        `action` completes the warning "Repository X could not be ...".
        """
        try:
            await self._call_repository(name, check)
        except QuiesceError as error:
            if not isinstance(error, StandbyObsolete):
                self.warnings.append(f"Repository `{name}` could not be {action} ({error.name}).")
                return False
            self._refuse_or_warn(error)
        return True

    def _refuse_or_warn(self, error: QuiesceError) -> None:
        if not (self.allow_obsolete or self.replication.source.staging):
            raise error
        self.warnings.append(f"This standby is obsolete: {error.fields['detail']}.")

    async def _call_repository[Result](self, name: str, call: Callable[[Repository], Result]) -> Result:
        timeout_s = max(REPOSITORY_TIMEOUT_S, self.wait_s * _WAIT_SHARE)
        repository = self.context.repositories.get(name)
        async with limit_repository_wait(repository.location, timeout_s):
            return await repository.run(call)

    async def _fetch_position(self) -> ChangePosition:
        return ChangePosition.from_message((await self.context.client.admin.get_replication()).cursor.position)

    @property
    def _own_id(self) -> str:
        return self.context.client.cluster_id or ""
