"""Chooses the command that a refusal suggests, among those that the repositories can really serve."""

import contextlib
import shlex
from collections.abc import Iterator, Sequence

from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.text import format_time
from quiesce_core.recovery.latest.changes import (
    REPOSITORY_ERRORS,
    ArchiveRepository,
    Gap,
    Stretch,
    find_timeline_id,
    list_stretches,
)
from quiesce_core.recovery.latest.losses import Suspect
from quiesce_core.repository.archive.window import Timeline, compute_window
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Manifest


def format_repository_option(repository: ArchiveRepository) -> list[str]:
    """Return the words that select a repository. The main repository may have no name."""
    return ["--repository", repository.name] if repository.name else []


class Adviser:
    """Finds a way to keep the writes after a snapshot. The first of `repositories` contains the snapshot."""

    def __init__(
        self, snapshot: Manifest, lineage: Lineage, repositories: Sequence[ArchiveRepository], source_cluster: str
    ) -> None:
        self._snapshot = snapshot
        self._stretches = list_stretches(snapshot, lineage)
        # Whether only promotions lie between the snapshot and the running cluster.
        self._is_one_history = len(lineage.list_takeovers()) >= len(self._stretches) - 1
        self._repositories = repositories
        self._continuous = next((other for other in repositories if other.is_continuous), repositories[0])
        self._source_option = ["--source-cluster", source_cluster] if source_cluster else []

    def suggest(self, suspect: Suspect | None, gaps: Sequence[Gap]) -> dict[str, str]:
        """Return the fields of LatestLosesWrites that describe the suggestion. There are none if nothing would work."""
        if suspect is not None:
            statement = format_statement_id(suspect.statement_id)
            description = f"statement {statement} of {format_time(suspect.time_ms)}"
            if repository := self._find_repository(suspect.position, gaps):
                words = ["--before", statement, *format_repository_option(repository), *self._source_option]
                return {"statement": statement, "state": f"the state before {description}", "later": shlex.join(words)}
            # Between a promotion and the next snapshot, only an undo can keep the later writes.
            if self._is_one_history and len(self._stretches) > 1 and not any(gap.cause for gap in gaps):
                words = [statement, *format_repository_option(self._continuous)]
                return {"statement": statement, "state": description, "undo": shlex.join(words)}

        if words := self._find_last_state(gaps):
            return {"state": "the last archived state that continues the snapshot", "later": shlex.join(words)}
        return {}

    def _find_last_state(self, gaps: Sequence[Gap]) -> list[str]:
        """Return the words that select the last state before the first gap, which may contain the mistake."""
        stretch = self._stretches[0]
        limits = [gap.after for gap in gaps if gap.after >= stretch.after] + ([stretch.until] if stretch.until else [])
        best_position = stretch.after
        words = []
        for repository, timeline in self._open_timelines(stretch):
            if base := timeline.find_base(stretch.after) or timeline.find_base(min(limits, default=stretch.after)):
                position = min([timeline.list_joined_bases(base)[-1].end, *limits])
                if position > best_position:
                    best_position = position
                    words = [base.snapshot.snapshot_id, "--at", str(position), *format_repository_option(repository)]
                if position in limits:
                    break
        return words

    def _find_repository(self, position: ChangePosition, gaps: Sequence[Gap]) -> ArchiveRepository | None:
        """Return a repository that can replay a change, or that will as soon as the archiver has stored it."""
        stretch = next(stretch for stretch in self._stretches if stretch.until is None or position <= stretch.until)
        for repository, timeline in self._open_timelines(stretch):
            is_pending = stretch.until is None and repository is self._continuous and timeline.end < position
            if is_pending and any(gap.after < position and (gap.until or position) > timeline.end for gap in gaps):
                continue
            if timeline.find_base(timeline.end if is_pending else position):
                return repository
        return None

    def _open_timelines(self, stretch: Stretch) -> Iterator[tuple[ArchiveRepository, Timeline]]:
        for repository in self._repositories:
            if stretch.until is not None or repository in (self._repositories[0], self._continuous):
                with contextlib.suppress(*REPOSITORY_ERRORS):
                    opened = repository.open()
                    timeline_id = find_timeline_id(opened, stretch.cluster_id, self._snapshot)
                    if (timeline := compute_window(opened).get_timeline(timeline_id)).bases:
                        yield repository, timeline
