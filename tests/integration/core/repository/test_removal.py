import itertools
import random
import shutil
import tempfile
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.errors import DamagedObject
from quiesce.text import clock_ms
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.maintenance.garbage import (
    GRACE_MS,
    GarbageList,
    GarbageObject,
    build_next_garbage_list,
    collect_garbage,
    find_unreferenced,
    select_removable,
)
from quiesce_core.repository.removal import (
    list_active_pins,
    pin_snapshot,
    read_pin_reasons,
    remove_snapshot,
    unpin_snapshot,
)
from quiesce_core.repository.repository import list_snapshot_objects
from quiesce_core.repository.storage import storage
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.contents import overwrite_object
from tests.support.repository.fixtures import LOCAL_STORAGE_KINDS, build_long_param
from tests.support.repository.stepped_actors import Actor
from tests.support.repository.stepped_world import HOUR, Addresses, SteppedRepository, is_slow, keep_policy_snapshot
from tests.support.repository.verification import verify_snapshot
from tests.support.sampling import examples

names = st.sets(st.sampled_from("abcdef"))
NOW = 1_795_000_000_000
# More storage operations than any actor performs, so the actor runs to completion.
ALL_OPERATIONS = 10_000


@given(names, st.lists(names))
def test_referenced_object_is_not_garbage(there: set[str], named: list[set[str]]) -> None:
    found = find_unreferenced(there, named)
    assert found <= there
    assert found.isdisjoint(set().union(*named))
    assert there - found <= set().union(*named)


@given(st.lists(st.tuples(names, st.integers(-5, 50)), min_size=1), st.integers(0, 60))
def test_object_is_removable_only_after_full_grace_period(rounds: list[tuple[set[str], int]], grace: int) -> None:
    """This holds even if the clock jumps backwards."""
    lists = [GarbageList(0, 0, {})]
    now = 1_000
    for found, passed in rounds:
        now += passed
        lists.append(build_next_garbage_list(lists[-1], found, now))
    for name in select_removable(lists[-1].objects, [], now_ms=now, grace_ms=grace):
        first = lists[-1].objects[name].number
        assert all(name in one.objects for one in lists[first:])
        assert lists[first].at_ms <= now - grace or any(one.at_ms <= now - grace for one in lists[first:])


@given(st.dictionaries(st.sampled_from("abcdef"), st.integers(1, 9)), st.lists(st.integers(0, 9)))
def test_object_that_writer_may_reuse_is_not_removable(listed: dict[str, int], seen: list[int]) -> None:
    candidates = {name: GarbageObject(0, number) for name, number in listed.items()}
    found = select_removable(candidates, seen, now_ms=100, grace_ms=10)
    assert found == {name for name, number in listed.items() if all(number <= one for one in seen)}


@pytest.fixture(params=LOCAL_STORAGE_KINDS)
def storage_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def repository(address: str) -> Repository:
    return open_repository(address, create=True)


def test_shared_objects_survive_removal_of_one_snapshot(repository: Repository) -> None:
    store = build_sample_store()
    first, _ = take_snapshot(store, repository, "s1")
    store.put(1, 3, 0, b"new")
    second, _ = take_snapshot(store, repository, "s2")
    assert remove_snapshot(repository, "s1", lambda _: None, now_ms=NOW)
    assert not remove_snapshot(repository, "s1", lambda _: None, now_ms=NOW)
    only = set(list_snapshot_objects(first)) - set(list_snapshot_objects(second))
    assert collect_garbage(repository, NOW).waiting == len(only) > 0
    assert set(collect_garbage(repository, NOW + GRACE_MS).removed) == only
    verify_snapshot(repository, "s2")


def test_garbage_content_is_rewritten_under_new_name(repository: Repository) -> None:
    store = build_sample_store()
    first, _ = take_snapshot(store, repository, "s1")
    remove_snapshot(repository, "s1", lambda _: None, now_ms=NOW)
    collect_garbage(repository, NOW)
    second, _ = take_snapshot(store, repository, "s2")
    assert second.content_id == first.content_id
    assert set(list_snapshot_objects(first)).isdisjoint(list_snapshot_objects(second))
    collect_garbage(repository, NOW + GRACE_MS)
    verify_snapshot(repository, "s2")
    # Later snapshots reuse the rewritten objects.
    third, counts = take_snapshot(store, repository, "s3")
    assert list_snapshot_objects(third) == list_snapshot_objects(second)
    assert counts.bytes_uploaded == 0


def test_collection_during_backup_keeps_its_packs_reusable(repository: Repository) -> None:
    store = build_sample_store()
    draft, _ = take_snapshot(store, repository, "s1", publish=False)
    collect_garbage(repository, clock_ms())
    repository.publish_manifest(draft)
    _, counts = take_snapshot(store, repository, "s2")
    assert counts.bytes_uploaded == 0


def test_unreadable_object_aborts_collection(repository: Repository) -> None:
    store = build_sample_store(pages=1)
    take_snapshot(store, repository, "s1")
    take_snapshot(store, repository, "s2")
    name = storage.format_manifest_name("s2")
    overwrite_object(repository, name, repository.objects.get(name)[:-3])
    remove_snapshot(repository, "s1", lambda _: None, now_ms=NOW)
    with pytest.raises(DamagedObject, match=r"snapshots/s2\.manifest"):
        collect_garbage(repository, NOW)
    # Removing the damaged snapshot manually unblocks the collection.
    remove_snapshot(repository, "s2", lambda _: None, now_ms=NOW)
    collect_garbage(repository, NOW)
    collect_garbage(repository, NOW + GRACE_MS)
    assert repository.list_packs() == {}


def test_unreadable_pin_still_protects_snapshot(repository: Repository) -> None:
    take_snapshot(build_sample_store(pages=1), repository, "s1")
    name = pin_snapshot(repository, "s1", "audit", owner="me", now_ms=NOW)
    assert pin_snapshot(repository, "s1", "audit", owner="me", now_ms=NOW + 5) == name
    assert read_pin_reasons(repository, NOW) == {"s1": "audit (me)"}
    overwrite_object(repository, name, b"{}")
    assert "cannot be read" in read_pin_reasons(repository, NOW)["s1"]
    collect_garbage(repository, NOW)
    assert len(list_active_pins(repository, NOW)) == 1
    assert len(unpin_snapshot(repository, "s1").reasons) == 1
    assert list_active_pins(repository, NOW) == []


pytestmark = pytest.mark.usefixtures("no_power_is_lost")

Begin = Callable[[SteppedRepository], None]
Start = Callable[[SteppedRepository], Actor]


# The number of random interleavings tried per race, in addition to those in which one process runs uninterrupted.
SAMPLED_INTERLEAVINGS = examples(50)
# A race in a bucket takes seconds for a single order.
RACES = pytest.mark.parametrize(
    "storage_kind", ["directory", build_long_param("bucket"), build_long_param("encrypted bucket")]
)


def race(make_address: Addresses, prepare: Begin, first: Start, second: Start) -> None:
    """Run two processes from where `prepare` leaves the world, in many orders."""
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        patch.delenv("QUIESCE_KEY_FILE", raising=False)
        lengths = [
            _count_operations(f"{directory}/{number}", prepare, start) for number, start in enumerate((first, second))
        ]
    assert min(lengths) > 2
    orders = [
        (swapped, kill, before, between)
        for swapped, kill in itertools.product((False, True), repeat=2)
        for before in range(lengths[swapped])
        for between in range(1, lengths[not swapped] + 1)
    ]
    # Always try the orders in which one process runs uninterrupted while the other is paused: they are the riskiest.
    certain = [order for order in orders if not order[1] and order[3] == lengths[not order[0]]]
    chosen = random.Random(len(orders))
    orders = chosen.sample(orders, min(SAMPLED_INTERLEAVINGS, len(orders))) + certain
    if is_slow(make_address):
        orders = chosen.sample(certain, 1)
    for swapped, kill, before, between in orders:
        address = make_address()
        world = SteppedRepository(address, seed=7)
        prepare(world)
        starts = (second, first) if swapped else (first, second)
        one, other = (start(world) for start in starts)
        try:
            world.go_on(one, before)
            world.go_on(other, between)
            if kill:
                world.kill(one)
            else:
                world.go_on(one, ALL_OPERATIONS)
            world.go_on(other, ALL_OPERATIONS)
            world.judge()
            world.end()
        except BaseException as error:
            error.add_note(f"{one.name} {before}, {other.name} {between}, killed: {kill}")
            raise
        shutil.rmtree(address, ignore_errors=True)


def _count_operations(address: str, prepare: Begin, start: Start) -> int:
    """Return how many storage operations an actor performs when it runs alone."""
    world = SteppedRepository(address, seed=7)
    prepare(world)
    actor = start(world)
    done = 0
    while not actor.done:
        actor.step()
        done += 1
    return done


def make_snapshot(world: SteppedRepository, policy: int = 0) -> str:
    world.writer(policy)
    latest(world).finish()
    world.judge()
    return max(world.seen)


def latest(world: SteppedRepository) -> Actor:
    return world.actors[-1][0]


def run_until(actor: Actor, operation: str) -> None:
    while not actor.next.startswith(operation):
        assert not actor.done, f"{actor.name} never came to {operation}"
        actor.step()


def remove(world: SteppedRepository, snapshot_id: str) -> None:
    world.asked_to_go.add(snapshot_id)
    remove_snapshot(world.repository, snapshot_id, keep_policy_snapshot(world.repository), now_ms=world.now)


def collector(world: SteppedRepository) -> Actor:
    world.actors.append(
        (Actor("collector", world.repository, lambda there: collect_garbage(there, world.now)), world.now)
    )
    return latest(world)


@RACES
@pytest.mark.extended
def test_race_of_long_paused_publisher_with_sweep(make_address: Addresses) -> None:
    """The publisher's lease expired, its base snapshot was removed, and the base's packs are due for deletion."""

    def prepare(world: SteppedRepository) -> None:
        make_snapshot(world)
        world.writer(0)
        run_until(latest(world), "put claims/")
        remove(world, "s1")
        world.now += 25 * HOUR
        collect_garbage(world.repository, world.now)
        world.now += 25 * HOUR

    race(make_address, prepare, lambda world: world.actors[0][0], collector)

    def prepare_after_first_check(world: SteppedRepository) -> None:
        prepare(world)
        run_until(collector(world), "put sweeps/")

    # The collector found no claim, and is about to check again.
    race(make_address, prepare_after_first_check, lambda world: world.actors[0][0], lambda world: world.actors[1][0])


def writer(world: SteppedRepository) -> Actor:
    world.writer(0)
    return latest(world)


@RACES
@pytest.mark.extended
def test_writer_lease_protects_reusable_objects(make_address: Addresses) -> None:
    for before in range(0, 40, 16 if is_slow(make_address) else 1):
        world = SteppedRepository(make_address(), seed=7)
        make_snapshot(world)
        remove(world, "s1")
        actor = writer(world)
        world.go_on(actor, before)
        if actor.done:
            break
        collect_garbage(world.repository, world.now)
        for _ in range(3):
            world.now += 7 * HOUR
            collect_garbage(world.repository, world.now, grace_ms=HOUR)
        # Fails if it cannot publish.
        world.go_on(actor, ALL_OPERATIONS)
        world.end()
    assert before > 10


@RACES
@pytest.mark.long
def test_race_of_writer_with_listing_collector(make_address: Addresses) -> None:
    def prepare(world: SteppedRepository) -> None:
        make_snapshot(world)
        remove(world, "s1")

    race(make_address, prepare, writer, collector)


@RACES
@pytest.mark.long
def test_writer_rewrites_objects_being_swept(make_address: Addresses) -> None:
    def prepare(world: SteppedRepository) -> None:
        make_snapshot(world)
        remove(world, "s1")
        collect_garbage(world.repository, world.now)
        world.now += 25 * HOUR

    race(make_address, prepare, writer, collector)


@RACES
@pytest.mark.long
def test_race_of_two_collectors(make_address: Addresses) -> None:
    def prepare(world: SteppedRepository) -> None:
        make_snapshot(world)
        remove(world, "s1")
        collect_garbage(world.repository, world.now)
        world.now += 25 * HOUR

    race(make_address, prepare, collector, collector)


@RACES
@pytest.mark.long
def test_paused_collector_resumes_after_its_garbage_is_rewritten(make_address: Addresses) -> None:
    """Meanwhile, another collector deleted the garbage, and a writer uploads the same content again."""

    def prepare(world: SteppedRepository) -> None:
        make_snapshot(world)
        remove(world, "s1")
        collect_garbage(world.repository, world.now)
        world.now += 25 * HOUR
        run_until(collector(world), "delete packs/")
        collect_garbage(world.repository, world.now)
        collect_garbage(world.repository, world.now)

    def paused_collector(world: SteppedRepository) -> Actor:
        return next(actor for actor, _ in world.actors if actor.name == "collector")

    race(make_address, prepare, writer, paused_collector)


def one_snapshot(world: SteppedRepository) -> None:
    make_snapshot(world)


def remover(snapshot_id: str) -> Start:
    def start(world: SteppedRepository) -> Actor:
        world.remover(sorted(world.seen).index(snapshot_id))
        return latest(world)

    return start


@RACES
@pytest.mark.long
def test_concurrent_removal_of_last_two_policy_snapshots(make_address: Addresses) -> None:
    def prepare(world: SteppedRepository) -> None:
        make_snapshot(world, 2)
        make_snapshot(world, 2)

    race(make_address, prepare, remover("s1"), remover("s2"))


@pytest.mark.extended
@RACES
def test_race_of_pin_with_removal(make_address: Addresses) -> None:
    def pin(world: SteppedRepository) -> Actor:
        world.pin(0)
        return latest(world)

    race(make_address, one_snapshot, remover("s1"), pin)


@RACES
@pytest.mark.extended
def test_race_of_restore_with_removal(make_address: Addresses) -> None:
    def reader(world: SteppedRepository) -> Actor:
        world.reader(0)
        return latest(world)

    race(make_address, one_snapshot, remover("s1"), reader)


def test_late_publisher_reports_failure(make_address: Addresses) -> None:
    world = SteppedRepository(make_address(), seed=7)
    make_snapshot(world)
    world.writer(0)
    actor = latest(world)
    run_until(actor, "put claims/")
    remove(world, "s1")
    for _ in range(2):
        world.now += 25 * HOUR
        collect_garbage(world.repository, world.now)
    world.now += 25 * HOUR
    collect_garbage(world.repository, world.now)
    world.go_on(actor, ALL_OPERATIONS)
    assert "s2" not in world.seen
    assert not list(world.repository.objects.list_objects(storage.PACKS))
