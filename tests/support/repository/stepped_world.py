"""A repository whose writers, removers, collectors and readers work at the same time, and what must always hold."""

import contextlib
import copy
import random
from collections.abc import Callable

import msgspec

from dev.harness.reference_segments import PAGE_POSITIONS
from quiesce.errors import (
    DamagedObject,
    LastSnapshot,
    QuiesceError,
    SnapshotBeingRemoved,
    SnapshotObjectGone,
    SnapshotPinned,
    UnknownSnapshot,
)
from quiesce.v1.databases_pb2 import DATABASE_STATE_ONLINE, Database, RecordCluster
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository, markers, open_repository
from quiesce_core.repository.maintenance.garbage import (
    ABANDONED_MS,
    WRITER_TTL_MS,
    WriterRegistration,
    collect_garbage,
    find_unreusable_objects,
)
from quiesce_core.repository.removal import (
    READER_PIN_TTL_MS,
    RemovalContext,
    build_min_redundancy_check,
    pin_snapshot,
    remove_snapshot,
    unpin_snapshot,
)
from quiesce_core.repository.repository import ObjectListing, list_snapshot_objects, publish_snapshot
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.manifest import ManifestPosition
from quiesce_node.worker.reuse import find_reusable_content
from quiesce_node.worker.snapshot import SnapshotBuilder, SnapshotRequest
from tests.support.nodes.snapshots import MemoryStore
from tests.support.repository.stepped_actors import Actor
from tests.support.repository.verification import verify_snapshot

HOUR = 3_600_000


START = 1_795_000_000_000


POLICIES = ("", "", "nightly", "")


NOTES = (storage.CLAIMS, storage.WRITERS, storage.SWEEPS, storage.DELETE_INTENTS, storage.PINS)


# The actions, and how frequent they are.
HAPPENINGS = {
    "goes on": 24,
    "writer": 6,
    "collector": 6,
    "remover": 4,
    "pin": 2,
    "unpin": 2,
    "reader": 2,
    "change": 4,
    "garbage": 2,
    "time": 2,
    "kill": 1,
}


def small_store() -> MemoryStore:
    store = MemoryStore()
    store.add_database(
        Database(name="d", state=DATABASE_STATE_ONLINE, clusters=[RecordCluster(id=3, name="c", next_position=10_000)])
    )
    for page in range(2):
        store.put(1, 3, page * PAGE_POSITIONS, b'{"n":0}')
    # With this record, the changes of the first page are stored as deltas. Those of the second page are not.
    store.put(1, 3, 1, random.Random(1).randbytes(300))
    return store


def keep_policy_snapshot(repository: Repository) -> Callable[[RemovalContext], None]:
    """Return the check of an operator who forces the deletion of manual snapshots, so that all packs can be garbage."""
    return lambda standing: (
        build_min_redundancy_check(repository)(standing) if standing.target and standing.target.policy else None
    )


class SteppedRepository:
    def __init__(self, address: str, seed: int) -> None:
        self.random = random.Random(seed)
        self.repository = open_repository(address, create=True)
        self.store = small_store()
        self.now = START
        self.actors: list[tuple[Actor, int]] = []
        self.numbers = 0
        self.seen: set[str] = set()
        self.seen_with_deltas: set[str] = set()
        self.asked_to_go: set[str] = set()
        self.pinned: set[str] = set()
        # Snapshot and end of the pin, by who reads it.
        self.reading: dict[str, tuple[str, int]] = {}
        self.policies_with_snapshot: set[str] = set()

    # --- what happens

    def happen(self) -> None:
        """Let something happen."""
        rng = self.random
        which = rng.randrange(1_000)
        what = rng.choices(
            list(HAPPENINGS),
            list(HAPPENINGS.values()),
        )[0]
        if what in ("goes on", "kill"):
            if self.actors:
                actor = rng.choice(self.actors)[0]
                if what == "kill":
                    self.kill(actor)
                else:
                    self.go_on(actor, rng.choice((1, 2, 3, 5, 8, 13, 21, 100)))
        elif what == "change":
            self.store.put(1, 3, rng.randrange(2) * PAGE_POSITIONS, b'{"n":%d}' % rng.randrange(3))
        elif what == "garbage":
            self.garbage_comes_to_its_time()
        elif what == "time":
            self.time_goes_by(rng.choice((1, 13, 25)))
        else:
            getattr(self, what)(which)
            if self.actors and rng.random() < 0.4:
                self.go_on(self.actors[-1][0], 1_000)
        self.judge()

    def garbage_comes_to_its_time(self) -> None:
        """Whatever may go is removed and listed, and a day and an hour go by."""
        for snapshot_id in sorted(self.seen):
            self.asked_to_go.add(snapshot_id)
            with contextlib.suppress(SnapshotPinned, LastSnapshot):
                remove_snapshot(self.repository, snapshot_id, keep_policy_snapshot(self.repository), now_ms=self.now)
        collect_garbage(self.repository, self.now)
        self.time_goes_by(25)

    def time_goes_by(self, hours: int) -> None:
        # There are no promises for a process that is suspended for a month.
        oldest = min((started for _, started in self.actors), default=self.now)
        if self.now + hours * HOUR - oldest < ABANDONED_MS:
            self.now += hours * HOUR

    # --- who does it

    def writer(self, which: int) -> None:
        self.numbers += 1
        snapshot_id = f"s{self.numbers}"
        store = copy.deepcopy(self.store)
        started = self.now

        def work(repository: Repository) -> None:
            writing = WriterRegistration(repository, snapshot_id, lambda: self.now)
            log_position = ManifestPosition(store.term, store.index, self.now, 5)
            known = find_reusable_content(
                repository, "c1", log_position, ["d"], lambda _: None, find_unreusable_objects(repository)
            )
            maker = SnapshotBuilder(store, repository, known, Throttle(0), lambda _: writing.renew_if_due())
            draft = maker.run(SnapshotRequest(snapshot_id, "c1", 2, log_position), started_ms=self.now)
            try:
                policy = POLICIES[which % len(POLICIES)]
                publish_snapshot(repository, msgspec.structs.replace(draft, policy=policy), self.now)
            except QuiesceError as error:
                if not isinstance(error, SnapshotObjectGone):
                    raise
                assert self.now - started >= WRITER_TTL_MS, "a writer that was not late could not publish"

        # If it is suspended for a day, the objects that it wanted to reuse may be deleted.
        self.start(f"writer of {snapshot_id}", work, DamagedObject)

    def collector(self, which: int) -> None:
        grace_ms = (1, 24)[which % 2] * HOUR
        self.start("collector", lambda repository: collect_garbage(repository, self.now, grace_ms=grace_ms))

    def remover(self, which: int) -> None:
        snapshot_id = self.pick(which)
        self.asked_to_go.add(snapshot_id)

        def work(repository: Repository) -> None:
            remove_snapshot(repository, snapshot_id, keep_policy_snapshot(repository), now_ms=self.now)

        self.start(
            f"remover of {snapshot_id}",
            work,
            SnapshotPinned,
            LastSnapshot,
            SnapshotBeingRemoved,
        )

    def pin(self, which: int) -> None:
        snapshot_id = self.pick(which)
        if self.at_work(f"unpin of {snapshot_id}"):
            return

        def work(repository: Repository) -> None:
            pin_snapshot(repository, snapshot_id, "audit", owner="me", now_ms=self.now)
            self.pinned.add(snapshot_id)

        self.start(f"pin of {snapshot_id}", work, SnapshotBeingRemoved, UnknownSnapshot)

    def unpin(self, which: int) -> None:
        snapshot_id = self.pick(which)
        # Of two who say the opposite at the same time, either may be right.
        if self.at_work(f"pin of {snapshot_id}"):
            return
        self.pinned.discard(snapshot_id)
        self.start(f"unpin of {snapshot_id}", lambda repository: unpin_snapshot(repository, snapshot_id))

    def reader(self, which: int) -> None:
        snapshot_id = self.pick(which)
        until = self.now + READER_PIN_TTL_MS

        def work(repository: Repository) -> None:
            name = pin_snapshot(repository, snapshot_id, "restore", owner="a node", now_ms=self.now, until_ms=until)
            self.reading[reader] = (snapshot_id, until)
            with contextlib.suppress(DamagedObject, UnknownSnapshot):
                verify_snapshot(repository, snapshot_id)
                del self.reading[reader]
                markers.open_pins(repository.objects).remove(name)
                return
            assert self.now >= until, "what was being read has gone"

        self.numbers += 1
        reader = f"reader {self.numbers} of {snapshot_id}"
        self.start(reader, work, SnapshotBeingRemoved, UnknownSnapshot)

    def go_on(self, actor: Actor, operations: int) -> None:
        while operations and not actor.done:
            actor.step()
            self.judge()
            operations -= 1

    def kill(self, actor: Actor) -> None:
        actor.kill()
        self.reading.pop(actor.name, None)

    # --- what must hold

    def at_work(self, name: str) -> bool:
        return any(actor.name == name for actor, _ in self.actors)

    def start(self, name: str, work: Callable[[Repository], object], *errors: type[QuiesceError]) -> None:
        def run(repository: Repository) -> None:
            with contextlib.suppress(*errors):
                work(repository)

        self.actors.append((Actor(name, self.repository, run), self.now))

    def pick(self, which: int) -> str:
        return sorted(self.seen)[which % len(self.seen)] if self.seen else "none"

    def judge(self) -> None:
        for actor, _ in self.actors:
            assert actor.error is None, f"{actor.name}: {actor.error}"
        self.actors = [(actor, started) for actor, started in self.actors if not actor.done]
        manifests = {manifest.snapshot_id: manifest for manifest in self.repository.list_snapshots()}
        listing = ObjectListing(self.repository, unusable_names=())
        for manifest in manifests.values():
            assert listing.is_intact(manifest), f"{manifest.snapshot_id} is not whole"
        self.seen |= set(manifests)
        self.seen_with_deltas |= {name for name, manifest in manifests.items() if manifest.totals.delta_pages}
        self.policies_with_snapshot |= {manifest.policy for manifest in manifests.values()} - {""}
        held = {snapshot for snapshot, until in self.reading.values() if until > self.now}
        assert self.seen - self.asked_to_go <= set(manifests)
        assert self.pinned <= set(manifests), "what is pinned is gone"
        assert held <= set(manifests), "what is read is gone"
        there = {manifest.policy for manifest in manifests.values()}
        assert self.policies_with_snapshot <= there, "the last one of a policy is gone"

    def end(self) -> None:
        """All die; two months later nothing is left but what is promised."""
        for actor, _ in self.actors:
            actor.kill()
        for manifest in self.repository.list_snapshots():
            verify_snapshot(self.repository, manifest.snapshot_id)
        for _ in range(3):
            self.now += ABANDONED_MS + HOUR
            collect_garbage(self.repository, self.now)
        manifests = self.repository.list_snapshots()
        for manifest in manifests:
            verify_snapshot(self.repository, manifest.snapshot_id)
        needed = {name for manifest in manifests for name in list_snapshot_objects(manifest)}
        there = {
            info.name
            for prefix in (storage.PACKS, storage.TABLES)
            for info in self.repository.objects.list_objects(prefix)
        }
        assert there == needed, "garbage is left"
        for found in markers.open_pins(self.repository.objects).read_all():
            assert found.value.until_ms is None
            markers.open_pins(self.repository.objects).remove(found.name)
        assert not [info.name for prefix in NOTES for info in self.repository.objects.list_objects(prefix)]


Addresses = Callable[[], str]


def is_slow(make_address: Addresses) -> bool:
    """Return whether the storage is a server. Its requests take ten times as long as those to a directory."""
    return make_address().startswith("s3:")
