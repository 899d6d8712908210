"""A model of a store that rewrites its tables during a state transfer.

Each transfer must end or name its obstacle. No follower may slow the writes by more than half, or for ever.
"""

import itertools
import math

import pytest

from quiesce import reasons
from quiesce.limits import MEBIBYTE
from quiesce_node.raft.options import ConsensusOptions
from quiesce_node.raft.transfer_pacing import StateTransferPacer

RATE = 32 * MEBIBYTE
PEER = 4


class TransferModel:
    """Each byte of a write makes the store rewrite `amplification` bytes, anywhere in it."""

    def __init__(self, store_bytes: int = 1 << 35, write_rate: float = RATE, amplification: float = 1e9) -> None:
        self.now_s = 0.0
        self.match_index = 0
        self.options = ConsensusOptions(monotonic=lambda: self.now_s)
        self.pacer = StateTransferPacer(self.options, lambda _: self.match_index)
        self.store_bytes = self.missing_bytes = store_bytes
        self.write_rate = write_rate
        self.amplification = amplification
        self.lowest_limit = math.inf
        self.rounds = self.slowed_bytes = 0

    @property
    def limit(self) -> float:
        return min((transfer.write_limit or math.inf for transfer in self.pacer.list_transfers()), default=math.inf)

    @property
    def obstacle(self) -> str:
        [transfer] = self.pacer.list_transfers()
        return transfer.obstacle

    def begin_attempt(self) -> None:
        self.pacer.begin_attempt(PEER, str(self.rounds), store_bytes=self.store_bytes, missing_bytes=self.missing_bytes)

    def run(self, max_rounds: int, speed: float = RATE, kept_part: float | None = None) -> bool:
        """Return whether the follower has got all files. `kept_part` of them stays useful in the next round."""
        log_bytes = self.options.checkpoint_hold_bytes
        if kept_part is None:
            kept_part = math.exp(-log_bytes * self.amplification / self.store_bytes)
        for _ in range(max_rounds):
            self.rounds += 1
            self.begin_attempt()
            self.lowest_limit = min(self.lowest_limit, limit := self.limit)
            sent_bytes = min(self.missing_bytes, int(log_bytes / min(self.write_rate, limit) * speed))
            self.now_s += sent_bytes / speed
            self.pacer.record_sent(PEER, sent_bytes)
            self.slowed_bytes += sent_bytes if limit < math.inf else 0
            if sent_bytes == self.missing_bytes:
                return True
            self.missing_bytes = self.store_bytes - int(
                (self.store_bytes - self.missing_bytes + sent_bytes) * kept_part
            )
        return False

    def install(self, *, catches_up: bool) -> None:
        self.pacer.begin_installation(PEER)
        self.pacer.end_installation(PEER)
        self.pacer.record_installed(PEER, self.match_index + 1)
        self.match_index += catches_up
        self.missing_bytes = self.store_bytes


def make_paced_model() -> TransferModel:
    model = TransferModel()
    model.run(3)
    assert model.limit == pytest.approx(RATE / 2)
    return model


def test_every_transfer_ends_or_names_its_obstacle_and_leaves_half_of_the_writes():
    for size, write_rate, amplification in itertools.product((28, 32, 35), (0.01, 0.5, 8), (1, 10, 30, 1e9)):
        model = TransferModel(1 << size, write_rate * RATE, amplification)
        if not model.run(5_000):
            assert write_rate * amplification / 2 > 1
            assert "even at half their rate" in model.obstacle
            assert model.limit == math.inf
            model.write_rate = 1_000
            assert model.run(1)
        model.install(catches_up=True)
        assert (model.limit, model.pacer.list_transfers()) == (math.inf, [])
        assert model.lowest_limit >= 0.499 * write_rate * RATE
        # Throttling stops after four times the store's size. The last round can add at most one more.
        assert model.slowed_bytes <= 5 * model.store_bytes


def test_throttling_ends_a_transfer_that_needs_half_of_the_rate():
    model = TransferModel(300 * MEBIBYTE)
    assert model.run(2)
    assert model.lowest_limit == RATE / 2


def test_limit_follows_rising_demand():
    model = make_paced_model()
    demand = 20 * RATE
    written = []
    for _ in range(40):
        written.append(int(min(demand, model.pacer.get_write_limit())))
        model.pacer.record_write(written[-1])
        model.pacer.record_sent(PEER, RATE)
        model.now_s += 1
    assert min(written[10:]) == demand / 2


def test_second_transfer_does_not_halve_the_rate_again():
    model = make_paced_model()
    for checkpoint_id in "ab":
        model.pacer.begin_attempt(PEER + 1, checkpoint_id, store_bytes=1 << 35, missing_bytes=1 << 35)
        model.run(1)
    assert [transfer.write_limit for transfer in model.pacer.list_transfers()] == [RATE / 2] * 2


def test_transfer_that_is_catching_up_does_not_throttle_writes():
    model = TransferModel(1 << 37, RATE / 20, 10)
    assert model.run(5_000)
    assert model.rounds > 10
    assert model.lowest_limit == math.inf


def test_slow_follower_loses_its_limit_until_it_is_fast_again():
    model = TransferModel()
    assert not model.run(100, speed=RATE / 20)
    assert model.limit == math.inf
    assert model.lowest_limit >= RATE / 2
    # The minimum speed is 1/8 of RATE.
    assert "less than 4.0 MiB per second" in model.obstacle
    model.run(2)
    assert model.limit == pytest.approx(RATE / 2)


def test_limit_ends_within_a_round_if_follower_is_silent_or_trickles():
    for chunk_bytes in (0, 1_000):
        model = make_paced_model()
        for _ in range(31):
            assert model.limit < math.inf or model.now_s > 30
            model.now_s += 1
            model.begin_attempt()
            model.pacer.record_sent(PEER, chunk_bytes)
        assert model.limit == math.inf


def test_transfer_of_dead_follower_is_forgotten():
    model = make_paced_model()
    model.now_s += 60
    assert (model.limit, model.pacer.list_transfers()) == (math.inf, [])
    model.now_s += model.options.checkpoint_keep_s
    model.run(1)
    assert model.limit == math.inf


def test_limit_ends_if_follower_loses_its_files():
    model = make_paced_model()
    model.pacer.record_sent(PEER, 2 * model.store_bytes)
    assert model.limit == math.inf
    assert "keeps losing files" in model.obstacle


def test_limit_lasts_until_follower_has_caught_up_or_has_no_credit():
    for catches_up in (False, True):
        model = make_paced_model()
        model.install(catches_up=False)
        assert model.limit == pytest.approx(RATE / 2)
        model.match_index += catches_up
        model.now_s += 1 if catches_up else 30
        assert (model.limit, model.pacer.list_transfers()) == (math.inf, [])


@pytest.mark.parametrize("catches_up", [False, True])
def test_follower_that_needs_the_store_again_and_again_stops_slowing_writes(catches_up: bool):
    model = TransferModel(300 * MEBIBYTE)
    installations = 0
    while model.run(30):
        model.install(catches_up=catches_up)
        installations += 1
        assert installations <= 3
    assert model.limit == math.inf
    assert model.obstacle


def test_installation_that_hangs_slows_writes_three_times_at_most():
    model = make_paced_model()
    for _ in range(3):
        model.pacer.begin_installation(PEER)
        model.now_s += model.options.checkpoint_install_s - 1
        assert model.limit < math.inf
        model.pacer.end_installation(PEER)
        model.begin_attempt()
    model.pacer.begin_installation(PEER)
    assert model.limit == math.inf
    assert "3 times" in model.obstacle


def test_full_disk_ends_the_limit_and_is_named_until_data_arrives():
    model = make_paced_model()
    for _ in range(3):
        assert not model.obstacle
        model.pacer.record_failure(PEER, reasons.disk_full(node_id=PEER, path="/data", free=1, reserve=2))
        assert model.limit == math.inf
    assert "/data" in model.obstacle
    model.run(1)
    assert (model.limit, model.obstacle) == (math.inf, "")
