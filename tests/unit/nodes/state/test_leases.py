"""The rotation lease in the replicated state: one at a time, ended by log time, fenced by its epoch."""

from pathlib import Path

import pytest

from tests.support.nodes.entries import Replica, acquire_lease, checkpoint_command, release_lease, renew, tick


def test_one_lease_at_a_time(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    told: list[int | None] = []
    replica.state.on_lease_changed = lambda lease: told.append(lease and lease.epoch)
    [outcome] = replica.apply_ok(acquire_lease(2, ttl_ms=1000, time_ms=5000))
    lease = outcome.lease
    assert (lease.node_id, lease.epoch, lease.acquired_ms, lease.expires_ms) == (2, 1, 5000, 6000)
    reason, fields = replica.apply_refused(acquire_lease(3))
    assert reason == "LEASE_IN_USE"
    assert (fields["node_id"], fields["owner"]) == ("2", "o")
    [renewed] = replica.apply_ok(renew(1, 1000, time_ms=5500))
    assert renewed.lease.expires_ms == 6500
    assert replica(renew(9, 1))[0].failure.reason == "LEASE_LOST"
    replica.apply_ok(release_lease(9))
    assert replica.state.store.state.lease == renewed.lease
    replica.apply_ok(release_lease(1))
    assert replica.apply_ok(acquire_lease(3))[0].lease.epoch == replica.state.applied[0]
    assert told == [1, 1, None, replica.state.applied[0]]


def test_previous_owner_is_fenced_by_the_epoch(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(acquire_lease(2))
    replica.apply_ok(release_lease(1))
    [outcome] = replica.apply_ok(acquire_lease(2))
    for command in (renew(1, 9000), checkpoint_command(1)):
        assert replica.apply_refused(command)[0] == "LEASE_LOST"
    replica.apply_ok(release_lease(1))
    assert replica.state.store.state.lease == outcome.lease


def test_a_node_may_keep_serving_under_a_lease(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    assert replica.apply_ok(acquire_lease(2, keep_serving=True))[0].lease.keep_serving
    assert replica.apply_refused(acquire_lease(3))[0] == "LEASE_IN_USE", "also while no node is drained"
    replica.apply_ok(release_lease(1))
    epoch = replica.apply_ok(acquire_lease(2))[0].lease.epoch
    assert not replica.apply_ok(renew(epoch, 1000))[0].lease.keep_serving
    assert replica.apply_ok(renew(epoch, 1000, keep_serving=True))[0].lease.keep_serving
    assert replica.apply_ok(renew(epoch, 1000))[0].lease.keep_serving, "a late renewal does not drain it again"


def test_lease_expires_in_log_time_on_any_command(tmp_path: Path) -> None:
    replica = Replica(tmp_path)
    replica.apply_ok(acquire_lease(2, ttl_ms=1000, time_ms=5000))
    replica.apply_ok(tick(5999))
    assert replica.state.store.state.lease is not None
    replica.reopen()
    assert replica.state.store.state.lease is not None
    # An earlier timestamp does not move log time backwards.
    replica.apply_ok(tick(1))
    with replica.state.store.open_view() as view:
        assert view.get_log_time_ms() == 5999
    late = renew(1, 1000, time_ms=6000)
    assert replica(late)[0].failure.reason == "LEASE_LOST"
    assert replica.state.store.state.lease is None
    assert replica(checkpoint_command(1))[0].failure.reason == "LEASE_LOST"


def test_an_entry_grants_one_lease(tmp_path: Path) -> None:
    first, _, second = Replica(tmp_path)(acquire_lease(1), release_lease(1), acquire_lease(1))
    assert first.HasField("lease")
    assert second.failure.reason == "LEASE_IN_USE"


@pytest.mark.parametrize("ttl_ms", [0, 1 << 60])
def test_lease_time_is_bounded(tmp_path: Path, ttl_ms: int) -> None:
    assert Replica(tmp_path)(acquire_lease(1, ttl_ms=ttl_ms))[0].failure.reason == "INVALID_REQUEST"
