"""Damage in committed entries is skipped, and a node whose log was cut does not help to lose a write."""

import random
from pathlib import Path

import pytest

from quiesce.errors import DamagedLog, QuiesceError
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER
from quiesce_core._native import RaftCore
from quiesce_node.offline.check_files import ReadOnlyDisk
from quiesce_node.raft.disk import call_with_disk_errors
from quiesce_node.raft.log import HardState, LogPosition, initialise_log
from quiesce_node.raft.startup import recover_log
from tests.support.nodes.damages import flip_bit
from tests.support.nodes.durable_logs import entry, recover, write
from tests.support.nodes.raft_messages import VOTERS, create_core, exchange_messages

pytestmark = pytest.mark.promise("P24")
_APPLIED = LogPosition(30, 2)
_HARD_STATE = HardState(term=3, vote=2, commit=30)
_UNAPPLIED = [entry(index, term=3) for index in (31, 32, 33)]


def create_log(directory: Path, segment_bytes: int) -> tuple[Path, int]:
    """Write a log in which some entries are replaced. Return the file and the byte at which `_UNAPPLIED` begins."""
    initialise_log(directory, voters=VOTERS)
    log = recover_log(directory, segment_bytes=segment_bytes).log
    write(log, 6, 15)
    log.append(HardState(1, 1, 15), [entry(index) for index in range(16, 40)])
    write(log, 16, 30, term=2)
    boundary = log.active_path, log.active_path.stat().st_size
    for unapplied_entry in _UNAPPLIED:
        log.append(_HARD_STATE, [unapplied_entry])
    log.close()
    return boundary


@pytest.mark.extended
@pytest.mark.parametrize("segment_bytes", [800, 1 << 20])
def test_damage_in_applied_entries_preserves_raft_guarantees(tmp_path: Path, segment_bytes: int) -> None:
    last_path, last_byte = create_log(tmp_path, segment_bytes)
    paths = sorted(tmp_path.glob("*.log"))
    assert last_path == paths[-1]
    for seed in range(500):
        rng = random.Random(seed)
        path = rng.choice(paths)
        original = path.read_bytes()
        limit = last_byte if path == last_path else len(original)
        begin = rng.choice((0, rng.randrange(limit)))
        end = min(limit, begin + rng.choice((1, 50, 512)))
        path.write_bytes(original[:begin] + rng.choice((bytes, rng.randbytes))(end - begin) + original[end:])
        if path != last_path and seed % 4 == 0:
            path.write_bytes(original[:begin])
        elif path != last_path and seed % 4 == 1:
            path.unlink()

        recovered = recover(tmp_path, applied=_APPLIED, disk=ReadOnlyDisk())
        assert recovered.log.state.hard_state == _HARD_STATE, seed
        assert recovered.entries[-len(_UNAPPLIED) :] == _UNAPPLIED, seed
        # Damaged entries in an old segment are missing, but no entry is ever wrong.
        for applied_entry in recovered.entries[: -len(_UNAPPLIED)]:
            assert applied_entry == entry(applied_entry.index, 1 if applied_entry.index < 16 else 2), seed
        path.write_bytes(original)


def test_any_flipped_bit_in_uncommitted_entries_is_refused(tmp_path: Path) -> None:
    path, first_byte = create_log(tmp_path, 1 << 20)
    original = path.read_bytes()
    for offset in range(first_byte, len(original)):
        damaged = bytearray(original)
        damaged[offset] ^= 1 << offset % 8
        path.write_bytes(damaged)
        with pytest.raises(QuiesceError) as refusal:
            recover(tmp_path, applied=_APPLIED)
        assert type(refusal.value) is DamagedLog
        assert path.read_bytes() == damaged


def test_damage_in_the_last_entry_is_skipped_if_it_is_applied_and_a_vote_follows(tmp_path: Path) -> None:
    path, _ = create_log(tmp_path, 1 << 20)
    last_entry_end = path.stat().st_size
    log = recover_log(tmp_path).log
    log.append(HardState(4, 1, 30), [])
    log.close()
    flip_bit(path, 8 * last_entry_end - 1)
    with pytest.raises(DamagedLog):
        recover(tmp_path, applied=LogPosition(32, 3))
    recovered = recover(tmp_path, applied=LogPosition(33, 3))
    assert (recovered.last_position, recovered.log.state.hard_state) == (LogPosition(33, 3), HardState(4, 1, 33))


def test_cut_tail_is_remembered_across_restarts(tmp_path: Path) -> None:
    path, _ = create_log(tmp_path, 1 << 20)
    assert not recover(tmp_path).log.is_tail_lost()
    path.write_bytes(path.read_bytes()[:-1])
    assert recover(tmp_path).cut_bytes
    assert recover(tmp_path).log.is_tail_lost()


def run_elections(cores: dict[int, RaftCore]) -> list[int]:
    """Let many election timeouts pass, and return the leaders."""
    for _ in range(500):
        for core in cores.values():
            core.tick()
        exchange_messages(cores)
    return [node for node, core in cores.items() if core.status().role == NODE_ROLE_LEADER]


def test_delayed_vote_waits_for_the_most_complete_log() -> None:
    cores = {node: create_core(node) for node in VOTERS}
    cores[1].campaign()
    exchange_messages({1: cores[1], 2: cores[2]})
    committed_index = cores[1].status().commit
    assert not run_elections({1: cores[1]})
    cores[2] = create_core(2)
    cores[2].delay_vote(10_000)
    assert not run_elections({2: cores[2], 3: cores[3]})
    assert run_elections(cores) == [1]
    assert cores[3].term_at(committed_index) == 2


def test_cold_start_works_if_every_vote_is_delayed() -> None:
    cores = {node: create_core(node) for node in VOTERS}
    for core in cores.values():
        core.delay_vote(10_000)
    assert run_elections(cores)


def test_bad_sector_in_applied_entries_is_skipped(tmp_path: Path) -> None:
    create_log(tmp_path, 300)
    first_segment = min(tmp_path.glob("*.log"))

    class DiskWithBadSector(ReadOnlyDisk):
        def read(self, path: Path) -> bytes:
            # No process has memory at address 0, so the kernel answers this read with a real EIO.
            return (
                super().read(path)
                if path != first_segment
                else call_with_disk_errors("read", path, Path("/proc/self/mem").read_bytes)
            )

    recovered = recover(tmp_path, applied=_APPLIED, disk=DiskWithBadSector())
    assert recovered.entries[0].index > 6
    assert recovered.entries[-len(_UNAPPLIED) :] == _UNAPPLIED
