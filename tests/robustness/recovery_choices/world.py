"""The sites of one history, what their operators do, and the facts that result from it."""

import asyncio
import json
import math
from collections import Counter
from collections.abc import Iterable
from datetime import timedelta
from pathlib import Path
from random import Random
from typing import Any

from quiesce.errors import LineageConflict, PolicyNotResumed, RepositoryOfOriginal
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce.v1.records_pb2 import Record
from quiesce_coordinator.upkeep.copier import Copier
from quiesce_coordinator.upkeep.expiry import Expirer
from quiesce_coordinator.upkeep.pruner import Pruner
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.snapshot.lineage import Lineage
from tests.robustness.recovery_choices.facts import Cluster, Contents, Facts, Mark, Records, Snapshot, Span, State
from tests.support.cluster.sites import Site
from tests.support.nodes import entries
from tests.support.nodes.changes import read_changes

DATABASE = "shop"
CLASS = "Item"
REPOSITORIES = ("default", "offsite")
POLICIES = ("nightly", "hourly")
# Each step is followed by this pause, so that a time can refer to the state after any of them.
STEP_MS = 700
_LABELS = ("before-migration", "v1.4.2")
_LABEL_DAYS = 14
# The history takes its backups itself.
_NEVER = "0 0 1 1 *"


def decode_records(class_names: Iterable[str], records: Iterable[Record]) -> Records:
    documents = [json.loads(record.body) for record in records]
    items = {document["name"]: document["value"] for document in documents if document.get("@class") == CLASS}
    return items if CLASS in class_names else None


def read_records(site: Site) -> Records:
    stored = site.cluster.databases[DATABASE]
    return decode_records((class_.name for class_ in stored.definition.classes), stored.records.values())


class World:
    """`running` has the clusters that are not lost. The methods in the second part are the steps of one of them."""

    def __init__(self, seed: int, directory: Path) -> None:
        self.random = Random(seed)
        self.facts = Facts()
        self.addresses = {name: str(directory / name) for name in REPOSITORIES}
        for address in self.addresses.values():
            open_repository(address, create=True)
        self.running: dict[Cluster, Site] = {}
        self.events = Counter[str]()
        self.log: list[str] = []
        self._directory = directory
        self._sites: list[Site] = []
        self._last_value = 0

    def create_site(self) -> Site:
        self._sites.append(site := Site(self._directory / f"site-{len(self._sites)}", self.addresses))
        return site

    async def found_production(self) -> Cluster:
        site = self.create_site()
        await site.found(Lineage("production", "shop"))
        await site.client.raw.create_database(DATABASE)
        await site.client.raw.alter_schema(DATABASE, [entries.new_class(CLASS)])
        cluster = await self.add_cluster(site)
        is_continuous = self.random.random() < 0.75
        window = timedelta(seconds=self.random.choice((1, 3_600))) if is_continuous else None
        await self._create_policy(cluster, POLICIES[0], "default", continuous=window)
        await self.write(cluster)
        return cluster

    async def add_cluster(self, site: Site, **origin: Any) -> Cluster:
        state = State(site.cluster.replica.state.applied[0], clock_ms(), read_records(site))
        cluster = Cluster(site.cluster.lineage.cluster_id, [state], **origin)
        self.facts.clusters.append(cluster)
        self.running[cluster] = site
        await self._note_policies(cluster)
        return cluster

    async def lose(self, cluster: Cluster) -> None:
        await self.running.pop(cluster).stop()
        cluster.lost_ms = clock_ms()

    async def close(self) -> None:
        for site in self._sites:
            await site.stop()

    async def skip_time(self, seconds: float) -> None:
        """Stop all coordinators meanwhile, because even their idle work would take too long."""
        for site in self.running.values():
            await site.stop()
        loop: Any = asyncio.get_running_loop()
        loop.skip(seconds)
        for site in self.running.values():
            await site.start()
        await asyncio.sleep(STEP_MS / 1000)
        for cluster in self.running:
            await self.check_repositories(cluster)

    def observe(self) -> bool:
        """Note what the repositories contain, check that it includes all it must, and return whether it has changed."""
        before = self.facts.repositories
        now = self.facts.repositories = {name: self._read_contents(name) for name in REPOSITORIES}
        for contents in now.values():
            for cluster in filter(contents.has_backups, self.facts.clusters):
                cluster.first_backup_ms = min(cluster.first_backup_ms, clock_ms())
        for snapshot in self.facts.snapshots.values():
            is_present = snapshot in now[snapshot.repositories[0]].snapshots
            assert is_present or snapshot.kept_until_ms <= clock_ms(), f"retention has deleted {snapshot}"
        return now != before

    def note_pin(self, snapshot_id: str) -> None:
        snapshot = self.facts.snapshots[snapshot_id]
        # A pin in a copy does not protect the original.
        if len(snapshot.repositories) == 1:
            snapshot.kept_until_ms = math.inf

    def _read_contents(self, name: str) -> Contents:
        contents = Contents(name, [], [], set())
        window = compute_window(open_repository(self.addresses[name]))
        for manifest in window.manifests:
            position = manifest.log_position
            cluster = self.facts.get_cluster(manifest.cluster_id)
            new = Snapshot(manifest.snapshot_id, cluster, position.index, position.time_ms, manifest.policy)
            contents.snapshots.append(snapshot := self.facts.snapshots.setdefault(new.id, new))
            if name not in snapshot.repositories:
                snapshot.repositories.append(name)
        for cluster_id, timeline in window.timelines.items():
            cluster = self.facts.get_cluster(cluster_id)
            for span in (*timeline.coverage.spans, *timeline.coverage.gaps):
                indexes = span.after.log_index, span.until.log_index
                contents.spans.append(Span(cluster, *indexes, span.until_ms, is_gap=bool(span.gap)))
                contents.point_names.update(point.name for point in span.restore_points)
        return contents

    def _note_state(self, cluster: Cluster) -> None:
        site = self.running[cluster]
        store = site.cluster.replica.state.store
        changes = read_changes(store) if store.state.change_log else []
        # The coordinator may have written since. Without a change log, nothing can be restored in between.
        index = changes[-1].position.index if changes else site.cluster.replica.state.applied[0]
        state = State(index, clock_ms(), read_records(site), changes[-1].statement_id if changes else 0)
        if state.statement_id:
            self.facts.statements[state.statement_id] = Mark(cluster, cluster.states[-1], index)
        cluster.states.append(state)
        self.log.append(f"  {state}")

    async def _note_policies(self, cluster: Cluster) -> None:
        policies = [policy.proto for policy in await self.running[cluster].coordinator.policies.list()]
        cluster.policies = {policy.spec.name: policy.spec.repository or "default" for policy in policies}
        cluster.active_policies = {policy.spec.name for policy in policies if not policy.paused}
        self.log.append(f"  policies {cluster.policies}, active: {sorted(cluster.active_policies)}")

    def _draw_copies(self, repository: str) -> list[str]:
        return [name for name in REPOSITORIES if name != repository and self.random.random() < 0.5]

    async def _create_policy(self, cluster: Cluster, name: str, repository: str, **settings: Any) -> None:
        settings |= {"keep_last": self.random.choice((1, 1, 2)), "copy_to": self._draw_copies(repository)}
        self.log.append(f"  {settings}")
        await self.running[cluster].coordinator.policies.create(
            name, cron=_NEVER, repository=repository, max_loss_percent=100, confirm=True, **settings
        )
        cluster.is_confirmed = True
        await self._note_policies(cluster)

    # --- steps

    async def write(self, cluster: Cluster) -> None:
        """Insert a record, and update or delete another."""
        site = self.running[cluster]
        if cluster.states[-1].records is None:
            await site.client.raw.alter_schema(DATABASE, [entries.new_class(CLASS)])
            self._note_state(cluster)
            await asyncio.sleep(STEP_MS / 1000)
        value = self._last_value = self._last_value + 1
        operations = [entries.create(CLASS, name=f"item-{value}", value=value)]
        stored = site.cluster.databases[DATABASE].records.items()
        if items := [(rid, json.loads(record.body)) for rid, record in stored if CLASS.encode() in record.body]:
            rid, document = self.random.choice(items)
            update = entries.update(*rid, entries.body(CLASS, name=document["name"], value=value))
            operations = self.random.choice((operations, operations, [update], [entries.delete(*rid)]))
        await site.client.raw.write(DATABASE, operations, statement_id=self.random.getrandbits(62))
        self._note_state(cluster)

    async def drop_class(self, cluster: Cluster) -> None:
        if cluster.states[-1].records is not None:
            await self.running[cluster].client.raw.alter_schema(DATABASE, [SchemaChange(drop_class=CLASS)])
            self._note_state(cluster)

    async def back_up(self, cluster: Cluster, **options: Any) -> Snapshot | None:
        """Take a snapshot with a policy or without one. Return None if a restored cluster is refused."""
        if cluster.policies and self.random.random() < (0.8 if cluster.active_policies else 0.2):
            options["policy"] = self.random.choice(sorted(cluster.policies))
        else:
            options["repository"] = self.random.choice(REPOSITORIES)
            options["replaces_original"] = not cluster.is_confirmed and self.random.random() < 0.3
        self.log.append(f"  {options}")
        contents = self.facts.repositories[options.get("repository") or cluster.policies[options["policy"]]]
        is_reserved = (
            not cluster.is_confirmed
            and not contents.has_backups(cluster)
            and any(map(contents.has_backups, cluster.history))
        )
        try:
            job = (await (await self.running[cluster].coordinator.backups.create(**options)).wait()).proto
        except (RepositoryOfOriginal, PolicyNotResumed, LineageConflict) as refusal:
            if cluster.parent is None:
                raise
            self.events[refusal.name] += 1
            return None
        cluster.is_confirmed |= options.get("replaces_original", False)
        assert cluster.is_confirmed or not is_reserved, "a trial has backed up into the repository of the original"
        self.observe()
        snapshot = self.facts.snapshots[job.snapshot_id]
        if label := options.get("label"):
            holders = self.facts.list_holders(label)
            is_repeated = any(cluster.includes(holder.cluster, holder.index) for holder in holders)
            assert is_repeated <= job.backup.label_ambiguous <= bool(holders), f"the result is wrong about {label}"
            snapshot.label = label
        self.log.append(f"  {snapshot.id} at {snapshot.index}")
        return snapshot

    async def back_up_with_label(self, cluster: Cluster) -> None:
        keep_for_ms = self.random.choice((0, 0, 1_000, DAY_MS))
        label = self.random.choices(_LABELS, (3, 1))[0]
        if snapshot := await self.back_up(cluster, label=label, keep_for=keep_for_ms / 1000 or None):
            snapshot.kept_until_ms = snapshot.time_ms + (keep_for_ms or _LABEL_DAYS * DAY_MS)

    async def create_restore_point(self, cluster: Cluster) -> None:
        site = self.running[cluster]
        archives = (self.facts.repositories[cluster.policies[name]] for name in cluster.active_policies & {POLICIES[0]})
        ends = [(contents, span) for contents in archives for _, span in contents.iter_replays(cluster)]
        if any(span.until == contents.find_last_index(cluster) for contents, span in ends):
            name = f"point-{len(self.facts.restore_points)}"
            async with site.upkeep.open(RepositoryMonitor):
                point = (await site.coordinator.restore_points.create(name)).proto
            # The name is in the first change file after its position.
            self.facts.restore_points[name] = Mark(cluster, cluster.states[-1], point.position.index + 1)

    async def add_policy(self, cluster: Cluster) -> None:
        if POLICIES[1] not in cluster.policies:
            await self._create_policy(cluster, POLICIES[1], self.random.choice(REPOSITORIES))

    async def move_policy(self, cluster: Cluster) -> None:
        if cluster.active_policies:
            name = self.random.choice(sorted(cluster.active_policies))
            [repository] = set(REPOSITORIES) - {cluster.policies[name]}
            settings: Any = {"repository": repository, "copy_to": self._draw_copies(repository)}
            self.log.append(f"  {name}: {settings}")
            await self.running[cluster].coordinator.policies.update(name, confirm=True, **settings)
            await self._note_policies(cluster)

    async def resume_policies(self, cluster: Cluster) -> None:
        for name in sorted(cluster.policies.keys() - cluster.active_policies):
            await self.running[cluster].coordinator.policies.update(name, paused=False, confirm=True)
            cluster.is_confirmed = True
            await self._note_policies(cluster)

    async def copy(self, cluster: Cluster) -> None:
        await self.running[cluster].upkeep.run(Copier)

    async def check_repositories(self, cluster: Cluster) -> None:
        """A check records trials, and takes a snapshot if the archive has none to start from."""
        await self.running[cluster].upkeep.run(RepositoryMonitor)

    async def apply_retention(self, cluster: Cluster) -> None:
        await self.running[cluster].upkeep.run(Pruner, Expirer)

    async def let_days_pass(self, cluster: Cluster) -> None:
        await self.skip_time(self.random.choice((2, _LABEL_DAYS - 1, _LABEL_DAYS + 1)) * DAY_MS / 1000)
        await self.apply_retention(cluster)
