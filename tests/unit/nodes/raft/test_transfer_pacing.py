"""A model of a store that rewrites its tables during a state transfer. The pacer must make each transfer end."""

import itertools
import math

import pytest

from nodes.raft.options import ConsensusOptions
from nodes.raft.transfer_pacing import TransferPacer
from quiesce.limits import MEBIBYTE

RATE = 32 * MEBIBYTE
PEER = 4


class TransferModel:
    """Each byte of a write makes the store rewrite `amplification` bytes, anywhere in it."""

    def __init__(self, store_bytes: int, write_rate: float, amplification: float) -> None:
        self.now_s = 0.0
        self.options = ConsensusOptions(monotonic=lambda: self.now_s, checkpoint_stall_s=1e9)
        self.pacer = TransferPacer(self.options)
        self.store_bytes = self.missing_bytes = store_bytes
        self.write_rate, self.amplification = write_rate, amplification
        self.lowest_limit = math.inf
        self.rounds = 0

    def run(self, max_rounds: int, speed: float = RATE) -> bool:
        """Return whether the follower has got all files."""
        log_bytes = self.options.checkpoint_hold_bytes
        for _ in range(max_rounds):
            self.rounds += 1
            self.pacer.begin_attempt(PEER, str(self.rounds), self.missing_bytes)
            self.lowest_limit = min(self.lowest_limit, self.pacer.write_limit)
            duration_s = log_bytes / min(self.write_rate, self.pacer.write_limit)
            sent_bytes = min(self.missing_bytes, int(duration_s * speed))
            self.now_s += sent_bytes / speed
            self.pacer.record_sent(PEER, sent_bytes)
            if sent_bytes == self.missing_bytes:
                self.pacer.record_installed(PEER)
                return True
            kept_part = math.exp(-log_bytes * self.amplification / self.store_bytes)
            self.missing_bytes = self.store_bytes - int(
                (self.store_bytes - self.missing_bytes + sent_bytes) * kept_part
            )
        return False


def make_paced_model() -> TransferModel:
    model = TransferModel(1 << 40, RATE, 1e9)
    model.run(3)
    assert model.pacer.write_limit == pytest.approx(RATE / 4)
    return model


def test_every_transfer_ends_and_lifts_its_limit():
    for size, write_rate, amplification in itertools.product((28, 32, 35), (0.01, 0.5, 8), (1, 10, 30, 1e9)):
        model = TransferModel(1 << size, write_rate * RATE, amplification)
        assert model.run(5_000), (size, write_rate, amplification)
        assert model.pacer.write_limit == math.inf
        assert model.lowest_limit >= RATE / amplification / 8
        assert model.now_s < 8 * model.store_bytes / RATE


def test_transfer_that_gains_slows_no_write():
    model = TransferModel(1 << 37, RATE / 20, 10)
    assert model.run(5_000)
    assert model.rounds > 10
    assert model.lowest_limit == math.inf


def test_slow_follower_slows_no_write():
    model = TransferModel(1 << 37, RATE, 30)
    assert not model.run(100, speed=RATE / 10)
    assert model.lowest_limit == math.inf


def test_limit_ends_if_follower_is_silent():
    model = make_paced_model()
    model.now_s += model.options.checkpoint_stall_s
    assert model.pacer.write_limit == math.inf


def test_limit_ends_if_follower_loses_its_files():
    model = make_paced_model()
    model.pacer.record_sent(PEER, 2 * model.store_bytes)
    model.run(1)
    assert model.pacer.write_limit == math.inf


@pytest.mark.parametrize("sent_bytes", [0, RATE])
def test_follower_whose_attempts_keep_failing_slows_no_write(sent_bytes: int):
    model = TransferModel(1 << 30, RATE, 1)
    for number in range(3):
        model.pacer.begin_attempt(PEER, str(number), RATE + number)
        assert model.pacer.write_limit == math.inf
        model.now_s += sent_bytes / RATE
        model.pacer.record_sent(PEER, sent_bytes)
        for _ in range(10):
            model.now_s += 2
            model.pacer.begin_attempt(PEER, str(number), RATE + number - sent_bytes)


def test_limit_returns_if_log_was_too_short_for_installation():
    model = make_paced_model()
    model.pacer.record_installed(PEER)
    assert model.pacer.write_limit == math.inf
    model.run(1)
    assert model.pacer.write_limit == pytest.approx(RATE / 8)


def test_writes_wait_for_earlier_ones_and_refused_ones_do_not_count():
    model = make_paced_model()
    delays = [model.pacer.reserve_write(RATE // 4, 2.5) for _ in range(5)]
    assert delays == pytest.approx([0, 1, 2, None, None])
    model.now_s += 1
    assert model.pacer.reserve_write(1, 2.5) == pytest.approx(2)
