"""The lineage rule: which timelines a command reads when it gets a time, a position, `end` or `latest`.

1. The history of a cluster ends where its successor took over. What it wrote later is read only if the user names it.
2. Only a promotion with a valid marker makes a successor. A restore never ends the history of its ancestor.
3. If two histories are possible, the command is refused, and the error lists both.

The status uses the same rule, so it offers no time that belongs to a replaced cluster. See docs/decisions/0193.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from quiesce import reasons
from quiesce.errors import DamagedObject, QuiesceError, UnknownSnapshot, suppress_errors
from quiesce.records.changes import ChangePosition
from quiesce.text import format_time
from quiesce_core.base.cached_attribute import cached_attribute
from quiesce_core.repository.archive.archive_format import IDLE_FILE_INTERVAL_S
from quiesce_core.repository.archive.promotions import PromotionMarker, PromotionMarkers, list_marked_clusters
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline, compute_window, get_snapshot_position
from quiesce_core.repository.repository import Repository
from quiesce_core.snapshot.lineage import (
    Lineage,
    build_exact_selector,
    build_id_selector,
    is_timeline_of,
    select_cluster_snapshots,
)
from quiesce_core.snapshot.manifest import Ancestor, Manifest, Takeover

# An archive whose last file is older has no running archiver.
MAX_IDLE_S = IDLE_FILE_INTERVAL_S + 5


class TimelineEnd(NamedTuple):
    """Where the history of a replaced cluster ends, and which cluster continues it."""

    takeover: Takeover
    successor_id: str


@dataclass(slots=True)
class _Succession:
    """What the markers of a repository say about one cluster."""

    # The valid promotions, by the id of the successor.
    takeovers: dict[str, Takeover] = field(default_factory=dict)
    # The names of the markers that are damaged, or that the snapshots do not confirm.
    invalid_markers: list[str] = field(default_factory=list)
    # The descendants that the cluster has seen while it was the primary.
    trial_ids: set[str] = field(default_factory=set)


class LineageRule:
    """Applies the rule to one repository. It reads each marker once. Every method may raise RepositoryUnusable."""

    def __init__(self, window: RecoveryWindow) -> None:
        self.window = window
        self._successions: dict[str, _Succession] = {}

    @classmethod
    def read_for_cluster(cls, repository: Repository, cluster_id: str) -> LineageRule:
        """Return a rule that only says where one cluster ends. Without a promotion, this needs no manifests."""
        if PromotionMarkers(repository, cluster_id).read_promotions():
            return cls(compute_window(repository))
        return cls(RecoveryWindow(repository, [], set(), {}, {}))

    # --- which markers are valid

    @cached_attribute
    def _marked_ids(self) -> set[str]:
        return list_marked_clusters(self.window.repository)

    def _get_succession(self, cluster_id: str) -> _Succession:
        if cluster_id not in self._marked_ids:
            return _Succession()
        if cluster_id not in self._successions:
            self._successions[cluster_id] = self._read_succession(cluster_id)
        return self._successions[cluster_id]

    def _read_succession(self, cluster_id: str) -> _Succession:
        markers = PromotionMarkers(self.window.repository, cluster_id)
        succession = _Succession(trial_ids=markers.list_trials())
        for name, marker in sorted(markers.read_promotions().items()):
            if marker is None or (takeover := self._validate_marker(cluster_id, marker)) is None:
                succession.invalid_markers.append(name)
                continue
            # A switchover writes two markers, and the standby may apply another file between them.
            known = succession.takeovers.get(marker.successor_id)
            if known is None or known.position < takeover.position:
                succession.takeovers[marker.successor_id] = takeover
        return succession

    def _validate_marker(self, cluster_id: str, marker: PromotionMarker) -> Takeover | None:
        """Return where the successor in a marker took over from a cluster, or None if the marker is invalid."""
        lineages = map(Lineage.from_manifest, self.window.manifests)
        witnesses = [lineage for lineage in lineages if marker.successor_id in lineage.cluster_ids]
        if not witnesses:
            # The successor has no snapshot here, so the marker can only cause refusals.
            if marker.takeover is not None and marker.takeover.cluster_id == cluster_id:
                return marker.takeover
            return None
        ancestors = [
            ancestor
            for lineage in witnesses
            for ancestor in lineage.ancestors[lineage.cluster_ids.index(marker.successor_id) :]
            if ancestor.cluster_id == cluster_id
        ]
        for ancestor in ancestors:
            if ancestor.takeover is not None:
                return ancestor.takeover
        if ancestors and marker.takeover is None:
            return self._infer_takeover(ancestors[0], marker)
        return None

    def _infer_takeover(self, ancestor: Ancestor, marker: PromotionMarker) -> Takeover | None:
        """Return the takeover for the marker of an earlier version, whose manifests look like those after a restore.

        Such a marker counts only if it hides no write.
        """
        if not marker.signature and any(manifest.authority_fingerprints for manifest in self.window.manifests):
            return None
        position = ChangePosition(ancestor.index)
        for timeline in self.window.list_timelines(ancestor.cluster_id)[:1]:
            archive = timeline.archive
            time_ms = max(timeline.list_times_ms(), default=0)
            with suppress_errors(DamagedObject, reasons.changes_not_archived, reasons.archive_gap):
                if later_numbers := archive.find_files(position, timeline.end):
                    if archive.has_data_changes(position, timeline.end):
                        return None
                    time_ms = archive.read_file_header(later_numbers.start).span.after_ms
                return Takeover(ancestor.cluster_id, timeline.id, position.log_index, position.number, time_ms)
        return None

    # --- where a history ends

    def find_end(self, timeline: Timeline, lineage: Lineage | None = None) -> TimelineEnd | None:
        """Return where a timeline ends because its cluster was replaced. None: all of it belongs to the history.

        A cluster knows its own promotions without a marker, so those in `lineage` come first.
        """
        ends = []
        if lineage is not None:
            for successor_id, ancestor in zip(lineage.cluster_ids, lineage.ancestors, strict=False):
                if ancestor.takeover is not None and is_timeline_of(timeline.id, ancestor.cluster_id):
                    ends.append(TimelineEnd(ancestor.takeover, successor_id))
        ends = [end for end in ends if not self._was_left_before(timeline, end.takeover)]
        if not ends:
            ends = [
                TimelineEnd(takeover, successor_id)
                for cluster_id in self._marked_ids
                if is_timeline_of(timeline.id, cluster_id)
                for successor_id, takeover in self._get_succession(cluster_id).takeovers.items()
                if not self._was_left_before(timeline, takeover)
            ]
        # After two promotions, only the part that both successors have is certain.
        return min(ends, key=lambda end: (end.takeover.timeline_id == timeline.id, end.takeover.position), default=None)

    def _was_left_before(self, timeline: Timeline, takeover: Takeover) -> bool:
        """Return whether a timeline is older than the timeline of the same cluster that the standby followed."""
        return any(
            manifest.timeline_id == takeover.timeline_id and timeline.id in manifest.earlier_timelines
            for manifest in self.window.manifests
        )

    def cut_timeline(self, timeline: Timeline, lineage: Lineage | None = None) -> Timeline:
        """Return the part of a timeline that a command reads unless the user names its cluster."""
        end = self.find_end(timeline, lineage)
        return timeline if end is None else timeline.end_at(end.takeover, end.successor_id)

    def list_history(self, lineage: Lineage) -> list[Timeline]:
        """Return the timelines of a cluster, and then those of its ancestors, each up to its takeover."""
        return [self.cut_timeline(timeline, lineage) for timeline in self.window.list_timelines(*lineage.cluster_ids)]

    def is_after_takeover(self, manifest: Manifest, lineage: Lineage | None = None) -> bool:
        """Return whether a replaced cluster made a snapshot after its history had ended."""
        end = self.find_end(self.window.get_timeline(manifest.timeline_id), lineage)
        if end is None:
            return False
        is_followed = manifest.timeline_id == end.takeover.timeline_id
        return not is_followed or get_snapshot_position(manifest) > end.takeover.position

    # --- which histories compete

    def select_timelines(self, selector: str) -> list[Timeline]:
        """Return the one history that `--source-cluster` means, as `list_history` does. Each timeline has a snapshot.

        Raises:
            SeveralClusters: more than one history is possible.
            UnknownSnapshot, DamagedObject: no snapshot of all databases fits the selector.
        """
        window = self.window
        selected = [manifest for manifest in select_cluster_snapshots(window.manifests, selector) if manifest.complete]
        if not selected:
            for damage in window.damaged_manifests.values():
                raise damage
            text = "of all databases" + (f" of cluster {selector}" if selector else "")
            raise UnknownSnapshot(snapshot_id=text, repository=window.repository.location)
        lineages = {manifest.cluster_id: Lineage.from_manifest(manifest) for manifest in selected}
        candidates = window.list_timelines(*lineages)
        if is_cluster_named(selected, selector):
            return [timeline for timeline in candidates if timeline.snapshots]

        def is_relevant(timeline: Timeline) -> bool:
            # A staging cluster descends from production, but does not continue it. Its name selects only itself.
            if timeline.snapshots:
                return timeline.snapshots[0].cluster_id in lineages
            return bool(timeline.outline.spans)

        youngest = max(lineages.values(), key=lambda lineage: len(lineages.keys() & lineage.cluster_ids))
        rivals = list(filter(is_relevant, self._list_rivals(youngest)))
        names = {lineage.name for lineage in lineages.values()}
        if rivals or lineages.keys() - youngest.cluster_ids or len(names) > 1:
            raise self.build_choice_error([*candidates, *rivals])
        return [timeline for timeline in self.list_history(youngest) if timeline.snapshots and is_relevant(timeline)]

    def _list_rivals(self, lineage: Lineage) -> Iterator[Timeline]:
        """Yield the timelines in a lineage from which another history may continue."""
        yield from self._list_continued_ancestors(lineage)
        for cluster_id in lineage.cluster_ids:
            succession = self._get_succession(cluster_id)
            other_successors = succession.takeovers.keys() - lineage.cluster_ids
            if succession.invalid_markers or (other_successors and cluster_id != lineage.cluster_id):
                yield from self.window.list_timelines(cluster_id)

    def _list_continued_ancestors(self, lineage: Lineage) -> Iterator[Timeline]:
        """Yield the ancestors that went on after a descendant began, as production does after a trial restore."""
        for number, ancestor in enumerate(lineage.ancestors, 1):
            for timeline in self.window.list_timelines(ancestor.cluster_id):
                if self.window.is_left(timeline):
                    continue
                if self._has_continued(timeline, ancestor, lineage.cluster_ids[:number]):
                    yield timeline

    def _has_continued(self, timeline: Timeline, ancestor: Ancestor, descendant_ids: Sequence[str]) -> bool:
        succession = self._get_succession(ancestor.cluster_id)
        for successor_id, takeover in succession.takeovers.items():
            if successor_id in descendant_ids:
                return takeover.timeline_id != timeline.id
        if succession.trial_ids.intersection(descendant_ids) or 0 < ancestor.end_index < timeline.end.log_index:
            return True
        # Only the clocks can tell after a salvage, or if the ancestor has used its log indexes twice.
        was_set_back = len(self.window.list_timelines(ancestor.cluster_id)) > 1
        if was_set_back or (not ancestor.end_index and timeline.end.log_index > ancestor.index):
            return max(timeline.list_times_ms(), default=0) > self._find_first_time_ms(descendant_ids)
        return False

    def _find_first_time_ms(self, cluster_ids: Sequence[str]) -> float:
        timelines = self.window.list_timelines(*cluster_ids)
        return min((time_ms for timeline in timelines for time_ms in timeline.list_times_ms()), default=math.inf)

    def list_trials(self, cluster_id: str) -> list[Manifest]:
        """Return the snapshots of the clusters that descend from a cluster, and have not replaced it."""
        successor_ids = self._get_succession(cluster_id).takeovers.keys()
        trials = []
        for manifest in self.window.manifests:
            lineage = Lineage.from_manifest(manifest)
            if lineage.descends_from(cluster_id) and successor_ids.isdisjoint(lineage.cluster_ids):
                trials.append(manifest)
        return trials

    def record_trials(self, cluster_id: str) -> None:
        """Store that a running primary has seen its trials. The archive of an idle cluster may not show that yet.

        Raises:
            RepositoryFull: a marker cannot be written.
        """
        trial_ids = {manifest.cluster_id for manifest in self.list_trials(cluster_id)}
        for trial_id in trial_ids - self._get_succession(cluster_id).trial_ids:
            PromotionMarkers(self.window.repository, cluster_id).record_trial(trial_id)

    def list_strangers(self, lineage: Lineage) -> list[Manifest]:
        """Return the snapshots of relatives that have run beside a running cluster. A restore must then choose."""
        timelines = self._list_continued_ancestors(lineage)
        continued = [snapshot for timeline in timelines for snapshot in timeline.snapshots]
        namesakes = [snapshot for snapshot in continued if snapshot.cluster_name == lineage.name]
        return [*namesakes, *self.list_trials(lineage.cluster_id)]

    def check_markers(self, cluster_id: str) -> None:
        """Raise SeveralClusters if an invalid marker leaves open where the history of a cluster ends."""
        if self._get_succession(cluster_id).invalid_markers:
            raise self.build_choice_error(self.window.list_timelines(cluster_id))

    # --- messages

    def describe_idle_ancestors(self, snapshot: Manifest) -> Iterator[str]:
        """Yield a warning if the cluster of a snapshot began so soon that its ancestor may have been idle, not lost."""
        lineage = Lineage.from_manifest(snapshot)
        for number, ancestor in enumerate(lineage.ancestors, 1):
            was_restored = ancestor.end_index and not self._get_succession(ancestor.cluster_id).takeovers
            if not was_restored or ancestor.cluster_id in snapshot.unrelated_clusters:
                continue
            began_ms = self._find_first_time_ms(lineage.cluster_ids[:number])
            for timeline in self.window.list_timelines(ancestor.cluster_id)[:1]:
                spans = timeline.outline.spans
                is_namesake = any(other.cluster_name == lineage.name for other in timeline.snapshots)
                if is_namesake and spans and began_ms < spans[-1].until_ms + MAX_IDLE_S * 1000:
                    yield (
                        f"this is the history of cluster {lineage.cluster_id}, which was restored from cluster "
                        f"{ancestor.cluster_id} while that cluster may still have been running. If that restore was "
                        f"a trial, use `--source-cluster {build_id_selector(ancestor.cluster_id)}`"
                    )

    def build_choice_error(
        self, timelines: Sequence[Timeline], base_ids: dict[Timeline, str] | None = None
    ) -> QuiesceError:
        """Return the error that says how to choose each timeline. `base_ids` are the snapshots that give the target."""
        base_ids_by_timeline = {timeline.id: base_id for timeline, base_id in (base_ids or {}).items()}
        timeline_ids = [timeline.id for timeline in timelines]
        invalid_markers = []
        for cluster_id in sorted(self._marked_ids):
            if any(is_timeline_of(timeline.id, cluster_id) for timeline in timelines):
                succession = self._get_succession(cluster_id)
                timeline_ids += succession.takeovers
                invalid_markers += succession.invalid_markers
        choices = ", or ".join(
            self._describe_choice(timeline_id, base_ids_by_timeline.get(timeline_id, ""))
            for timeline_id in dict.fromkeys(timeline_ids)
        )
        if invalid_markers:
            choices += (
                f". A standby may have taken over, but the promotion marker {invalid_markers[0]} is damaged, or the "
                "snapshots do not confirm it"
            )
        return reasons.several_clusters(repository=self.window.repository.location, clusters=choices)

    def _describe_choice(self, timeline_id: str, base_id: str) -> str:
        window = self.window
        timeline = window.timelines.get(timeline_id)
        if timeline is None or not timeline.ranges:
            return f"a copy of the repository for {timeline_id}, which has no usable snapshot here"
        last = timeline.ranges[-1]
        lineage = Lineage.from_manifest(last.snapshot)
        facts = f"cluster {lineage.name}, up to {format_time(last.end_ms)}"
        if (end := self.find_end(timeline)) is not None:
            facts += f", replaced by {end.successor_id} at {format_time(end.takeover.time_ms)}"
        selector = build_exact_selector(window.manifests, lineage.cluster_id)
        if selector == lineage.name and lineage.cluster_id in self._marked_ids:
            selector = build_id_selector(lineage.cluster_id)
        foreign = timeline.list_foreign_snapshots()
        if not foreign and len(window.list_timelines(lineage.cluster_id)) == 1:
            if lineage.ancestors:
                facts += f", {describe_origin(lineage.ancestors[0])}"
            return f"--source-cluster {selector} ({facts}, newest snapshot {last.snapshot.snapshot_id})"
        if window.is_left(timeline):
            facts += ", before it was set back"
        options = "the same `--at`"
        if lineage.cluster_id in self._marked_ids:
            options += f" and --source-cluster {selector}"
        choice = f"snapshot {base_id or last.snapshot.snapshot_id} with {options} ({facts})"
        if foreign:
            choice += f", or snapshot {foreign[-1].snapshot_id} alone (it does not fit the archive)"
        return choice


def is_cluster_named(manifests: Sequence[Manifest], selector: str) -> bool:
    """Return whether `--source-cluster` names one cluster by its id. A name also stands for its successors."""
    selected = select_cluster_snapshots(manifests, selector)
    cluster_ids = {manifest.cluster_id for manifest in selected}
    return len(cluster_ids) == 1 and selector not in ("", selected[-1].cluster_name)


def describe_origin(parent: Ancestor) -> str:
    """Return how a cluster came from its nearest ancestor."""
    verb = "restored" if parent.takeover is None else "promoted"
    return f"{verb} from {parent.cluster_id}"
