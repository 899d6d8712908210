"""The lineage rule: which timelines a command reads when its target is a time, a position, `end` or `latest`.

One repository may contain several related clusters: a primary, its successor, and the clusters of trial restores (see
docs/formats/archive.md, "Terms"). The same time can therefore occur in several histories. The rule is:

1. A cluster's history ends where its successor took over. Later writes are read only if the user specifies its id.
2. Only a promotion with a valid marker creates a successor. A restore never ends the history of its ancestor.
3. If two histories are possible, the command fails with an error that lists both.

The status uses the same rule, so it never offers a time that belongs to a replaced cluster. See docs/decisions/0193.
"""

import contextlib
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from quiesce.caching import cached_attribute
from quiesce.errors import ArchiveGap, ChangesNotArchived, DamagedObject, QuiesceError, SeveralClusters, UnknownSnapshot
from quiesce.records.changes import ChangePosition
from quiesce.text import format_time
from quiesce_core.repository.archive.archive_format import IDLE_FILE_INTERVAL_S
from quiesce_core.repository.archive.promotions import PromotionMarker, PromotionMarkers, list_marked_clusters
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline, compute_window, get_snapshot_position
from quiesce_core.repository.repository import Repository
from quiesce_core.snapshot.lineage import (
    Lineage,
    build_exact_selector,
    build_id_selector,
    format_selector,
    is_timeline_of,
    select_cluster_snapshots,
)
from quiesce_core.snapshot.manifest import Ancestor, Manifest, Takeover

# If the last file of an archive is older than this, no archiver is running.
MAX_IDLE_S = IDLE_FILE_INTERVAL_S + 5


class TimelineEnd(NamedTuple):
    """Where the history of a replaced cluster ends, and which cluster continues it."""

    takeover: Takeover
    successor_id: str


@dataclass(slots=True)
class _Succession:
    """The information about one cluster in a repository's promotion markers."""

    # The valid promotions, by the id of the successor.
    takeovers: dict[str, Takeover] = field(default_factory=dict)
    # The names of the markers that are damaged, or that the snapshots do not confirm.
    invalid_markers: list[str] = field(default_factory=list)
    # The descendants that the cluster saw while it was still the primary.
    trial_ids: set[str] = field(default_factory=set)


class LineageRule:
    """Applies the rule to a recovery window. It reads each marker once. Every method may raise RepositoryUnusable."""

    def __init__(self, window: RecoveryWindow) -> None:
        self.window = window
        self._successions: dict[str, _Succession] = {}

    @classmethod
    def read_for_cluster(cls, repository: Repository, cluster_id: str) -> LineageRule:
        """Return a rule that can only find the end of one cluster. It reads no manifests if there was no promotion."""
        if PromotionMarkers(repository, cluster_id).read_promotions():
            return cls(compute_window(repository))
        return cls(RecoveryWindow(repository, manifests=[], damaged_ids=set(), damaged_manifests={}, timelines={}))

    # --- which markers are valid

    @cached_attribute
    def _ids_with_promotion_markers(self) -> set[str]:
        return {
            cluster_id for repository in self.window.repositories for cluster_id in list_marked_clusters(repository)
        }

    def _get_succession(self, cluster_id: str) -> _Succession:
        if cluster_id not in self._ids_with_promotion_markers:
            return _Succession()
        if cluster_id not in self._successions:
            self._successions[cluster_id] = self._read_succession(cluster_id)
        return self._successions[cluster_id]

    def _read_succession(self, cluster_id: str) -> _Succession:
        succession = _Succession()
        promotions: list[tuple[str, PromotionMarker | None]] = []
        for repository in self.window.repositories:
            markers = PromotionMarkers(repository, cluster_id)
            succession.trial_ids |= markers.list_trials()
            promotions += sorted(markers.read_promotions().items())
        for name, marker in promotions:
            takeover = None if marker is None else self._validate_marker(cluster_id, marker)
            if marker is None or takeover is None:
                succession.invalid_markers.append(name)
                continue
            # A switchover writes two markers, and the standby may apply another file between them.
            known = succession.takeovers.get(marker.successor_id)
            if known is None or known.position < takeover.position:
                succession.takeovers[marker.successor_id] = takeover
        return succession

    def _validate_marker(self, cluster_id: str, marker: PromotionMarker) -> Takeover | None:
        """Return where a marker's successor took over from `cluster_id`, or None if the marker is invalid.

        The marker is checked against *witnesses*: the lineages in the snapshots of the successor and its descendants.
        """
        lineages = map(Lineage.from_manifest, self.window.manifests)
        witnesses = [lineage for lineage in lineages if marker.successor_id in lineage.cluster_ids]
        if not witnesses:
            # The successor has no snapshot here. Trusting the marker can then block a restore, but never select data.
            if marker.takeover is not None and marker.takeover.cluster_id == cluster_id:
                return marker.takeover
            return None

        ancestors: list[Ancestor] = []
        for lineage in witnesses:
            successor_ancestors = lineage.ancestors[lineage.cluster_ids.index(marker.successor_id) :]
            ancestors += (ancestor for ancestor in successor_ancestors if ancestor.cluster_id == cluster_id)
        for ancestor in ancestors:
            if ancestor.takeover is not None:
                return ancestor.takeover
        if ancestors and marker.takeover is None:
            return self._infer_takeover(ancestors[0], marker)
        return None

    def _infer_takeover(self, ancestor: Ancestor, marker: PromotionMarker) -> Takeover | None:
        """Infer the takeover for a marker without one. The manifests beside it record a promotion like a restore.

        Returns None unless the archive proves that ending the history there would hide no write.
        """
        if not marker.signature and any(manifest.authority_fingerprints for manifest in self.window.manifests):
            return None
        position = ChangePosition(ancestor.index)
        timelines = self.window.list_timelines(ancestor.cluster_id)
        if not timelines:
            return None

        timeline = timelines[0]
        archive = timeline.archive
        time_ms = max(timeline.list_times_ms(), default=0)
        with contextlib.suppress(DamagedObject, ChangesNotArchived, ArchiveGap):
            if later_numbers := archive.find_files(position, timeline.end):
                if archive.has_data_changes(position, timeline.end):
                    return None
                time_ms = archive.read_file_header(later_numbers.start).span.after_ms
            return Takeover(ancestor.cluster_id, timeline.id, position.log_index, position.number, time_ms)
        return None

    # --- where a history ends

    def find_end(self, timeline: Timeline, lineage: Lineage | None = None) -> TimelineEnd | None:
        """Return where a promoted standby took over from a timeline, or None if its cluster was not replaced.

        The promotions in `lineage` take precedence over the repository's markers, because a cluster has its own record
        of them.
        """
        ends = []
        if lineage is not None:
            for successor_id, ancestor in zip(lineage.cluster_ids, lineage.ancestors, strict=False):
                if ancestor.takeover is not None and is_timeline_of(timeline.id, ancestor.cluster_id):
                    ends.append(TimelineEnd(ancestor.takeover, successor_id))
        ends = [end for end in ends if not self._was_abandoned_before(timeline, end.takeover)]
        if not ends:
            ends = list(self._iterate_marked_ends(timeline))
        # After two promotions, only the part that both successors received is certain. A successor that followed a
        # different timeline received none of this timeline, so it sorts first.
        return min(ends, key=lambda end: (end.takeover.timeline_id == timeline.id, end.takeover.position), default=None)

    def _iterate_marked_ends(self, timeline: Timeline) -> Iterator[TimelineEnd]:
        """Yield the ends of a timeline according to the valid promotion markers."""
        for cluster_id in self._ids_with_promotion_markers:
            if is_timeline_of(timeline.id, cluster_id):
                for successor_id, takeover in self._get_succession(cluster_id).takeovers.items():
                    if not self._was_abandoned_before(timeline, takeover):
                        yield TimelineEnd(takeover, successor_id)

    def _was_abandoned_before(self, timeline: Timeline, takeover: Takeover) -> bool:
        """Return whether the standby followed a later timeline of the same cluster."""
        return any(
            manifest.timeline_id == takeover.timeline_id and timeline.id in manifest.earlier_timelines
            for manifest in self.window.manifests
        )

    def cut_timeline(self, timeline: Timeline, lineage: Lineage | None = None) -> Timeline:
        """Truncate a timeline at its takeover, if any. Commands read no further unless given the cluster's id."""
        end = self.find_end(timeline, lineage)
        return timeline if end is None else timeline.end_at(end.takeover, end.successor_id)

    def list_history(self, lineage: Lineage) -> list[Timeline]:
        """Return a cluster's timelines, followed by its ancestors' timelines, each truncated at its takeover."""
        return [self.cut_timeline(timeline, lineage) for timeline in self.window.list_timelines(*lineage.cluster_ids)]

    def list_predecessors(self, lineage: Lineage) -> list[Timeline]:
        """Return the timelines that a cluster continues through promotions, newest first, each up to its takeover."""
        predecessors = []
        for ancestor in lineage.ancestors:
            if ancestor.takeover is None:
                break
            timeline = self.window.timelines.get(ancestor.takeover.timeline_id)
            if timeline is not None and timeline.snapshots:
                predecessors.append(self.cut_timeline(timeline, lineage))
        return predecessors

    def is_after_takeover(self, manifest: Manifest, lineage: Lineage | None = None) -> bool:
        """Return whether a replaced cluster made a snapshot after its history had ended."""
        end = self.find_end(self.window.get_timeline(manifest.timeline_id), lineage)
        if end is None:
            return False
        is_followed = manifest.timeline_id == end.takeover.timeline_id
        return not is_followed or get_snapshot_position(manifest) > end.takeover.position

    # --- which histories compete

    def select_timelines(self, selector: str) -> list[Timeline]:
        """Return the timelines of the single history that the `--source-cluster` value selects, newest first.

        An id selects the complete timelines of that cluster. A name, or an empty selector, selects the youngest
        matching cluster and its matching ancestors, each truncated at its takeover. Timelines without a snapshot are
        omitted.

        Raises:
            SeveralClusters: more than one history is possible.
            UnknownSnapshot, DamagedObject: no snapshot of all databases matches the selector.
        """
        window = self.window
        selected = [manifest for manifest in select_cluster_snapshots(window.manifests, selector) if manifest.complete]
        if not selected:
            if window.damaged_manifests:
                raise next(iter(window.damaged_manifests.values()))
            description = f"of all databases of cluster {selector}" if selector else "of all databases"
            raise UnknownSnapshot(snapshot_id=description, repository=window.repository.location)

        lineages = {manifest.cluster_id: Lineage.from_manifest(manifest) for manifest in selected}
        candidates = window.list_timelines(*lineages)
        if is_cluster_selected_by_id(selected, selector):
            return [timeline for timeline in candidates if timeline.snapshots]

        def is_relevant(timeline: Timeline) -> bool:
            # Ignore relatives that the selector does not match. For example, a staging cluster restored from
            # production must not make the name of either one ambiguous.
            if timeline.snapshots:
                return timeline.snapshots[0].cluster_id in lineages
            # Without a snapshot, the cluster's name is unknown, so any archived span counts.
            return bool(timeline.coverage.spans)

        # The youngest cluster has the most selected clusters among its ancestors.
        youngest = max(lineages.values(), key=lambda lineage: len(lineages.keys() & lineage.cluster_ids))
        # Rivals are timelines in its lineage from which a different history may continue.
        rivals = list(filter(is_relevant, self._list_rivals(youngest)))
        names = {lineage.name for lineage in lineages.values()}
        unrelated_ids = lineages.keys() - youngest.cluster_ids
        if rivals or unrelated_ids or len(names) > 1:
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
        """Yield the ancestors that kept running after a descendant started, as production does after a test restore."""
        for number, ancestor in enumerate(lineage.ancestors, 1):
            for timeline in self.window.list_timelines(ancestor.cluster_id):
                if self.window.is_abandoned(timeline):
                    continue
                if self._has_continued(timeline, ancestor, lineage.cluster_ids[:number]):
                    yield timeline

    def _has_continued(self, timeline: Timeline, ancestor: Ancestor, descendant_ids: Sequence[str]) -> bool:
        """Return whether an ancestor's timeline kept advancing independently of the given descendants."""
        succession = self._get_succession(ancestor.cluster_id)
        for successor_id, takeover in succession.takeovers.items():
            if successor_id in descendant_ids:
                return takeover.timeline_id != timeline.id
        if succession.trial_ids.intersection(descendant_ids):
            return True
        has_grown_since_restore = 0 < ancestor.end_index < timeline.end.log_index
        if has_grown_since_restore:
            return True
        # Fall back to timestamps after a salvage, or if a rollback made the ancestor reuse its log indexes.
        was_rolled_back = len(self.window.list_timelines(ancestor.cluster_id)) > 1
        if was_rolled_back or (not ancestor.end_index and timeline.end.log_index > ancestor.index):
            return max(timeline.list_times_ms(), default=0) > self._find_first_time_ms(descendant_ids)
        return False

    def _find_first_time_ms(self, cluster_ids: Sequence[str]) -> float:
        timelines = self.window.list_timelines(*cluster_ids)
        return min((time_ms for timeline in timelines for time_ms in timeline.list_times_ms()), default=math.inf)

    def list_trials(self, cluster_id: str) -> list[Manifest]:
        """Return the snapshots of all clusters that descend from this cluster without having replaced it."""
        successor_ids = self._get_succession(cluster_id).takeovers.keys()
        trials = []
        for manifest in self.window.manifests:
            lineage = Lineage.from_manifest(manifest)
            if lineage.descends_from(cluster_id) and successor_ids.isdisjoint(lineage.cluster_ids):
                trials.append(manifest)
        return trials

    def record_trials(self, cluster_id: str) -> None:
        """Record that a primary was still running after its trials started. An idle archive may not show that yet.

        Raises:
            RepositoryFull: a marker cannot be written.
        """
        trial_ids = {manifest.cluster_id for manifest in self.list_trials(cluster_id)}
        for trial_id in trial_ids - self._get_succession(cluster_id).trial_ids:
            PromotionMarkers(self.window.repository, cluster_id).record_trial(trial_id)

    def list_rival_snapshots(self, lineage: Lineage) -> list[Manifest]:
        """Return the snapshots of related clusters that ran alongside this cluster, and make a restore ambiguous."""
        timelines = self._list_continued_ancestors(lineage)
        continued = [snapshot for timeline in timelines for snapshot in timeline.snapshots]
        namesakes = [snapshot for snapshot in continued if snapshot.cluster_name == lineage.name]
        return [*namesakes, *self.list_trials(lineage.cluster_id)]

    def refuse_invalid_promotion_markers(self, cluster_id: str) -> None:
        """Raise SeveralClusters if an invalid marker makes it unclear where a cluster's history ends."""
        if self._get_succession(cluster_id).invalid_markers:
            raise self.build_choice_error(self.window.list_timelines(cluster_id))

    def refuse_possible_trial(self, cluster_id: str, selector: str) -> None:
        """Raise SeveralClusters unless the repositories show that a restored cluster has replaced its originals.

        They show it if the original had stopped before the restored cluster began to back up, and has no writes that
        the restore left out. An operator settles any other case with an id as `selector`, or with a hand-over.
        """
        if is_cluster_selected_by_id(self.window.manifests, selector):
            return
        snapshot = next(manifest for manifest in reversed(self.window.manifests) if manifest.cluster_id == cluster_id)
        lineage = Lineage.from_manifest(snapshot)
        originals = []
        for number, ancestor in enumerate(lineage.ancestors, 1):
            was_promoted = bool(self._get_succession(ancestor.cluster_id).takeovers)
            if ancestor.is_salvaged or was_promoted or ancestor.cluster_id in snapshot.unrelated_clusters:
                continue
            for timeline in self.window.list_timelines(ancestor.cluster_id)[:1]:
                is_namesake = any(other.cluster_name == lineage.name for other in timeline.snapshots)
                began_ms = self._find_first_time_ms(lineage.cluster_ids[:number])
                if is_namesake and (
                    _may_have_run_at(timeline, began_ms) or _has_writes_after(timeline, ancestor.index)
                ):
                    originals.append(timeline)
        if originals:
            raise self.build_choice_error([*originals, self.window.get_timeline(snapshot.timeline_id)])

    # --- messages

    def build_choice_error(
        self, timelines: Sequence[Timeline], base_ids: dict[Timeline, str] | None = None
    ) -> QuiesceError:
        """Build a SeveralClusters error that explains how to select each of the timelines and their successors.

        `base_ids` maps a timeline to the snapshot from which it can restore the requested target. Successors are
        found through promotion markers, the repository objects that record which standby took over from a cluster.
        """
        base_ids_by_timeline = {timeline.id: base_id for timeline, base_id in (base_ids or {}).items()}
        timeline_ids = [timeline.id for timeline in timelines]
        invalid_markers = []
        for cluster_id in sorted(self._ids_with_promotion_markers):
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
        return SeveralClusters(repository=self.window.repository.location, clusters=choices)

    def _describe_choice(self, timeline_id: str, base_id: str) -> str:
        """Describe how to select one timeline, for the error about an ambiguous restore.

        The result has one of three forms, with facts in parentheses that help the user to choose:

        * "a copy of the repository for ...", if the timeline cannot be restored from this repository.
        * "`source_cluster="X"` (...)", if it is the cluster's only timeline.
        * "snapshot S with the same `at=` (...)" otherwise. S is `base_id`, or the newest snapshot if that is empty.
        """
        window = self.window
        timeline = window.timelines.get(timeline_id)
        if timeline is None or not timeline.bases:
            return f"a copy of the repository for {timeline_id}, which has no usable snapshot here"

        newest_base = timeline.bases[-1]
        lineage = Lineage.from_manifest(newest_base.snapshot)
        facts = f"cluster {lineage.name}, up to {format_time(newest_base.end_ms)}"
        if (end := self.find_end(timeline)) is not None:
            facts += f", replaced by {end.successor_id} at {format_time(end.takeover.time_ms)}"
        selector = build_exact_selector(window.manifests, lineage.cluster_id)
        if selector == lineage.name and lineage.cluster_id in self._ids_with_promotion_markers:
            # The id is also a name, and a name would select the cluster's successors too.
            selector = build_id_selector(lineage.cluster_id)

        # These snapshots carry the timeline's id, but come from a different log than its archive.
        foreign_snapshots = timeline.list_foreign_snapshots()
        if not foreign_snapshots and len(window.list_timelines(lineage.cluster_id)) == 1:
            if lineage.ancestors:
                facts += f", {describe_origin(lineage.ancestors[0])}"
            return f"{format_selector(selector)} ({facts}, newest snapshot {newest_base.snapshot.snapshot_id})"

        # The cluster has several timelines, so only a snapshot id can select one.
        if window.is_abandoned(timeline):
            facts += ", before it was rolled back"
        options = "the same `at=`"
        if lineage.cluster_id in self._ids_with_promotion_markers:
            options += f" and {format_selector(selector)}"
        choice = f"snapshot {base_id or newest_base.snapshot.snapshot_id} with {options} ({facts})"
        if foreign_snapshots:
            choice += f", or snapshot {foreign_snapshots[-1].snapshot_id} alone (it does not match the archive)"
        return choice


def _may_have_run_at(timeline: Timeline, time_ms: float) -> bool:
    """Return whether a timeline's cluster may have been running at a time.

    Only the end of an archive shows that a cluster has stopped, because even an idle cluster adds change files.
    Without continuous backup, a running cluster is as silent between its snapshots as a lost one.
    """
    if not timeline.coverage.spans:
        return True
    stopped_ms = timeline.coverage.spans[-1].until_ms + MAX_IDLE_S * 1000
    has_outlived_archive = stopped_ms <= timeline.snapshots[-1].log_position.time_ms
    return has_outlived_archive or time_ms < stopped_ms


def _has_writes_after(timeline: Timeline, log_index: int) -> bool:
    """Return whether a timeline may contain writes after a log index. The log of an idle cluster advances too."""
    if timeline.end.log_index <= log_index:
        return False
    with contextlib.suppress(DamagedObject, ChangesNotArchived, ArchiveGap):
        return timeline.archive.has_data_changes(ChangePosition(log_index), timeline.end)
    return True


def is_cluster_selected_by_id(manifests: Sequence[Manifest], selector: str) -> bool:
    """Return whether `--source-cluster` specifies exactly one cluster by id. A name also covers its successors."""
    selected = select_cluster_snapshots(manifests, selector)
    cluster_ids = {manifest.cluster_id for manifest in selected}
    return len(cluster_ids) == 1 and selector not in ("", selected[-1].cluster_name)


def describe_origin(parent: Ancestor) -> str:
    """Describe how a cluster was created from its nearest ancestor."""
    verb = "restored" if parent.takeover is None else "promoted"
    return f"{verb} from {parent.cluster_id}"


class SearchScope(NamedTuple):
    """The timelines in which a target is looked up, newest first, and the lineage that they follow, if any."""

    rule: LineageRule
    timelines: list[Timeline]
    lineage: Lineage | None
    # The former primaries of a cluster that was selected by id. They are searched only if `timelines` has no match.
    predecessors: Sequence[Timeline] = ()

    @property
    def searched(self) -> list[Timeline]:
        """The timelines, followed by their predecessors."""
        return [*self.timelines, *self.predecessors]

    @property
    def is_own(self) -> bool:
        """Whether the newest timeline belongs to the calling cluster itself, and not to an ancestor."""
        return self.lineage is not None and is_timeline_of(self.timelines[0].id, self.lineage.cluster_id)


def select_cluster_scope(window: RecoveryWindow, source_cluster: str, lineage: Lineage | None) -> SearchScope:
    """Return the timelines of `lineage` that have snapshots, or else the timelines that `source_cluster` selects."""
    rule = LineageRule(window)
    if lineage:
        timelines = [timeline for timeline in rule.list_history(lineage) if timeline.snapshots]
        if timelines:
            return SearchScope(rule, timelines, lineage)
    timelines = rule.select_timelines(source_cluster)
    predecessors = []
    if is_cluster_selected_by_id(window.manifests, source_cluster):
        predecessors = rule.list_predecessors(Lineage.from_manifest(timelines[0].snapshots[-1]))
    return SearchScope(rule, timelines, lineage=None, predecessors=predecessors)
