"""Clusters, clocks and two repositories. All that touches a repository is the product's code.

The objects are in memory, and so are the records. The model is `Cluster.states`, `BackupHistory.promotions`,
and the notes of `DamageableObjects`.
"""

import asyncio
import contextlib
import copy
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from typing import Any, NamedTuple

from msgspec.structs import replace

from dev.harness.archives import MemoryObjects
from quiesce.errors import DamagedObject
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.v1.changes_pb2 import (
    CLUSTER_ROLE_PRIMARY,
    ArchiveCursor,
    Change,
    Replication,
    StandbySource,
    WatchResponse,
)
from quiesce.v1.databases_pb2 import DATABASE_STATE_ONLINE, Database, RecordCluster
from quiesce_coordinator.cluster_state.change_log import has_diverged
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.upkeep import pruner
from quiesce_coordinator.upkeep.window import WindowRequirement, WindowState, assess_window
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd
from quiesce_core.repository.archive.coverage import summarize_full_groups
from quiesce_core.repository.archive.lineage_rule import LineageRule
from quiesce_core.repository.archive.promotions import PromotionMarker, PromotionMarkers
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.repository.maintenance.archive_upkeep import copy_archive
from quiesce_core.repository.maintenance.copying import copy_snapshot, heal_copy
from quiesce_core.repository.maintenance.damage import scrub_repository
from quiesce_core.repository.removal import remove_snapshot
from quiesce_core.repository.repository import list_snapshot_objects
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.checksums import RecordTally
from quiesce_core.snapshot.lineage import Lineage, build_takeover
from quiesce_core.snapshot.manifest import ManifestPosition, build_snapshot_id
from quiesce_node.state import change_log
from quiesce_node.store.change_log import ChangeLogState, build_change_log_status
from tests.support.coordinator.specs import make_rules
from tests.support.nodes.snapshots import MemoryStore, take_snapshot

START_MS = 1_700_000_000_000
WINDOW_MS = 15_000
_MAX_CLUSTERS = 4
_CONTINUOUS_POLICY = "nightly"
RECORD_IDS = [(cluster, position) for cluster in (3, 4, 5) for position in (0, 1)]
Records = dict[tuple[int, int], bytes]


class DamageableObjects(MemoryObjects):
    """The objects of a repository, and which of them the history has damaged."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.damaged: set[str] = set()
        self.ever_stored: set[str] = set()

    def is_intact(self, name: str) -> bool:
        return name in self.objects and name not in self.damaged

    def has_manifest(self, cluster: Cluster) -> bool:
        return any(self.is_intact(snapshot.names[0]) for snapshot in cluster.snapshots)

    def replace(self, name: str, data: bytes) -> None:
        super().replace(name, data)
        self.damaged.discard(name)
        self.ever_stored.add(name)

    def scrub(self) -> None:
        for part in range(3):
            scrub_repository(compute_window(self.repository), part, part + 1, 3)


class State(NamedTuple):
    """The records after a log entry, with the true time and the time on the clocks of the nodes."""

    log_index: int
    true_ms: int
    shown_ms: int
    records: Records


class Stored(NamedTuple):
    """A snapshot or a change file: the log indexes that it covers, and its objects. A gap has none."""

    indexes: range
    names: list[str]
    snapshot_id: str = ""
    # For a change file: it has all changes before this time.
    until_ms: int = 0
    # For a snapshot: the policy that took it, if any.
    policy: str = ""


@dataclass
class Cluster:
    """One timeline. It also stands in for the working state of the change log, and for a client."""

    lineage: Lineage
    timeline_id: str
    store: MemoryStore
    state: Any
    earlier_timelines: list[str] = field(default_factory=list)
    changes: list[Change] = field(default_factory=list)
    states: list[State] = field(default_factory=list)
    files: list[Stored] = field(default_factory=list)
    snapshots: list[Stored] = field(default_factory=list)
    end: ArchiveEnd | None = None
    is_running: bool = True
    accepts_writes: bool = True
    # For each stop: the states before and after it.
    stops: list[tuple[State, State]] = field(default_factory=list)

    @property
    def id(self) -> str:
        return self.lineage.cluster_id

    @property
    def is_archiving(self) -> bool:
        return self.is_running and self.end is not None

    @property
    def pending(self) -> Cluster:
        return self

    admin = pending

    def put(self, _family: object, _key: bytes, value: bytes) -> None:
        self.changes.append(Change.FromString(value))

    def set_change_log(self, state: ChangeLogState) -> None:
        self.state.change_log = state

    def list_changes(self, after: ChangePosition) -> list[Change]:
        return [change for change in self.changes if ChangePosition.from_message(change.position) > after]

    async def watch_all(self, after: WatchToken | None) -> AsyncIterator[WatchResponse]:
        token = WatchToken(self.lineage.cluster_id, ChangePosition(self.store.index)).to_message()
        yield WatchResponse(changes=self.list_changes(after.position) if after else [], token=token)


class Promotion(NamedTuple):
    """The cluster `new` began with the state `last` of `old`. Only the product reads `marker`."""

    old: Cluster
    new: Cluster
    last: State
    marker: PromotionMarker
    marker_names: list[str]


def _follow_archive(primary: Cluster, last_file: Stored) -> Replication:
    """Return the state of a standby that was promoted after it had applied a file."""
    source = StandbySource(cluster_id=primary.id, timeline_id=primary.timeline_id)
    cursor = ArchiveCursor(position=ChangePosition(last_file.indexes[-1]).to_message(), time_ms=last_file.until_ms)
    return Replication(role=CLUSTER_ROLE_PRIMARY, source=source, cursor=cursor)


def _build_owner(cluster: Cluster) -> pruner.SnapshotOwner:
    spec = make_rules(keep_last=1, continuous_ms=WINDOW_MS)
    return pruner.SnapshotOwner(cluster.id, spec, LineageDecisions(timeline=cluster.timeline_id))


def _create_store() -> MemoryStore:
    store = MemoryStore()
    clusters = [RecordCluster(id=number, name=f"c{number}", next_position=2) for number in (3, 4, 5)]
    store.add_database(Database(name="shop", state=DATABASE_STATE_ONLINE, clusters=clusters))
    return store


class BackupHistory:
    """Each public method without arguments is a step that a history can draw."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.sites = self.first, self.second = DamageableObjects("first"), DamageableObjects("second")
        self.true_ms = START_MS
        self.node_error_ms = 0
        self.archiver_error_ms = 0
        # For each time with wrong clocks: its true start and end, and the error.
        self.excursions: list[list[int]] = []
        self.clusters: list[Cluster] = []
        # By id: the records of snapshots that a cluster has put into the timeline from which it was rolled back.
        self.foreign_snapshots: dict[str, Records] = {}
        self._old_disk: Cluster | None = None
        self.promotions: list[Promotion] = []
        # The clusters that kept running after a restore, each with its trial cluster.
        self.trials: list[tuple[Cluster, Cluster]] = []
        # The ids of the trial clusters that their original has seen, by the location of the repository.
        self.seen_trials: dict[str, set[str]] = {site.location: set() for site in self.sites}
        # The last assessment of each window, by the location of the repository and the timeline id.
        self._windows: dict[tuple[str, str], WindowState] = {}
        self.production = self._start_cluster(Lineage("aaaa", "shop"), _create_store())
        self._begin_archive(self.production)

    def _start_cluster(self, lineage: Lineage, store: MemoryStore) -> Cluster:
        position = ChangePosition(store.index)
        now_ms = self.true_ms + self.node_error_ms
        log = ChangeLogState(position, position, position, time_ms=now_ms, clock_ms=now_ms)
        state = SimpleNamespace(change_log=log, log_time_ms=now_ms, databases=None)
        self.clusters.append(cluster := Cluster(lineage, lineage.cluster_id, store, state))
        self._tick()
        return cluster

    def _open_archive(self, cluster: Cluster) -> Archive:
        archive = Archive(self.first.repository, cluster.timeline_id, lambda: self.true_ms + self.archiver_error_ms)
        archive.are_nodes_behind = self.node_error_ms < self.archiver_error_ms
        return archive

    def _begin_archive(self, cluster: Cluster) -> None:
        self._tick()
        cluster.end = self._open_archive(cluster).start(
            ChangePosition(cluster.store.index), cluster.state.change_log.time_ms
        )
        if self.random.random() < 0.3:
            # Another policy is faster, so the archive's first base is not the continuous policy's own snapshot.
            self._back_up(cluster, "other")
            self._archive(cluster)
        self._back_up(cluster)
        self._archive(cluster)

    def _choose_cluster(self) -> Cluster:
        return self.random.choice([cluster for cluster in self.clusters if cluster.is_running])

    def _choose_archiving_cluster(self) -> Cluster | None:
        """A promoted cluster has no backups until an operator resumes its policy."""
        cluster = self._choose_cluster()
        if not cluster.is_archiving and self.random.random() < 0.4:
            self._begin_archive(cluster)
        return cluster if cluster.is_archiving else None

    def _tick(self, *, jumped: bool = False) -> None:
        """Let time pass, and add an entry to the log of each running cluster."""
        self.true_ms += (elapsed_ms := self.random.randrange(400, 2_000))
        shown_ms = self.true_ms + self.node_error_ms
        cluster: Any
        for cluster in (cluster for cluster in self.clusters if cluster.is_running):
            cluster.store.index += 1
            cluster.state.log_time_ms = log_ms = max(cluster.state.log_time_ms + elapsed_ms, shown_ms)
            command = Command(time_ms=log_ms, clock_lead_ms=log_ms - shown_ms, clock_jumped=jumped)
            change_log.advance_time(cluster, command, cluster.store.index, 0)
            records = {key[1:]: record[2] for key, record in cluster.store.records.items()}
            cluster.states.append(State(cluster.store.index, self.true_ms, shown_ms, records))

    def write(self, cluster: Cluster | None = None) -> None:
        self._tick()
        cluster = cluster or self._choose_cluster()
        rid = self.random.choice(RECORD_IDS)
        if not cluster.accepts_writes:
            return
        store = cluster.store
        records = cluster.states[-1].records
        body = None if records.pop(rid, None) and self.random.random() < 0.3 else b'{"at":%d}' % self.true_ms
        records.update({rid: body} if body else {})
        store.index -= 1
        store.put(1, *rid, body)
        count, checksum = store.read_tallies(store.definitions[0]).get(rid[0], RecordTally())
        change = Change(
            time_ms=cluster.state.change_log.time_ms, database_id=1, database="shop", statement_id=store.index
        )
        change.position.index, version = store.index, store.last_versions[1, *rid]
        change.clusters.add(
            cluster=rid[0], positions=rid[1:], versions=[version], kinds=[1 if body else 0], created=[False],
            bodies=[body or b""], next_position=2, records=count, checksum=checksum,
        )  # fmt: skip
        cluster.changes.append(change)

    def archive(self) -> None:
        if cluster := self._choose_archiving_cluster():
            self._archive(cluster)

    def lose_changes(self) -> None:
        if cluster := self._choose_archiving_cluster():
            self._archive(cluster, is_gap=True)

    def _archive(self, cluster: Cluster, *, is_gap: bool = False) -> None:
        self._tick()
        archive = self._open_archive(cluster)
        end = cluster.end
        log = cluster.state.change_log
        until = ChangePosition(cluster.store.index)
        assert end is not None
        if not any(name.startswith(storage.ARCHIVE_ENDS) for name in self.first.damaged):
            assert archive.read_end() == end, "a new archiver would not continue where this one ends"
        if is_gap:
            cluster.end = archive.append_gap(end, until, log.time_ms, "the change log was full")
        else:
            cluster.end = archive.append(end, cluster.list_changes(end.position), until, log.time_ms)
        names = [] if is_gap else [archive.format_name(cluster.end.number)]
        indexes = range(end.position.log_index + 1, until.log_index + 1)
        cluster.files.append(Stored(indexes, names, until_ms=cluster.end.time_ms))
        cluster.set_change_log(replace(log, archived=until))
        summarize_full_groups(archive)

    def back_up(self) -> None:
        if cluster := self._choose_archiving_cluster():
            self._back_up(cluster)

    def back_up_otherwise(self) -> None:
        """Take a snapshot with a second policy, or without a policy."""
        if cluster := self._choose_archiving_cluster():
            self._back_up(cluster, self.random.choice(("other", "")))

    def delete_other_snapshot(self) -> None:
        """Delete a snapshot that the continuous policy did not take, as its own policy or an operator would."""
        site = self.random.choice(self.sites)
        snapshots = self._choose_cluster().snapshots
        if others := [entry for entry in snapshots if entry.policy != _CONTINUOUS_POLICY]:
            remove_snapshot(
                site.repository, self.random.choice(others).snapshot_id, lambda _: None, now_ms=self.true_ms
            )

    def _back_up(self, cluster: Any, policy: str = _CONTINUOUS_POLICY) -> None:
        self._tick()
        index = cluster.store.index
        lineage = cluster.lineage
        change_log.record_command(cluster, Command(checkpoint={}), ChangePosition(index, 0), cluster.state, {})
        snapshot_id = build_snapshot_id(self.true_ms + self.archiver_error_ms, self.true_ms - START_MS)
        draft, _ = take_snapshot(
            cluster.store, self.first.repository, snapshot_id, cluster_id=lineage.cluster_id, publish=False
        )
        manifest = replace(
            draft, log_position=ManifestPosition(2, index, self.true_ms + self.node_error_ms, 5), policy=policy,
            checkpoint_log_time_ms=cluster.state.log_time_ms, timeline=cluster.timeline_id, cluster_name=lineage.name,
            earlier_timelines=cluster.earlier_timelines, ancestors=list(lineage.ancestors),
        )  # fmt: skip
        self.first.repository.publish_manifest(manifest)
        names = [storage.format_manifest_name(snapshot_id), *list_snapshot_objects(manifest)]
        cluster.snapshots.append(Stored(range(index, index + 1), names, snapshot_id, policy=policy))

    def prune(self) -> None:
        cluster = self._choose_cluster()
        repository = self.random.choice(self.sites).repository
        if not cluster.is_archiving:
            return
        constraints = pruner.CopyConstraints()
        owner = _build_owner(cluster)
        now_ms = self.true_ms + min(self.node_error_ms, self.archiver_error_ms)
        # Retention trusts a snapshot until a check has found its damage.
        for site in self.sites:
            site.scrub()
        plan = pruner.plan_repository_retention(repository, owner, constraints, now_ms)
        kept_ids = [decision.snapshot_id for decision in plan if decision.keep]
        for decision in reversed(plan):
            if not decision.keep:
                pruner.remove_expired_snapshot(repository, owner, constraints, decision.snapshot_id, kept_ids, now_ms)
        pruner.prune_change_files(repository, owner, now_ms)

    def assess_window(self, site: DamageableObjects, cluster: Cluster) -> WindowState:
        """Assess a window as the coordinator of a cluster does. This is not a step."""
        key = site.location, cluster.timeline_id
        timeline = compute_window(site.repository).get_timeline(cluster.timeline_id)
        requirement = WindowRequirement(window_ms=WINDOW_MS, is_owned=_build_owner(cluster).owns_snapshot)
        self._windows[key] = assess_window(self._windows.get(key, WindowState(site.location, 0)), timeline, requirement)
        return self._windows[key]

    def copy(self) -> None:
        source = self.first.repository
        target = self.second.repository
        for manifest in source.list_snapshots(lambda _: None):
            if storage.format_manifest_name(manifest.snapshot_id) not in self.second.ever_stored:
                with contextlib.suppress(DamagedObject):
                    copy_snapshot(source, target, manifest)
        vanished_ids = list(filter(None, map(storage.parse_manifest_name, self.second.damaged)))
        # A scrub reads the packs of a snapshot only after its manifest is back.
        for _ in range(2):
            for cluster in self.clusters:
                with contextlib.suppress(DamagedObject):
                    copy_archive(Archive(source, cluster.timeline_id), Archive(target, cluster.timeline_id))
            self.second.scrub()
            heal_copy(source, compute_window(target), vanished_ids, Throttle(0))

    def restore_trial(self) -> None:
        """Restore production into a cluster that goes on writing. Production may be lost at that moment."""
        if len(self.clusters) < _MAX_CLUSTERS and self.production.is_archiving:
            old = self.production
            self._archive(old)
            lineage = old.lineage.derive_descendant(f"bbb{len(self.clusters)}", old.store.index, "", old.store.index)
            store = copy.deepcopy(old.store)
            old.is_running = self.random.random() < 0.6
            store.index += 10**9
            trial = self._start_cluster(lineage, store)
            self._begin_archive(trial)
            if old.is_running:
                self.trials.append((old, trial))
            else:
                self.production = trial
                self._old_disk = None

    def check_repository(self) -> None:
        """Let the coordinator of production look at a repository, as it does for `quiesce status`."""
        site = self.random.choice(self.sites)
        if self.production.is_archiving:
            LineageRule(compute_window(site.repository)).record_trials(self.production.id)
            for original, trial in self.trials:
                if original is self.production and site.has_manifest(trial):
                    self.seen_trials[site.location].add(trial.id)

    def switch_over(self) -> None:
        """Demote production, and promote a standby that has all its writes. The old primary keeps running."""
        old = self.production
        if len(self.clusters) >= _MAX_CLUSTERS or not old.is_archiving:
            return
        old.accepts_writes = False
        self._archive(old)
        demotion = old.files[-1]
        if self.random.random() < 0.3:
            # The standby applies an idle file between its first marker and its change of the role.
            self._archive(old)
        site = self.random.choice(self.sites)
        if site is self.second:
            self.copy()
        promotion = self._promote(old, old.files[-1])
        position = ChangePosition(demotion.indexes[-1])
        marker = replace(promotion.marker, takeover=build_takeover(_follow_archive(old, demotion)))
        PromotionMarkers(site.repository, old.id).put(marker, position)
        promotion.marker_names.append(f"promotions/{old.id}/{position}.json")

    def fail_over(self) -> None:
        """Promote a standby that may lag. The old primary is lost, or is fenced, or keeps writing."""
        old = self.production
        if self._force_promotion(old):
            old.is_running &= self.random.random() < 0.75
            old.accepts_writes = self.random.random() < 0.7

    def promote_obsolete_standby(self) -> None:
        """Promote a standby of a cluster that has a successor already, or that was restored or rolled back."""
        if others := [cluster for cluster in self.clusters if cluster is not self.production]:
            self._force_promotion(self.random.choice(others))

    def _force_promotion(self, old: Cluster) -> bool:
        site = self.random.choice(self.sites)
        files = [file for file in old.files if file.names and file.names[0] in site.ever_stored]
        if len(self.clusters) >= _MAX_CLUSTERS or not files:
            return False
        self._promote(old, self.random.choice(files[-2:]))
        return True

    def _promote(self, old: Cluster, last_file: Stored) -> Promotion:
        [last] = (state for state in old.states if state.log_index == last_file.indexes[-1])
        store = _create_store()
        for rid, body in last.records.items():
            store.put(1, *rid, body)
        seed_index = old.files[0].indexes[-1]
        store.index = seed_index + 10**9
        replication = _follow_archive(old, last_file)
        seeded = old.lineage.derive_descendant(f"ccc{len(self.clusters)}", seed_index, "", seed_index)
        new = self._start_cluster(seeded.advance_ancestor(replication), store)
        marker = PromotionMarker(new.id, takeover=build_takeover(replication))
        promotion = Promotion(old, new, last, marker, [f"promotions/{old.id}/{new.id}.json"])
        self.promotions.append(promotion)
        self.production = new
        self._old_disk = None
        self.announce_promotions()
        return promotion

    def announce_promotions(self) -> None:
        """Write the markers that are missing, except in a repository that is unreachable at this moment."""
        for site in self.sites:
            if self.random.random() < 0.8:
                for promotion in self.promotions:
                    with contextlib.suppress(DamagedObject):
                        PromotionMarkers(site.repository, promotion.old.id).put(promotion.marker)

    def stop_cluster(self) -> None:
        """Stop all clusters for minutes, and start them again. One may stop earlier, while the others still write."""
        cluster = self._choose_cluster()
        stopped = [other for other in self.clusters if other.is_running]
        others = [other for other in stopped if other is not cluster]
        downtime_ms = self.random.choice((70_000, 1_500_000))
        if others and self.random.random() < 0.5:
            cluster.is_running = False
            for _ in range(3):
                self.true_ms += 2_000
                self.write(self.random.choice(others))
            cluster.is_running = True
        last_states = [other.states[-1] for other in stopped]
        self.true_ms += downtime_ms
        self._tick()
        for other, last_state in zip(stopped, last_states, strict=True):
            other.stops.append((last_state, other.states[-1]))

    def lose_cluster(self) -> None:
        if sum(cluster.is_running for cluster in self.clusters) > 1:
            self._choose_cluster().is_running = False

    def set_back(self) -> None:
        """Copy the disks of production. The next time, start from that copy, and confirm a new lineage."""
        if not self.production.is_archiving:
            return
        lost = self.production
        cluster = self._old_disk
        self._old_disk = None
        if cluster is None or len(self.clusters) > 2:
            self._old_disk = copy.deepcopy(lost)
            return
        self.write(lost)
        self._archive(lost)
        lost.is_running = False
        self.production = cluster
        self.clusters.append(cluster)
        for _ in range(self.random.randrange(8)):
            self.write(cluster)

        async def run(call: Callable[[], Any]) -> Any:
            return call()

        client: Any = cluster
        status = build_change_log_status(cluster.state.change_log)
        archive = self._open_archive(lost)
        assert lost.end is not None
        assert asyncio.run(has_diverged(client, cluster.lineage.cluster_id, status, archive, lost.end, run))
        if cluster.store.index < lost.store.index - 1 and self.random.random() < 0.5:
            # As if the backup had gone to another repository, and an operator had copied it.
            self._back_up(cluster)
            self.foreign_snapshots[cluster.snapshots[-1].snapshot_id] = cluster.states[-1].records
        cluster.earlier_timelines = [*lost.earlier_timelines, lost.timeline_id]
        cluster.timeline_id = f"{lost.lineage.cluster_id}_{len(self.clusters)}"
        cluster.files = []
        cluster.snapshots = []
        cluster.stops = []
        self._begin_archive(cluster)

    def jump_clocks(self) -> None:
        """Make the clocks of the nodes, of the coordinator or of all wrong. The next time, correct them."""
        old_error_ms = self.node_error_ms
        if self.node_error_ms or self.archiver_error_ms:
            self.node_error_ms = self.archiver_error_ms = 0
            self.excursions[-1][1] = self.true_ms
        else:
            error_ms = self.random.choice((-1, 1)) * self.random.choice((9_000, 20_000, 7_200_000, 30 * 86_400_000))
            self.node_error_ms, self.archiver_error_ms = self.random.choice(
                ((error_ms, error_ms), (error_ms, error_ms), (error_ms, 0), (0, error_ms))
            )
            self.excursions.append([self.true_ms, 1 << 62, error_ms])
        self._tick(jumped=old_error_ms != self.node_error_ms)

    def damage(self) -> None:
        site = self.random.choice(self.sites)
        folders = ["snapshots", "packs", "tables", "summaries", "ends", "starts", "promotions"]
        folder = self.random.choice(["changes"] * 5 + folders)
        if names := [info.name for info in site.list_objects(folder) if site.is_intact(info.name)]:
            name = self.random.choice([*names, names[-1]])
            kind = self.random.choice(("vanish", "empty", "flip"))
            data = bytearray(site.objects.pop(name))
            data[int(self.random.random() * len(data))] ^= 1 << self.random.randrange(8)
            site.damaged.add(name)
            if kind != "vanish":
                site.objects[name] = bytes(data) if kind == "flip" else b""
