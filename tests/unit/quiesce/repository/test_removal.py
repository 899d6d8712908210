from __future__ import annotations

import itertools
import random
import shutil
import tempfile
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.errors import DamagedObject
from quiesce.repository import Repository, open_repository, storage, verify_snapshot
from quiesce.repository.garbage import GRACE_MS, GarbageList, GarbageObject, collect, next_list, removable, unreferenced
from quiesce.repository.removal import live_pins, pin, pin_reasons, remove_snapshot, unpin
from quiesce.repository.repository import objects_of
from tests.sampling import examples
from tests.unit.nodes.worker.snapshots import take, world
from tests.unit.quiesce.repository.conftest import replace
from tests.unit.quiesce.repository.stepped_actors import Actor
from tests.unit.quiesce.repository.stepped_world import HOUR, World, keep_policy_snapshot

names = st.sets(st.sampled_from("abcdef"))
NOW = 1_795_000_000_000


@given(names, st.lists(names))
def test_what_something_names_is_no_garbage(there: set[str], named: list[set[str]]) -> None:
    found = unreferenced(there, named)
    assert found <= there
    assert found.isdisjoint(set().union(*named))
    assert there - found <= set().union(*named)


@given(st.lists(st.tuples(names, st.integers(-5, 50)), min_size=1), st.integers(0, 60))
def test_what_is_due_was_in_every_list_for_the_whole_grace_time(rounds: list[tuple[set[str], int]], grace: int) -> None:
    """Whatever the clock does: it may be set back."""
    lists, now = [GarbageList(0, 0, {})], 1_000
    for found, passed in rounds:
        now += passed
        lists.append(next_list(lists[-1], found, now))
    for name in removable(lists[-1].objects, [], now_ms=now, grace_ms=grace):
        first = lists[-1].objects[name].number
        assert all(name in one.objects for one in lists[first:])
        assert lists[first].at_ms <= now - grace or any(one.at_ms <= now - grace for one in lists[first:])


@given(st.dictionaries(st.sampled_from("abcdef"), st.integers(1, 9)), st.lists(st.integers(0, 9)))
def test_what_a_writer_may_have_chosen_is_not_due(listed: dict[str, int], seen: list[int]) -> None:
    candidates = {name: GarbageObject(0, number) for name, number in listed.items()}
    found = removable(candidates, seen, now_ms=100, grace_ms=10)
    assert found == {name for name, number in listed.items() if all(number <= one for one in seen)}


@pytest.fixture
def repository(address: str) -> Repository:
    return open_repository(address, create=True)


def test_what_two_snapshots_share_stays_with_one_of_them(repository: Repository) -> None:
    store = world()
    first, _ = take(store, repository, "s1")
    store.put(1, 3, 0, b"new")
    second, _ = take(store, repository, "s2")
    assert remove_snapshot(repository, "s1", lambda _: None, now_ms=NOW)
    assert not remove_snapshot(repository, "s1", lambda _: None, now_ms=NOW)
    only = set(objects_of(first)) - set(objects_of(second))
    assert collect(repository, NOW).waiting == len(only) > 0
    assert set(collect(repository, NOW + GRACE_MS).removed) == only
    verify_snapshot(repository, "s2")


def test_what_is_garbage_is_made_anew_under_another_name(repository: Repository) -> None:
    store = world()
    first, _ = take(store, repository, "s1")
    remove_snapshot(repository, "s1", lambda _: None, now_ms=NOW)
    collect(repository, NOW)
    second, _ = take(store, repository, "s2")
    assert second.content_id == first.content_id
    assert set(objects_of(first)).isdisjoint(objects_of(second))
    collect(repository, NOW + GRACE_MS)
    verify_snapshot(repository, "s2")
    # And is used from then on.
    third, counts = take(store, repository, "s3")
    assert objects_of(third) == objects_of(second)
    assert counts.bytes_uploaded == 0


def test_what_cannot_be_read_stops_the_collection(repository: Repository) -> None:
    store = world(pages=1)
    take(store, repository, "s1")
    take(store, repository, "s2")
    name = storage.manifest("s2")
    replace(repository, name, repository.objects.get(name)[:-3])
    remove_snapshot(repository, "s1", lambda _: None, now_ms=NOW)
    with pytest.raises(DamagedObject, match=r"snapshots/s2\.manifest"):
        collect(repository, NOW)
    # The way out, by hand.
    remove_snapshot(repository, "s2", lambda _: None, now_ms=NOW)
    collect(repository, NOW)
    collect(repository, NOW + GRACE_MS)
    assert repository.packs() == {}


def test_a_pin_that_cannot_be_read_holds(repository: Repository) -> None:
    take(world(pages=1), repository, "s1")
    name = pin(repository, "s1", "audit", by="me", now_ms=NOW)
    assert pin(repository, "s1", "audit", by="me", now_ms=NOW + 5) == name
    assert pin_reasons(repository, NOW) == {"s1": "audit (me)"}
    replace(repository, name, b"{}")
    assert "cannot be read" in pin_reasons(repository, NOW)["s1"]
    collect(repository, NOW)
    assert len(live_pins(repository, NOW)) == 1
    assert unpin(repository, "s1") == 1
    assert live_pins(repository, NOW) == []


pytestmark = pytest.mark.usefixtures("no_power_is_lost")

Begin = Callable[[World], None]
Start = Callable[[World], Actor]
Addresses = Callable[[], str]


# So many orders with two changes are tried of a race, besides all with one.
TRIED = examples(50)


def is_slow(make_address: Addresses) -> bool:
    """Return whether the storage is a server. Its requests take ten times as long as those to a directory."""
    return make_address().startswith("s3:")


def race(make_address: Addresses, prepare: Begin, first: Start, second: Start) -> None:
    """Run two processes from where `prepare` leaves the world, in many orders."""
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        patch.delenv("QUIESCE_KEY_FILE", raising=False)
        lengths = [_alone(f"{directory}/{number}", prepare, start) for number, start in enumerate((first, second))]
    assert min(lengths) > 2
    orders = [
        (swapped, kill, before, between)
        for swapped, kill in itertools.product((False, True), repeat=2)
        for before in range(lengths[swapped])
        for between in range(1, lengths[not swapped] + 1)
    ]
    # Those with one change are few, and the worst.
    certain = [order for order in orders if not order[1] and order[3] == lengths[not order[0]]]
    chosen = random.Random(len(orders))
    orders = chosen.sample(orders, min(TRIED, len(orders))) + certain
    if is_slow(make_address):
        orders = chosen.sample(certain, 1)
    for swapped, kill, before, between in orders:
        address = make_address()
        world = World(address, 7)
        prepare(world)
        starts = (second, first) if swapped else (first, second)
        one, other = (start(world) for start in starts)
        try:
            world.go_on(one, before)
            world.go_on(other, between)
            if kill:
                world.kill(one)
            else:
                world.go_on(one, 10_000)
            world.go_on(other, 10_000)
            world.judge()
            world.end()
        except BaseException as error:
            error.add_note(f"{one.name} {before}, {other.name} {between}, killed: {kill}")
            raise
        shutil.rmtree(address, ignore_errors=True)


def _alone(address: str, prepare: Begin, start: Start) -> int:
    """Return how many operations one does when it is alone."""
    world = World(address, 7)
    prepare(world)
    actor, done = start(world), 0
    while not actor.done:
        actor.step()
        done += 1
    return done


def make(world: World, policy: int = 0) -> str:
    world.writer(policy)
    world.go_on(world.actors[-1][0], 10_000)
    return max(world.seen)


def latest(world: World) -> Actor:
    return world.actors[-1][0]


def up_to(actor: Actor, operation: str) -> None:
    while not actor.next.startswith(operation):
        assert not actor.done, f"{actor.name} never came to {operation}"
        actor.step()


def remove(world: World, snapshot_id: str) -> None:
    world.asked_to_go.add(snapshot_id)
    remove_snapshot(world.repository, snapshot_id, keep_policy_snapshot(world.repository), now_ms=world.now)


def collector(world: World) -> Actor:
    world.actors.append((Actor("collector", world.repository, lambda there: collect(there, world.now)), world.now))
    return latest(world)


def test_a_writer_that_stood_still_for_a_day_publishes_what_is_being_swept(make_address: Addresses) -> None:
    """Its marker has expired, the base that it took its pages from is gone, and their time has come."""

    def prepare(world: World) -> None:
        make(world)
        world.writer(0)
        up_to(latest(world), "put claims/")
        remove(world, "s1")
        world.now += 25 * HOUR
        collect(world.repository, world.now)
        world.now += 25 * HOUR

    race(make_address, prepare, lambda world: world.actors[0][0], collector)

    def looked_once(world: World) -> None:
        prepare(world)
        up_to(collector(world), "put sweeps/")

    # The collector has found no claim; now it is about to look again.
    race(make_address, looked_once, lambda world: world.actors[0][0], lambda world: world.actors[1][0])


def writer(world: World) -> Actor:
    world.writer(0)
    return latest(world)


def test_once_a_writer_has_announced_itself_nothing_goes_that_it_may_have_found(make_address: Addresses) -> None:
    for before in range(0, 40, 16 if is_slow(make_address) else 1):
        world = World(make_address(), 7)
        make(world)
        remove(world, "s1")
        actor = writer(world)
        world.go_on(actor, before)
        if actor.done:
            break
        collect(world.repository, world.now)
        for _ in range(3):
            world.now += 7 * HOUR
            collect(world.repository, world.now, grace_ms=HOUR)
        # Fails if it cannot publish.
        world.go_on(actor, 10_000)
        world.end()
    assert before > 10


def test_a_writer_and_a_collector_that_lists(make_address: Addresses) -> None:
    def prepare(world: World) -> None:
        make(world)
        remove(world, "s1")

    race(make_address, prepare, writer, collector)


def test_a_writer_makes_anew_what_is_being_swept(make_address: Addresses) -> None:
    def prepare(world: World) -> None:
        make(world)
        remove(world, "s1")
        collect(world.repository, world.now)
        world.now += 25 * HOUR

    race(make_address, prepare, writer, collector)


def test_two_collectors(make_address: Addresses) -> None:
    def prepare(world: World) -> None:
        make(world)
        remove(world, "s1")
        collect(world.repository, world.now)
        world.now += 25 * HOUR

    race(make_address, prepare, collector, collector)


def test_a_collector_that_stood_still_wakes_up_when_its_garbage_is_made_anew(make_address: Addresses) -> None:
    """Another one has swept it meanwhile, and the content has come back."""

    def prepare(world: World) -> None:
        make(world)
        remove(world, "s1")
        collect(world.repository, world.now)
        world.now += 25 * HOUR
        up_to(collector(world), "delete packs/")
        collect(world.repository, world.now)
        collect(world.repository, world.now)

    def sleeper(world: World) -> Actor:
        return next(actor for actor, _ in world.actors if actor.name == "collector")

    race(make_address, prepare, writer, sleeper)


def one_snapshot(world: World) -> None:
    make(world)


def remover(snapshot_id: str) -> Start:
    def start(world: World) -> Actor:
        world.remover(sorted(world.seen).index(snapshot_id))
        return latest(world)

    return start


def test_the_last_two_of_a_policy_are_removed_at_the_same_time(make_address: Addresses) -> None:
    def prepare(world: World) -> None:
        make(world, 2)
        make(world, 2)

    race(make_address, prepare, remover("s1"), remover("s2"))


def test_a_snapshot_is_pinned_while_it_is_removed(make_address: Addresses) -> None:
    def pin(world: World) -> Actor:
        world.pin(0)
        return latest(world)

    race(make_address, one_snapshot, remover("s1"), pin)


def test_a_restore_begins_while_its_snapshot_is_removed(make_address: Addresses) -> None:
    def reader(world: World) -> Actor:
        world.reader(0)
        return latest(world)

    race(make_address, one_snapshot, remover("s1"), reader)


def test_a_publisher_that_came_too_late_says_so(make_address: Addresses) -> None:
    world = World(make_address(), 7)
    make(world)
    world.writer(0)
    actor = latest(world)
    up_to(actor, "put claims/")
    remove(world, "s1")
    for _ in range(2):
        world.now += 25 * HOUR
        collect(world.repository, world.now)
    world.now += 25 * HOUR
    collect(world.repository, world.now)
    world.go_on(actor, 10_000)
    assert "s2" not in world.seen
    assert not list(world.repository.objects.list_objects(storage.PACKS))
