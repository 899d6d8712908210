"""What a primary stores about its standbys. Snapshots do not contain it, so a promoted standby expects none.

All times are Unix milliseconds on the clocks of the primary's site, so clock skew between the sites does not matter.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec
from msgspec.structs import replace

from quiesce.client import AsyncClient
from quiesce_coordinator.cluster_state.documents import DocumentStore, define_json_class, retry_on_conflict
from quiesce_core.repository.archive.standby_reports import MAX_STANDBYS, StandbyReport

# A standby reports at this interval, and the primary reads at this interval.
REPORT_INTERVAL_MS = 15_000
# This leaves time for a takeover by another coordinator.
MAX_SILENCE_MS = 60_000


class KnownStandby(msgspec.Struct, frozen=True):
    """The last report of a standby, and what the primary has concluded from it."""

    report: StandbyReport
    repository: str
    # When the primary first read this report.
    seen_ms: int
    # The standby has all writes before this time.
    complete_ms: int
    # The report did not exist yet at this time. 0: not known.
    written_after_ms: int = 0

    def is_silent(self, now_ms: int) -> bool:
        """Return whether its next report is overdue. A clock that was set back must not postpone the alarm."""
        return abs(now_ms - self.seen_ms) > MAX_SILENCE_MS


class StandbyRoster(msgspec.Struct, frozen=True):
    """The number of standbys that an operator has declared, and the standbys that have reported."""

    expected: int = 0
    # When that number last rose. 0: no standby was ever declared.
    since_ms: int = 0
    # The most recently seen first.
    known: tuple[KnownStandby, ...] = ()

    def with_expected(self, count: int, now_ms: int) -> StandbyRoster:
        """Return the roster with another number of expected standbys."""
        return replace(self, expected=count, since_ms=now_ms if count > self.expected else self.since_ms)

    def with_reports(self, standbys: Iterable[KnownStandby]) -> StandbyRoster:
        """Return the roster with those reports that differ from the known ones. Only a change is a sign of life."""
        by_id = {standby.report.cluster_id: standby for standby in self.known}
        changed = []
        for standby in standbys:
            previous = by_id.get(standby.report.cluster_id)
            if previous is None or previous.report != standby.report:
                by_id.pop(standby.report.cluster_id, None)
                changed.append(standby)
        # Former standbys are remembered too, because their last reports would otherwise look new.
        return replace(self, known=(*changed, *by_id.values())[: 8 * MAX_STANDBYS])

    def list_current(self, now_ms: int) -> list[KnownStandby]:
        """Return the standbys that report, and the silent ones that no other standby has replaced."""
        if not self.expected:
            return []
        reporting = [standby for standby in self.known if not standby.is_silent(now_ms)]
        silent = [standby for standby in self.known if standby.is_silent(now_ms)]
        missing_count = max(self.expected - len(reporting), 0)
        return sorted(reporting + silent[:missing_count], key=lambda standby: standby.report.cluster_id)


class StandbyRosterStore(DocumentStore[StandbyRoster]):
    """Reads and writes the one document about the standbys."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(client, define_json_class("Standbys", StandbyRoster, get_key=lambda _: "roster"))

    async def load_roster(self) -> StandbyRoster:
        """Return the roster, which is empty until a standby is declared."""
        return await self.load_single() or StandbyRoster()

    async def update_roster(self, change: Callable[[StandbyRoster], StandbyRoster]) -> None:
        """Apply a change, and apply it again if another writer was faster."""

        async def update() -> None:
            entry = next(iter(await self.load_all()), None)
            await self.put(entry, change(entry.value if entry else StandbyRoster()))

        await retry_on_conflict(update)
