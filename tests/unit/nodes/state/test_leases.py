"""The leases in the replicated state: one of each kind at a time, ended by log time, and fenced by their epochs."""

import random
from pathlib import Path

import pytest

from quiesce.internal.v1.peer_pb2 import Command
from quiesce_node.store.metadata import Leases
from tests.support.nodes.entries import (
    Replica,
    acquire_backup_lease,
    acquire_lease,
    checkpoint_command,
    command,
    release_backup_lease,
    release_lease,
    renew,
    tick,
)


def test_one_lease_at_a_time(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    [outcome] = replica.apply_ok(acquire_backup_lease(2, ttl_ms=1000, time_ms=5000))
    lease = outcome.lease
    assert (lease.node_id, lease.epoch, lease.acquired_ms, lease.expires_ms) == (2, 1, 5000, 6000)
    reason, fields = replica.apply_refused(acquire_backup_lease(3))
    assert reason == "LEASE_IN_USE"
    assert (fields["node_id"], fields["owner"]) == ("2", "o")
    [renewed] = replica.apply_ok(renew(1, 1000, time_ms=5500))
    assert renewed.lease.expires_ms == 6500
    assert replica(renew(9, 1))[0].failure.reason == "LEASE_LOST"
    replica.apply_ok(release_backup_lease(9))
    assert replica.state.store.state.leases.backup == renewed.lease
    replica.apply_ok(release_backup_lease(1))
    assert replica.apply_ok(acquire_backup_lease(3))[0].lease.epoch == replica.state.applied[0]


def test_previous_owner_is_fenced_by_the_epoch(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(acquire_backup_lease(2))
    replica.apply_ok(release_backup_lease(1))
    [outcome] = replica.apply_ok(acquire_backup_lease(2))
    for late_command in (renew(1, 9000), checkpoint_command(1)):
        assert replica.apply_refused(late_command)[0] == "LEASE_LOST"
    replica.apply_ok(release_backup_lease(1))
    assert replica.state.store.state.leases.backup == outcome.lease


def test_a_node_may_keep_serving_under_a_lease(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    assert replica.apply_ok(acquire_backup_lease(2, keep_serving=True))[0].lease.keep_serving
    assert replica.apply_refused(acquire_backup_lease(3))[0] == "LEASE_IN_USE", "also while no node is drained"
    replica.apply_ok(release_backup_lease(1))
    epoch = replica.apply_ok(acquire_backup_lease(2))[0].lease.epoch
    assert not replica.apply_ok(renew(epoch, 1000))[0].lease.keep_serving
    assert replica.apply_ok(renew(epoch, 1000, keep_serving=True))[0].lease.keep_serving
    assert replica.apply_ok(renew(epoch, 1000))[0].lease.keep_serving, "a late renewal does not drain it again"


def test_lease_expires_in_log_time_on_any_command(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(acquire_backup_lease(2, ttl_ms=1000, time_ms=5000))
    replica.apply_ok(tick(5999))
    assert replica.state.store.state.leases.backup is not None
    replica.reopen()
    assert replica.state.store.state.leases.backup is not None
    # An earlier timestamp does not move log time backwards.
    replica.apply_ok(tick(1))
    with replica.state.store.open_view() as view:
        assert view.get_log_time_ms() == 5999
    late = renew(1, 1000, time_ms=6000)
    assert replica(late)[0].failure.reason == "LEASE_LOST"
    assert replica.state.store.state.leases.backup is None
    assert replica(checkpoint_command(1))[0].failure.reason == "LEASE_LOST"


def test_an_entry_grants_one_lease(tmp_path: Path) -> None:
    first, _, second = Replica(tmp_path)(acquire_backup_lease(1), release_backup_lease(1), acquire_backup_lease(1))
    assert first.HasField("lease")
    assert second.failure.reason == "LEASE_IN_USE"


@pytest.mark.parametrize("ttl_ms", [0, 1 << 60])
def test_lease_time_is_bounded(tmp_path: Path, ttl_ms: int) -> None:
    assert Replica(tmp_path)(acquire_backup_lease(1, ttl_ms=ttl_ms))[0].failure.reason == "INVALID_REQUEST"


def test_one_entry_grants_both_leases_and_the_operator_releases_only_one(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    backup, maintenance = replica.apply_ok(acquire_backup_lease(2), acquire_lease(3))
    replica.reopen()
    assert replica.state.store.state.leases.drained_node_id == 3
    replica.apply_ok(release_lease(maintenance.lease.epoch))
    assert replica.state.store.state.leases.draining is None
    replica.apply_ok(checkpoint_command(backup.lease.epoch))


def draw_lease_command(rng: random.Random, leases: Leases, now_ms: int) -> Command:
    """Return any command about a lease. Its epoch may belong to the other kind of lease, or to none."""
    epoch = rng.choice([1, *(lease.epoch for lease in leases if lease)])
    node_id = rng.randint(1, 3)
    ttl_ms = rng.choice([100, 10_000])
    keep_serving = rng.random() < 0.2
    return rng.choice(
        [
            acquire_lease(node_id, ttl_ms),
            command(renew_lease={"epoch": epoch, "ttl_ms": ttl_ms}),
            release_lease(epoch),
            acquire_backup_lease(node_id, ttl_ms, keep_serving=keep_serving),
            renew(epoch, ttl_ms, keep_serving=keep_serving),
            release_backup_lease(epoch),
            tick(now_ms + 60),
        ]
    )


@pytest.mark.parametrize("seed", range(3))
def test_maintenance_and_backup_never_drain_two_nodes_or_end_each_other(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    replica = Replica(tmp_path)
    for _ in range(500):
        before = replica.state.store.state.leases
        proposed = draw_lease_command(rng, before, replica.state.store.state.log_time_ms)
        kind = str(proposed.WhichOneof("command"))
        [outcome] = replica(proposed)
        after = replica.state.store.state.leases
        now_ms = replica.state.store.state.log_time_ms

        draining = [lease for lease in after if lease and not lease.keep_serving]
        assert len(draining) <= 1
        assert after.maintenance is None or draining == [after.maintenance]
        if kind == "advance_clock":
            assert list(after) == [lease if lease and now_ms < lease.expires_ms else None for lease in before]
        elif "backup" in kind:
            assert after.maintenance == before.maintenance
        else:
            assert (after.backup and after.backup.expires_ms) == (before.backup and before.backup.expires_ms)
        if kind == "acquire_lease":
            assert outcome.HasField("lease") == (before.maintenance is None)
        if kind == "acquire_backup_lease":
            assert outcome.HasField("lease") == (before.backup is None)
        if kind == "release_lease":
            assert all(lease.epoch != proposed.release_lease.epoch for lease in draining)
        if before.backup and before.backup.keep_serving and after.backup:
            assert after.backup.keep_serving, "a backup's drain never begins again"
