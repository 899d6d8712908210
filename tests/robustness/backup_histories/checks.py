"""Draws a history, and compares each of its times and positions with the model.

1. A restore equals the model, or is refused.
2. What the checked window calls restorable is not refused.
3. What the model knows to be retained, undamaged and unambiguous is called restorable.
4. Unless the user names a cluster, the answer is from the history that lineage_model.py allows.
5. A stop is restorable, unless another history covers it.
6. The status reports a loss only after damage, lost changes or wrong clocks, and always after lost changes.
"""

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from quiesce.errors import QuiesceError, SeveralClusters
from quiesce.records.changes import ChangePosition
from quiesce.records.recovery_target import parse_target
from quiesce.text import format_exact_time
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
from quiesce_coordinator.upkeep.window import describe_timeline
from quiesce_core.repository import RecoveryPoint
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.lineage_rule import LineageRule
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline, compute_window
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.snapshots.targets import resolve_target
from tests.robustness.backup_histories.lineage_model import LineageModel
from tests.robustness.backup_histories.world import (
    RECORD_IDS,
    WINDOW_MS,
    BackupHistory,
    Cluster,
    DamageableObjects,
    Records,
    State,
)
from tests.support.repository.request_pools import run_requests_without_threads

_ROUTINE = {
    "write": 10,
    "archive": 9,
    "back_up": 3,
    "back_up_otherwise": 1,
    "delete_other_snapshot": 1.5,
    "prune": 2,
    "copy": 2,
    "check_repository": 1,
    "announce_promotions": 0.5,
}
_FAULTS = {
    "damage": 4.0,
    "jump_clocks": 2.0,
    "set_back": 2.0,
    "restore_trial": 1.0,
    "lose_changes": 0.5,
    "switch_over": 1.2,
    "fail_over": 1.5,
    "promote_obsolete_standby": 0.6,
    "lose_cluster": 1.0,
    "stop_cluster": 1.5,
}
_STEPS = 40


def run_history(seed: int) -> Counter[str]:
    """Return how often each step and each answer has occurred. Raises AssertionError."""
    steps: list[str] = []
    with patch.object(archive_format, "GROUP_FILES", 3), run_requests_without_threads():
        world = BackupHistory(seed)
        # Swarm testing (Groce et al., 2012): without some kinds of faults, the others reach deeper.
        weights = _ROUTINE | {name: weight for name, weight in _FAULTS.items() if world.random.random() < 0.5}
        checkers = [_Checker(world, site) for site in world.sites]
        try:
            for step in world.random.choices(list(weights), list(weights.values()), k=_STEPS):
                steps.append(step)
                promised = [checker.list_recent_points() for checker in checkers] if step == "prune" else []
                getattr(world, step)()
                assert not promised or promised == [checker.list_recent_points() for checker in checkers]
                if step == "copy":
                    checkers[1].check_holes_are_filled()
                if step not in ("write", "announce_promotions"):
                    checkers[0].check_alarm()
            for checker in checkers:
                checker.check_all()
        except Exception as error:
            error.add_note(f"Steps of seed {seed}: {' '.join(steps)}")
            error.add_note(f"Damaged: {[site.damaged for site in world.sites]}. Wrong clocks: {world.excursions}")
            raise
    return sum((checker.answers for checker in checkers), Counter(steps))


class _Checker:
    def __init__(self, world: BackupHistory, site: DamageableObjects) -> None:
        self.world = world
        self.site = site
        self.lineages = LineageModel(world, site)
        self.answers: Counter[str] = Counter()
        self._restored: dict[tuple[str, ChangePosition], Records] = {}
        # The timelines whose window has begun.
        self._protected_ids: set[str] = set()

    # --- the model

    def list_archived_indexes(self, cluster: Cluster) -> set[int]:
        return {
            index
            for file in cluster.files
            if file.names and self.site.is_intact(file.names[0])
            for index in file.indexes
        }

    def list_good_indexes(self, cluster: Cluster) -> set[int]:
        """Return the log indexes that undamaged changes reach from an undamaged snapshot."""
        archived = self.list_archived_indexes(cluster)
        good = set()
        for snapshot in cluster.snapshots:
            index = snapshot.indexes[0]
            while index in archived and all(map(self.site.is_intact, snapshot.names)):
                good.add(index)
                index += 1
        return good

    def list_recent_points(self) -> list[set[int]]:
        """Return what retention must keep, by the true time. It must not touch timelines that have ended."""
        oldest_ms = self.world.true_ms - WINDOW_MS
        return [
            self.list_good_indexes(cluster)
            & {state.log_index for state in cluster.states if state.true_ms >= oldest_ms or not cluster.is_running}
            for cluster in self.world.clusters
        ]

    def has_all_jumps(self, cluster: Cluster) -> bool:
        """Return whether the repository has the evidence of each jump, and the clocks were right before and after."""
        jumps = {change.position.index for change in cluster.changes if change.event.clock_before_ms}
        ends_right = all(state.shown_ms == state.true_ms for state in (cluster.states[0], cluster.states[-1]))
        return ends_right and jumps <= self.list_archived_indexes(cluster)

    def is_clear_time(self, cluster: Cluster, index: int) -> bool:
        """Return whether no wrong clock has touched the change file with a log index, or its neighbours."""
        [file] = (file for file in cluster.files if index in file.indexes)
        times_ms = [state.true_ms for state in cluster.states if state.log_index in file.indexes]
        return not self.world.excursions or (
            self.has_all_jumps(cluster)
            # A stop between two jumps hides that they cancel out, so more times are doubtful.
            and not cluster.stops
            and all(
                times_ms[-1] + 4_000 < start_ms or times_ms[0] - 6_000 > end_ms + max(error_ms, 0)
                for start_ms, end_ms, error_ms in self.world.excursions
            )
        )

    def list_rivals(self, cluster: Cluster, before: State, after: State) -> list[Cluster]:
        """Return the other clusters that existed during a stop, except for the primaries that the cluster replaced."""
        replaced_ids = {parent.cluster_id for parent in cluster.lineage.ancestors if parent.takeover}
        return [
            other
            for other in self.world.clusters
            if other is not cluster
            and other.states[0].true_ms < after.true_ms
            and before.true_ms < other.states[-1].true_ms
            # Only a snapshot shows who the other cluster is.
            and (other.id not in replaced_ids or not self.site.has_manifest(other))
        ]

    def borders_doubtful_stop(self, cluster: Cluster, state: State) -> bool:
        """Return whether a state is at either end of a stop that may be a gap, which includes its endpoints."""
        good = self.list_good_indexes(cluster) if cluster.stops else set()
        return any(
            self.world.excursions or self.list_rivals(cluster, before, after) or before.log_index not in good
            for before, after in cluster.stops
            if state in (before, after)
        )

    def find_last_stored_index(self, cluster: Cluster) -> int:
        """Return up to where the repository must know of a timeline. A file and its end marker can vanish unseen."""
        has_markers = not any(name.startswith("ends") for name in self.site.damaged)
        known = self.site.ever_stored if has_markers else self.site.objects.keys() - self.site.damaged
        stored = [file for file in cluster.files if file.names and file.names[0] in known]
        stored += (snapshot for snapshot in cluster.snapshots if self.site.is_intact(snapshot.names[0]))
        return max((entry.indexes[-1] for entry in stored), default=0)

    def find_cluster(self, snapshot_id: str) -> Cluster:
        clusters = self.world.clusters
        return next(cluster for cluster in clusters for entry in cluster.snapshots if entry.snapshot_id == snapshot_id)

    # --- the product

    def restore(self, text: str, **options: Any) -> tuple[ResolvedTarget, Records]:
        repository = self.site.repository
        point = resolve_target(repository, parse_target(text), **options)
        if (key := (point.snapshot_id, ChangePosition.from_message(point.position))) not in self._restored:
            opened = RecoveryPoint(repository, repository.read_manifest(point.snapshot_id), until=key[1])
            opened.list_rows("shop")
            records = opened.open_database("shop").get_records(RECORD_IDS)
            self._restored[key] = {(record.cluster, record.position): record.body for record in records}
        return point, self._restored[key]

    def compare(self, text: str, asker: Cluster | None = None, **options: Any) -> QuiesceError | None:
        """Restore a target, and compare it with the model. Return the refusal, if there is one."""
        try:
            point, records = self.restore(text, lineage=asker and asker.lineage, **options)
        except QuiesceError as error:
            self.answers[error.name] += 1
            return error
        self.answers["restored"] += 1
        if point.snapshot_id in self.world.foreign_snapshots:
            assert records == self.world.foreign_snapshots[point.snapshot_id], f"{text} joins two histories"
            return None
        cluster = self.find_cluster(point.snapshot_id)
        target = parse_target(text)
        states = cluster.states
        if target.time_ms:
            expected = [state.records for state in states if state.true_ms <= target.time_ms][-1:]
            if not self.has_all_jumps(cluster):
                # Nothing says which clock was right. The time is then as the clocks showed it.
                expected += (state.records for state in states if 0 <= target.time_ms - state.shown_ms < 2_000)
                expected += (
                    before.records
                    for before, after in cluster.stops
                    if before.shown_ms <= target.time_ms < after.shown_ms
                )
        else:
            index = target.position.index or self.find_last_stored_index(cluster)
            expected = [state.records for state in states if state.log_index == index]
        assert records in expected, f"{text} {options} in {self.site.location} gives wrong records: {point}"
        if not options:
            self.lineages.check_choice(cluster, target, point, asker)
        if target.end and not options and asker is None:
            for other in self.world.clusters:
                left_at = {entry.cluster_id: entry.index for entry in cluster.lineage.ancestors}.get(
                    other.lineage.cluster_id, 0
                )
                is_left = any(other.timeline_id in later.earlier_timelines for later in self.world.clusters)
                is_left |= self.lineages.is_replaced_by(other, cluster)
                # Without any manifest, only the times of an archive can tell that it is newer.
                is_unknown = not self.site.has_manifest(other)
                is_left |= (
                    is_unknown
                    and not left_at
                    and (cluster.is_running or bool(self.world.excursions) or len(self.world.clusters) > 2)
                )
                assert other is cluster or is_left or self.find_last_stored_index(other) <= left_at, "a silent choice"
        return None

    def check_all(self) -> None:
        if self.site.damaged:
            self.check_clusters(is_checked=False)
        self.site.scrub()
        self.check_clusters(is_checked=True)

    def check_clusters(self, *, is_checked: bool) -> None:
        # Nothing changes meanwhile, so the targets can share a window. The status has its own.
        shared = compute_window(self.site.repository)
        own = compute_window(self.site.repository)
        with patch("quiesce_core.repository.snapshots.targets.compute_window", lambda _: shared):
            for cluster in self.world.clusters:
                if cluster.files:
                    self.check_cluster(cluster, own.get_timeline(cluster.timeline_id), is_checked=is_checked)
                    self.check_stops(cluster, is_checked=is_checked)
            if is_checked and len(self.world.clusters) > 1:
                others = [cluster for cluster in self.world.clusters if cluster is not self.world.production]
                for asker in (None, self.world.production, self.world.random.choice(others)):
                    self.check_unnamed_targets(own, asker)
                    self.check_latest(asker)

    def check_unnamed_targets(self, window: RecoveryWindow, asker: Cluster | None) -> None:
        """Ask for each time and position of all clusters, without `--source-cluster`."""
        viewer = asker or self.world.production
        states = [state for cluster in self.world.clusters for state in cluster.states]
        times_ms = {state.true_ms for state in states}
        promised = set[str]()
        # The status of a cluster applies to its own commands, and to a restore if that has no choice.
        is_single = self.lineages.is_single_history()
        if not self.world.excursions and (is_single or (asker and self.has_only_promotions(asker))):
            for status in map(describe_timeline, LineageRule(window).list_history(viewer.lineage)):
                for period in (period for period in status.periods if not period.gap):
                    inner_ms = (time_ms for time_ms in times_ms if period.start_ms <= time_ms <= period.end_ms)
                    promised.update(map(format_exact_time, (period.start_ms, period.end_ms, *inner_ms)))
        if is_single:
            promised.update(self.list_certain_targets(viewer))
        positions = (str(state.log_index) for state in states)
        for text in sorted({"end", *promised, *positions, *map(format_exact_time, times_ms)}):
            error = self.compare(text, asker)
            assert not (error and text in promised), f"{text} must be restorable for {asker and asker.id}, but: {error}"
        self.answers["promised without a name"] += len(promised)

    def has_only_promotions(self, cluster: Cluster) -> bool:
        """Return whether no restore and no rollback has led to a cluster."""
        relatives = [other for other in self.world.clusters if other.id in cluster.lineage.cluster_ids]
        promoted = [entry for entry in self.world.promotions if entry.new.id in cluster.lineage.cluster_ids]
        return len(relatives) == len(promoted) + 1

    def list_certain_targets(self, viewer: Cluster) -> Iterator[str]:
        """Yield what the model knows to be restorable in a history without forks."""
        for cluster in self.world.clusters:
            if cluster.id not in viewer.lineage.cluster_ids:
                continue
            good = self.list_good_indexes(cluster)
            promotions = self.lineages.list_known_promotions(cluster, viewer)
            for promotion in promotions:
                good = {index for index in good if index <= promotion.last.log_index}
            yield from map(str, good)
            if self.world.excursions:
                continue
            for state in cluster.states:
                if {state.log_index, state.log_index + 1} <= good and not self.borders_doubtful_stop(cluster, state):
                    yield format_exact_time(state.true_ms)
            last_index = self.find_last_stored_index(cluster)
            # A repository that knows of lost changes after that index must refuse to call it the end.
            may_end_in_gap = any(not file.names and last_index + 1 in file.indexes for file in cluster.files)
            if not promotions and not self.site.damaged and last_index in good and not may_end_in_gap:
                yield "end"

    def check_latest(self, asker: Cluster | None) -> None:
        try:
            manifest = find_snapshot(self.site.repository, "latest", lineage=asker.lineage if asker else None)
        except QuiesceError:
            is_certain = self.lineages.is_single_history() and self.site.has_manifest(self.world.production)
            if is_certain and not self.site.damaged and (asker is None or asker is self.world.production):
                raise
            return
        if manifest.snapshot_id not in self.world.foreign_snapshots:
            point = ResolvedTarget(position=ChangePosition(manifest.log_position.index).to_message())
            self.lineages.check_choice(self.find_cluster(manifest.snapshot_id), RecoveryTarget(), point, asker)

    def check_cluster(self, cluster: Cluster, timeline: Timeline, *, is_checked: bool) -> None:
        periods = [period for period in describe_timeline(timeline).periods if not period.gap]
        good = self.list_good_indexes(cluster)
        selector = cluster.lineage.cluster_id
        has_sibling = sum(other.lineage.cluster_id == selector for other in self.world.clusters) > 1
        # By target: the snapshot from which the window says that it can be restored.
        targets: dict[str, str | None] = {}
        times_ms = {end_ms for period in periods for end_ms in (period.start_ms, period.end_ms)}
        for state in cluster.states:
            part = timeline.find_base(ChangePosition(state.log_index))
            assert part or state.log_index not in good, f"position {state.log_index} is not called restorable"
            targets[str(state.log_index)] = part.snapshot.snapshot_id if part else None
            times_ms |= {time_ms + state.log_index % 3 - 1 for time_ms in (state.true_ms, state.shown_ms)}
            if self.borders_doubtful_stop(cluster, state):
                continue
            if {state.log_index, state.log_index + 1} <= good and self.is_clear_time(cluster, state.log_index + 1):
                assert any(period.start_ms <= state.true_ms <= period.end_ms for period in periods), (
                    f"{state} is not called restorable"
                )
        for time_ms in sorted(times_ms):
            is_promised = any(period.start_ms <= time_ms <= period.end_ms for period in periods)
            bases = (
                part.snapshot.snapshot_id
                for part in timeline.bases
                if part.span and part.start_ms <= time_ms <= part.end_ms
            )
            targets[format_exact_time(time_ms)] = next(bases) if is_promised else None
        for text, base_id in targets.items():
            error = self.compare(text, source_cluster=selector)
            if isinstance(error, SeveralClusters) and has_sibling and base_id:
                error = self.compare(text, snapshot_id=base_id, source_cluster=selector)
            assert not (is_checked and base_id and error), f"{text} is called restorable, but: {error}"
        self.compare("end")
        error = self.compare("end", source_cluster=selector)
        if is_checked and (offer := re.search(r"`quiesce restore (\S+) --at (\S+)", str(error))):
            assert self.compare(offer[2], snapshot_id=offer[1]) is None, f"the remedy fails: {error}"
        if (
            is_checked
            and not has_sibling
            and not self.world.excursions
            and max(good, default=0) >= max(entry.indexes[-1] for entry in (*cluster.files, *cluster.snapshots))
        ):
            assert error is None or len(self.world.clusters) > 1, f"the end is undamaged, but: {error}"

    def check_stops(self, cluster: Cluster, *, is_checked: bool) -> None:
        """Restore times at the start, in the middle and at the end of each stop."""
        good = self.list_good_indexes(cluster)
        for before, after in cluster.stops:
            rivals = self.list_rivals(cluster, before, after)
            has_archived_rival = any(
                before.true_ms < state.true_ms < after.true_ms and {state.log_index, state.log_index + 1} <= indexes
                for other in rivals
                for indexes in [self.list_good_indexes(other)]
                for state in other.states
            )
            for time_ms in (before.true_ms + 1, (before.true_ms + after.true_ms) // 2, after.true_ms - 1):
                text = format_exact_time(time_ms)
                error = self.compare(text, source_cluster=cluster.id)
                if not is_checked or self.world.excursions:
                    continue
                if has_archived_rival and sum(other.id == cluster.id for other in self.world.clusters) == 1:
                    assert error, f"{text} is restored from a stop that another history covers"
                    self.answers["stop with a rival"] += 1
                elif not rivals and {before.log_index, after.log_index} <= good:
                    assert not error, f"{text} is in a clean stop, but: {error}"
                    self.answers["clean stop"] += 1

    def check_alarm(self) -> None:
        """Compare the alarms about production's window with the model."""
        cluster = self.world.production
        if not cluster.is_archiving:
            return
        window = self.world.assess_window(self.site, cluster)
        alarm = window.gap or window.loss
        has_lost_changes = not all(file.names for file in cluster.files)
        if not (self.site.damaged or has_lost_changes or self.world.excursions):
            assert not alarm, f"a false alarm: {alarm}"
        if cluster.timeline_id in self._protected_ids and not cluster.files[-1].names:
            assert alarm, "changes were lost without an alarm"
        if not window.needs_snapshot:
            self._protected_ids.add(cluster.timeline_id)

    def check_holes_are_filled(self) -> None:
        first = self.world.first
        for cluster in self.world.clusters:
            for snapshot in cluster.snapshots:
                was_pruned = snapshot.names[0] not in {*self.site.objects, *self.site.damaged}
                if all(map(first.is_intact, snapshot.names)) and not was_pruned:
                    assert all(map(self.site.is_intact, snapshot.names)), f"{snapshot} stays damaged"
            names = [name for file in cluster.files for name in file.names]
            oldest = min((name for name in names if name in self.site.objects), default="")
            assert not [
                name for name in names if name > oldest > "" and first.is_intact(name) and not self.site.is_intact(name)
            ]
