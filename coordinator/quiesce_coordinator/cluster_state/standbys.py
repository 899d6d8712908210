"""The primary's roster of standbys: how many are expected, and what each one last reported.

Snapshots do not include the roster, so a promoted standby does not expect any standbys of its own.

All times are Unix milliseconds on the clocks of the primary's site, so clock skew between the sites does not matter.
"""

from collections.abc import Callable, Iterable
from typing import Annotated

import msgspec
from msgspec.structs import replace

from quiesce_coordinator.cluster_state.document_classes import JsonDocumentClass
from quiesce_coordinator.cluster_state.documents import CachedDocumentStore, retry_on_conflict
from quiesce_core.base.unknown_fields.codec import TolerantCodec
from quiesce_core.base.unknown_fields.shapes import keyed_by
from quiesce_core.repository.archive.standby_reports import MAX_STANDBYS, StandbyReport
from quiesce_core.schema.system import STANDBYS, DeclaredStandbys
from quiesce_core.server.daemon_client import DaemonClient

# How often a standby writes its report, and how often the primary reads the reports.
REPORT_INTERVAL_MS = 15_000
# A report is overdue after this long. The margin allows for a coordinator takeover.
MAX_SILENCE_MS = 60_000
# Former standbys stay in the roster too, because their last reports would otherwise look new.
_MAX_KNOWN_STANDBYS = 8 * MAX_STANDBYS


class KnownStandby(msgspec.Struct, frozen=True):
    """A standby's last report, and the times that the primary derived from it."""

    report: StandbyReport
    repository: str
    # When the primary first read this report.
    seen_ms: int
    # The standby has all writes before this time.
    complete_ms: int
    # A lower bound for the time at which the report was written, or 0 if unknown.
    written_after_ms: int = 0

    def is_silent(self, now_ms: int) -> bool:
        """Return whether the next report is overdue. A clock that jumps backwards must not postpone the alarm."""
        return abs(now_ms - self.seen_ms) > MAX_SILENCE_MS


class StandbyRoster(DeclaredStandbys, frozen=True):
    """The number of standbys that an operator has declared, and the standbys that have reported."""

    # When `expected` was last increased, or 0 if no standby was ever declared.
    since_ms: int = 0
    # The most recently seen first.
    known: Annotated[tuple[KnownStandby, ...], keyed_by("report.cluster_id")] = ()

    def with_expected(self, count: int, now_ms: int) -> StandbyRoster:
        """Return a copy of the roster that expects `count` standbys."""
        return replace(self, expected=count, since_ms=now_ms if count > self.expected else self.since_ms)

    def with_reports(self, standbys: Iterable[KnownStandby]) -> StandbyRoster:
        """Return the roster with new reports. Unchanged reports are ignored, because they do not prove liveness."""
        by_id = {standby.report.cluster_id: standby for standby in self.known}
        changed = []
        for standby in standbys:
            previous = by_id.get(standby.report.cluster_id)
            if previous is None or previous.report != standby.report:
                by_id.pop(standby.report.cluster_id, None)
                changed.append(standby)
        return replace(self, known=(*changed, *by_id.values())[:_MAX_KNOWN_STANDBYS])

    def list_current(self, now_ms: int) -> list[KnownStandby]:
        """Return the standbys that are reporting, plus the most recently seen silent ones up to the expected count."""
        if not self.expected:
            return []
        reporting = [standby for standby in self.known if not standby.is_silent(now_ms)]
        silent = [standby for standby in self.known if standby.is_silent(now_ms)]
        missing_count = max(self.expected - len(reporting), 0)
        return sorted(reporting + silent[:missing_count], key=lambda standby: standby.report.cluster_id)


STANDBY_ROSTERS = JsonDocumentClass(STANDBYS, TolerantCodec(StandbyRoster), get_key=lambda _: "roster")


class StandbyRosterStore(CachedDocumentStore[StandbyRoster]):
    """Reads and writes the roster, which is stored as a single document."""

    def __init__(self, client: DaemonClient) -> None:
        super().__init__(client, STANDBY_ROSTERS)

    async def load_roster(self) -> StandbyRoster:
        """Return the roster, which is empty until a standby is declared."""
        return await self.load_single() or StandbyRoster()

    async def update_roster(self, change: Callable[[StandbyRoster], StandbyRoster]) -> None:
        """Apply `change` to the stored roster, retrying if the roster is modified concurrently."""

        async def update() -> None:
            entry = next(iter(await self.load_all()), None)
            await self.put(entry, change(entry.value if entry else StandbyRoster()))

        await retry_on_conflict(update)
