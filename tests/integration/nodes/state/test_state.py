"""Entries are applied exactly once, atomically and deterministically. Also covers checkpoints and installing them."""

import math
import os
import random
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dev.harness.paths import ROOT
from quiesce.errors import DamagedStore, DiskFailed
from quiesce.v1 import databases_pb2, records_pb2
from quiesce_core.base import durable_files
from quiesce_node.data_directory import DataDirectory
from quiesce_node.raft.applier import CommittedEntry
from quiesce_node.state import OFFLINE_HOOKS, ReplicatedState
from quiesce_node.store import CheckpointReader
from quiesce_node.store.engine import Engine
from tests.support.nodes.entries import (
    Replica,
    acquire_backup_lease,
    adopt,
    alter,
    change,
    checkpoint_command,
    command,
    create,
    create_in,
    delete,
    dump_store,
    entry,
    new_class,
    new_database,
    new_index,
    release_backup_lease,
    renew,
    scan_cluster,
    tick,
    update,
    write,
)
from tests.support.nodes.rows import read_page_records
from tests.support.sampling import examples

# --- determinism


def generate_entries(seed: int) -> list[CommittedEntry]:
    """A log with some of everything, failures included."""
    rng = random.Random(seed)
    entries = [
        entry(5, new_database(), command(open_session=records_pb2.OpenSessionRequest(client="c"))),
        entry(6),
        entry(7, alter(new_class("Person"), new_index("Person", "name")), new_database("other")),
    ]
    # The id of the session opened above, by command 1 of entry 5.
    session = (5 << 16) + 1
    choices = (
        lambda n: write(create("Person", name=str(rng.randrange(30))), session_id=session, sequence=n),
        lambda n: write(update(6, rng.randrange(9), b'{"@class":"Person","name":"%d"}' % rng.randrange(30))),
        lambda n: write(create("Person", name=str(rng.randrange(30))), delete(6, rng.randrange(9))),
        lambda n: alter(new_index("Person", f"f{n}", kind="NOTUNIQUE")),
        lambda n: alter(new_class(f"Sub{rng.randrange(4)}", super_classes=["Person"])),
        lambda n: alter(databases_pb2.SchemaChange(drop_class=f"Sub{rng.randrange(4)}")),
        lambda n: alter(databases_pb2.SchemaChange(drop_index=f"Person.f{rng.randrange(60)}")),
        lambda n: write(create(f"Sub{rng.randrange(4)}", name=str(rng.randrange(60)))),
        lambda n: write(create_in(3, b"{}"), database="other"),
        lambda n: command(drop_database=databases_pb2.DropDatabaseRequest(name="other")),
        lambda n: new_database("other"),
        lambda n: acquire_backup_lease(1, ttl_ms=rng.randrange(1, 99)),
        lambda n: checkpoint_command(rng.randrange(60)),
        lambda n: tick(n * 10),
    )
    number = 0
    for index in range(8, 48):
        commands = []
        for _ in range(rng.randrange(4)):
            number += 1
            commands.append(rng.choice(choices)(number))
        entries.append(entry(index, *commands))
    return entries


@pytest.mark.extended
@settings(max_examples=examples(15), deadline=None)
@given(seed=st.integers(0, 10_000))
def test_grouping_and_restarts_change_nothing(tmp_path_factory: pytest.TempPathFactory, seed: int) -> None:
    entries = generate_entries(seed)
    one = ReplicatedState(tmp_path_factory.mktemp("one"), 1, hooks=OFFLINE_HOOKS)
    answers = one.apply(entries)
    rng = random.Random(seed)
    directory = tmp_path_factory.mktemp("two")
    two = ReplicatedState(directory, 2, hooks=OFFLINE_HOOKS)
    answers_two = []
    at = 0
    while at < len(entries):
        count = rng.randrange(1, 6)
        # Some entries are delivered twice, and must be skipped the second time.
        answers_two += two.apply(entries[max(0, at - rng.randrange(3)) : at + count])
        at += count
        if rng.random() < 0.3:
            two.close()
            two = ReplicatedState(directory, 2, hooks=OFFLINE_HOOKS)
    assert answers_two == answers
    assert dump_store(two.store, progress=True) == dump_store(one.store, progress=True)
    assert two.applied == one.applied == (47, 1)
    one.close()
    two.close()


def test_missing_entry_is_noticed(tmp_path: Path) -> None:
    state = ReplicatedState(tmp_path, 1, hooks=OFFLINE_HOOKS)
    state.apply([entry(5, new_database())])
    with pytest.raises(DamagedStore, match="6 is missing before entry 7"):
        state.apply([entry(7)])
    with pytest.raises(DamagedStore, match="entry 6"):
        state.apply([CommittedEntry(6, 1, b"\xff\xff")])


CRASH = """
import sys, os
from pathlib import Path
from tests.support.nodes.entries import *
replica = Replica(Path({directory!r}))
replica.apply_ok(new_database())
replica.apply_ok(alter(new_class("Person"), new_index("Person", "name")))
for n in range(50):
    replica.apply_ok(write(create("Person", name=str(n))))
    print(replica.state.applied[0], flush=True)
os.kill(os.getpid(), 9)
"""


@pytest.mark.extended
def test_killed_process_keeps_what_was_applied(tmp_path: Path) -> None:
    code = CRASH.format(directory=str(tmp_path))
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=ROOT)
    assert done.returncode == -signal.SIGKILL, done.stderr
    replica = Replica(tmp_path)
    assert replica.state.applied == (int(done.stdout.split()[-1]), 1)
    assert len(replica.read_bodies(6)) == len(replica.read_index("Person.name")) == 50


@pytest.mark.extended
def test_crash_between_two_parts_of_an_entry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An entry with a schema change in the middle is written in several batches. Each command must apply only once."""
    commands = (
        write(create("Person", name="a")),
        alter(new_index("Person", "name")),
        write(create("Person", name="b")),
        alter(new_index("Person", "x", kind="NOTUNIQUE")),
        write(create("Person", name="c")),
    )
    prepare = [entry(1, new_database()), entry(2, alter(new_class("Person")))]
    whole = ReplicatedState(tmp_path / "whole", 1, hooks=OFFLINE_HOOKS)
    whole.apply([*prepare, entry(3, *commands)])
    for writes in range(1, 12):
        directory = tmp_path / str(writes)
        state = ReplicatedState(directory, 1, hooks=OFFLINE_HOOKS)
        state.apply(prepare)
        crashed = _crash_at_write(state, writes, entry(3, *commands), monkeypatch)
        state.close()
        state = ReplicatedState(directory, 1, hooks=OFFLINE_HOOKS)
        with state.store.open_view() as view:
            assert view.applied[0] in (2, 3)
            # A view with a part of the entry must not have the index of the state before it.
            part = {person.body for batch in scan_cluster(view, "people", 6) for person in batch}
            assert view.index == (3 if part or view.get_database("people").indexes else 2)
        state.apply([entry(3, *commands)])
        assert dump_store(state.store, progress=True) == dump_store(whole.store, progress=True), writes
        state.close()
        if not crashed:
            return
    raise AssertionError("it always crashed")


class _Crash(BaseException):
    """Simulates a process crash, so no error handler may catch it."""


def _crash_at_write(state: ReplicatedState, number: int, last: CommittedEntry, monkeypatch: pytest.MonkeyPatch) -> bool:
    left = number
    engine = state.store.engine
    real = engine.write

    def write_or_die(batch: object, *, wal: bool = True) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            raise _Crash
        real(batch, wal=wal)

    with monkeypatch.context() as patch:
        patch.setattr(engine, "write", write_or_die)
        try:
            state.apply([last])
        except _Crash:
            return True
    return False


FULL = """
import sys, resource, signal
from pathlib import Path
from tests.support.nodes.entries import *
from quiesce.errors import DiskFailed
replica = Replica(Path({directory!r}))
replica.apply_ok(new_database())
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, 200_000))
try:
    for n in range(100):
        replica.apply_ok(write(*[create_in(3, b'{{"n":"' + b'x' * 9000 + b'"}}')]))
        print(replica.state.applied[0], flush=True)
except DiskFailed as error:
    print(error, file=sys.stderr)
    raise SystemExit(error.exit_code)
"""


@pytest.mark.extended
def test_full_disk_stops_the_node_and_keeps_applied_entries(tmp_path: Path) -> None:
    code = FULL.format(directory=str(tmp_path))
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=ROOT)
    assert done.returncode == DiskFailed.exit_code, done.stderr
    assert "The node is shutting down" in done.stderr
    replica = Replica(tmp_path)
    assert replica.state.applied[0] >= int(done.stdout.split()[-1])
    assert len(replica.read_bodies(3)) == replica.state.applied[0] - 1


# --- marks and checkpoints


def test_checkpoint_is_exactly_at_log_position(tmp_path: Path) -> None:
    replica = Replica(tmp_path, node_id=2)
    taken: list[tuple[int, int]] = []
    replica.state.hooks = replace(
        replica.state.hooks, on_checkpoint=lambda epoch, log_position: taken.append((epoch, log_position.index))
    )
    replica.apply_ok(new_database())
    [outcome] = replica.apply_ok(acquire_backup_lease(2))
    epoch = outcome.lease.epoch
    entries = [
        entry(3, write(create_in(3, b'{"n":1}'))),
        # The checkpoint covers the entire entry, including the commands before and after the mark.
        entry(4, write(create_in(3, b'{"n":2}')), checkpoint_command(epoch), write(create_in(3, b'{"n":3}'))),
        entry(5, write(create_in(3, b'{"n":4}'))),
    ]
    outcomes = replica.state.apply(entries)
    assert [o.log_position.index for _, o in outcomes if o.HasField("log_position")] == [4]
    assert taken == [(epoch, 4)]
    with CheckpointReader(tmp_path / "checkpoints" / str(epoch)) as reader:
        assert reader.applied == (4, 1)
        [database] = reader.list_databases()
        bodies = [record.body for record in read_page_records(reader, database.id, 3, 0)]
        assert bodies == [b'{"n":1}', b'{"n":2}', b'{"n":3}']
        assert list(reader.iter_page_stamps(database.id)) == [(3, 0, 4)]
        assert database.clusters[3].records == 3
    assert len(replica.read_bodies(3)) == 4
    # A later checkpoint under the same lease replaces this one. Releasing the lease removes it.
    replica.apply_ok(checkpoint_command(epoch))
    with CheckpointReader(tmp_path / "checkpoints" / str(epoch)) as reader:
        assert reader.applied == (6, 1)
    replica.apply_ok(release_backup_lease(epoch))
    assert replica.state.checkpoints.list_epochs() == []


def test_the_store_is_not_synced_for_the_checkpoint_of_a_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stop(*_: object) -> None:
        raise AssertionError("clients would wait for this")

    replica = Replica(tmp_path)
    [outcome] = replica.apply_ok(acquire_backup_lease(1))
    for name in ("flush", "sync"):
        monkeypatch.setattr(Engine, name, stop)
    monkeypatch.setattr(os, "fsync", stop)
    data = DataDirectory(tmp_path)
    replica.state.hooks = replace(
        replica.state.hooks, on_checkpoint=lambda _, log_position: data.record_log_position(log_position)
    )
    replica.apply_ok(checkpoint_command(outcome.lease.epoch))
    monkeypatch.undo()
    assert data.find_checkpoint(outcome.lease.epoch) is not None


def test_other_replicas_take_no_checkpoint(tmp_path: Path) -> None:
    replica = Replica(tmp_path, node_id=1)
    replica.apply_ok(acquire_backup_lease(2))
    assert replica.apply_ok(checkpoint_command(1))[0].HasField("log_position")
    assert replica.state.checkpoints.list_epochs() == []


def test_lease_released_in_checkpoint_entry_leaves_no_checkpoint(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(acquire_backup_lease(1))
    replica.apply_ok(checkpoint_command(1), release_backup_lease(1))
    assert replica.state.checkpoints.list_epochs() == []


def test_lease_within_one_batch_of_entries_leaves_no_checkpoint(tmp_path: Path) -> None:
    """This happens on a replica that lags, and when the log is applied again after a power cut."""
    replica = Replica(tmp_path)
    commands = [acquire_backup_lease(1), checkpoint_command(1), release_backup_lease(1)]
    replica.state.apply([entry(index, command) for index, command in enumerate(commands, 1)])
    assert replica.state.checkpoints.list_epochs() == []


def test_start_removes_checkpoints_of_ended_leases(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(acquire_backup_lease(1, ttl_ms=1000))
    replica.apply_ok(checkpoint_command(1))
    for name in ("77", ".1.part"):
        (tmp_path / "checkpoints" / name).mkdir()
    replica.reopen()
    assert [path.name for path in (tmp_path / "checkpoints").iterdir()] == ["1"]
    replica.apply_ok(release_backup_lease(1))
    assert list((tmp_path / "checkpoints").iterdir()) == []


def test_every_voter_keeps_verification_checkpoint_until_lease_ends(tmp_path: Path) -> None:
    replicas = [Replica(tmp_path / str(node), node_id=node) for node in (1, 2, 3)]
    for replica in replicas:
        replica.apply_ok(adopt(1, 2), change(add=(3, "n:3")))
        replica.apply_ok(new_database())
        replica.apply_ok(acquire_backup_lease(2))
        # The lease's epoch is 3, the index of the entry that granted it.
        (outcome,) = replica.apply_ok(checkpoint_command(3, verify=True))
        assert outcome.log_position.index == 4
        replica.apply_ok(new_database("after"))
    # Node 3 is a learner.
    assert [replica.state.checkpoints.list_epochs() for replica in replicas] == [[3], [3], []]
    for replica in replicas[:2]:
        with CheckpointReader(replica.state.checkpoints.get_path(3)) as reader:
            assert reader.applied == (4, 1)
            assert [database.name for database in reader.list_databases()] == ["people"]
        # The checkpoint survives both a lease renewal and a restart.
        replica.apply_ok(renew(3, 60_000))
        replica.reopen()
        assert replica.state.checkpoints.list_epochs() == [3]
        replica.apply_ok(release_backup_lease(3))
        assert replica.state.checkpoints.list_epochs() == []


def test_full_node_skips_verification_checkpoint_but_not_its_own(tmp_path: Path) -> None:
    replica = Replica(tmp_path, node_id=1)
    replica.state.hooks = replace(replica.state.hooks, may_verify=lambda: False)
    replica.apply_ok(acquire_backup_lease(2))
    replica.apply_ok(checkpoint_command(1, verify=True))
    assert replica.state.checkpoints.list_epochs() == []
    replica.apply_ok(release_backup_lease(1))
    replica.apply_ok(acquire_backup_lease(1))
    replica.apply_ok(checkpoint_command(4, verify=True))
    assert replica.state.checkpoints.list_epochs() == [4]


# --- installing a state from the leader


def test_install_replaces_everything(tmp_path: Path) -> None:
    leader = Replica(tmp_path / "leader")
    leader.apply_ok(new_database(), alter(new_class("Person"), new_index("Person", "name")), acquire_backup_lease(1))
    leader.write(create("Person", name="Ada"))
    follower = Replica(tmp_path / "follower", node_id=2)
    follower.apply_ok(new_database("stale"))
    made = leader.state.create_checkpoint(tmp_path / "sent")
    assert (made.index, made.term) == leader.state.applied == (2, 1)
    old = follower.state.store.open_view()
    follower.state.install_checkpoint(tmp_path / "sent")
    assert follower.state.applied == (2, 1)
    assert follower.state.store.state.leases == leader.state.store.state.leases
    # An open view keeps reading the old store, whose directory is removed when the view closes.
    assert [database.name for database in old.list_databases()] == ["stale"]
    old.close()
    names = sorted(path.name for path in (tmp_path / "follower" / "store").iterdir())
    assert names == ["CURRENT", "store-2"]
    assert dump_store(follower.state.store, progress=True) == dump_store(leader.state.store, progress=True)
    more = entry(3, write(create("Person", name="Bob")))
    assert follower.state.apply([more]) == leader.state.apply([more])
    follower.reopen()
    assert dump_store(follower.state.store, progress=True) == dump_store(leader.state.store, progress=True)


def test_crash_during_install_leaves_old_or_new_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = Replica(tmp_path / "leader")
    leader.apply_ok(new_database("new"))
    steps = [name for name in ("sync_tree", "sync_directory", "write_durably") for _ in range(2)]
    for number, step in enumerate(steps):
        follower = Replica(tmp_path / f"follower-{number}", node_id=2)
        follower.apply_ok(new_database("old"))
        sent = tmp_path / f"sent-{number}"
        leader.state.create_checkpoint(sent)
        real = getattr(durable_files, step)
        calls = 0

        def die(*args: object, real: object = real, number: int = number) -> None:
            nonlocal calls
            calls += 1
            # Each step is tested twice: even runs crash before it, and odd runs after it.
            if number % 2:
                real(*args)
            raise _Crash

        with monkeypatch.context() as patch:
            patch.setattr(durable_files, step, die)
            with pytest.raises(_Crash):
                follower.state.install_checkpoint(sent)
        follower.reopen()
        with follower.state.store.open_view() as view:
            expected = "new" if (step, number % 2) == ("write_durably", 1) else "old"
            assert [database.name for database in view.list_databases()] == [expected], step
        follower.state.close()


def test_install_of_invalid_checkpoint_keeps_old_state(tmp_path: Path) -> None:
    replica = Replica(tmp_path / "data")
    replica.apply_ok(new_database())
    (tmp_path / "sent").mkdir()
    (tmp_path / "sent" / "000001.sst").write_bytes(b"nonsense")
    with pytest.raises(DamagedStore):
        replica.state.install_checkpoint(tmp_path / "sent")
    assert replica.write(create_in(3, b"{}")).HasField("write")


def test_durable_index(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    assert replica.state.sync_applied_entries() == 0
    replica.apply_ok(new_database())
    assert replica.state.sync_applied_entries() == 1


def test_entries_applied_during_a_sync_do_not_count_as_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(new_database())
    sync = Engine.sync

    def sync_and_apply(engine: Engine) -> None:
        sync(engine)
        replica.apply_ok(new_database("later"))

    with monkeypatch.context() as patch:
        patch.setattr(Engine, "sync", sync_and_apply)
        assert replica.state.sync_applied_entries() == 1
    assert replica.state.applied == (2, 1)


def test_sync_that_arrives_after_the_close_reports_nothing_as_durable(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(new_database())
    replica.state.close()
    assert replica.state.sync_applied_entries() == 0


def test_only_writes_of_clients_make_workers_pause(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica(tick(1), write(create("Job"), database="system"))
    assert replica.state.last_client_write_s == -math.inf
    replica(tick(2), write(create("Person")))
    assert replica.state.last_client_write_s > -math.inf
