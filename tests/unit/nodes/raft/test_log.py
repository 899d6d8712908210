import contextlib
import os
import random
import shutil
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dev.harness.paths import ROOT
from quiesce.errors import DamagedLog, DamagedStore, DirectoryNotEmpty, DiskFailed
from quiesce_node.raft.disk import Disk
from quiesce_node.raft.log import (
    INITIAL_INDEX,
    HardState,
    LogPosition,
    LogState,
    StoredEntry,
    decode_append,
    encode_append,
    initialise_log,
)
from quiesce_node.raft.log_cache import is_segment_intact, read_segment_entries
from quiesce_node.raft.startup import align_log_with_store, recover_log
from tests.robustness.simulation.disk import PowerLoss, SimulatedDisk
from tests.support.nodes.durable_logs import entry, recover, write
from tests.support.nodes.unguarded import build_consensus_options
from tests.support.sampling import sample

RAFT = Path("/in-memory/raft")
numbers = st.integers(0, (1 << 64) - 1)
entries_of = st.lists(st.builds(StoredEntry, numbers, numbers, st.binary(max_size=50)), max_size=5)


@pytest.fixture
def raft(tmp_path: Path) -> Path:
    initialise_log(tmp_path / "raft", voters=[1, 2, 3], learners=[4])
    return tmp_path / "raft"


@given(numbers, numbers, numbers, entries_of)
def test_append_record_round_trip(term, vote, commit, entries):
    hard_state = HardState(term, vote, commit)
    assert decode_append(encode_append(hard_state, entries)) == (hard_state, entries)


@given(st.binary(max_size=200))
def test_any_payload_is_read_or_refused(payload):
    for decode in (decode_append, LogState.decode):
        with contextlib.suppress(ValueError):
            decode(payload)


def test_new_log_is_empty_after_its_base(raft):
    recovered = recover(raft)
    assert recovered.entries == []
    state = recovered.log.state
    assert (state.base, state.voters, state.learners) == (LogPosition(5, 1), (1, 2, 3), (4,))
    assert state.hard_state == HardState(1, 0, 5)


def test_a_log_is_not_initialised_twice(raft):
    with pytest.raises(DirectoryNotEmpty):
        initialise_log(raft, voters=[1])


@pytest.mark.parametrize("fault", ["deleted", "moved", "replaced by a copy"])
def test_append_fails_if_a_restart_would_not_find_it(raft, fault):
    log = recover_log(raft).log
    write(log, 6, 7)
    moved = raft.rename(raft.with_name("moved"))
    if fault == "deleted":
        shutil.rmtree(moved)
    elif fault == "replaced by a copy":
        shutil.copytree(moved, raft)
    with pytest.raises(DiskFailed, match="deleted or moved"):
        write(log, 8, 9)
    log.close()


def test_appended_entries_are_recovered(raft):
    recovered = recover_log(raft, segment_bytes=300)
    write(recovered.log, 6, 40)
    recovered.log.close()
    assert len(list(raft.glob("*.log"))) > 3
    again = recover(raft)
    assert again.entries == [entry(index) for index in range(6, 41)]
    assert again.log.state.hard_state == HardState(1, 1, 39)
    assert again.last_position == LogPosition(40, 1)


def test_a_later_record_replaces_a_conflicting_suffix(raft):
    log = recover_log(raft).log
    write(log, 6, 12)
    log.append(HardState(2, 3, 8), [entry(9, 2), entry(10, 2)])
    log.close()
    recovered = recover(raft)
    assert [(one.index, one.term) for one in recovered.entries] == [(6, 1), (7, 1), (8, 1), (9, 2), (10, 2)]
    assert recovered.log.get_term_at(9) == 2
    assert recovered.log.get_term_at(11) is None


def in_memory(seed: int = 0) -> SimulatedDisk:
    disk = SimulatedDisk(RAFT.parent, random.Random(seed))
    initialise_log(RAFT, voters=[1, 2, 3], disk=disk)
    return disk


def test_a_tail_torn_at_any_byte_is_cut_off():
    disk = in_memory()
    log = recover_log(RAFT, disk=disk).log
    write(log, 6, 9)
    path = log.active_path
    whole = len(disk.file(path).data)
    log.append(HardState(7, 2, 9), [entry(10, 7), entry(11, 7)])
    data = disk.read(path)
    for end in range(whole, len(data)):
        disk.file(path).data[:] = data[:end]
        recovered = recover_log(RAFT, disk=disk)
        assert recovered.last_position == LogPosition(9, 1)
        assert recovered.log.state.hard_state == HardState(1, 1, 8)
        assert len(disk.file(path).data) == whole
        # Entries that are appended now must be readable later.
        recovered.log.append(HardState(8, 0, 9), [entry(10, 8)])
        assert recover_log(RAFT, disk=disk).last_position == LogPosition(10, 8)


def test_a_tail_whose_sectors_never_reached_the_disk_is_cut_off(raft):
    log = recover_log(raft).log
    write(log, 6, 9)
    whole = log.active_path.stat().st_size
    log.append(HardState(1, 1, 9), [entry(10, size=3000)])
    log.close()
    data = bytearray(log.active_path.read_bytes())
    for sector in range(whole // 512 + 1, len(data) // 512):
        torn = bytearray(data)
        torn[sector * 512 : (sector + 1) * 512] = bytes(512)
        log.active_path.write_bytes(torn)
        assert recover(raft).last_position == LogPosition(9, 1)
    log.active_path.write_bytes(data[:whole] + bytes(len(data) - whole))
    assert recover(raft).last_position == LogPosition(9, 1)


def test_a_byte_that_was_flipped_anywhere_is_damage():
    disk = in_memory()
    log = recover_log(RAFT, segment_bytes=400, disk=disk).log
    write(log, 6, 20, size=37)
    paths = disk.list(RAFT, ".log")
    assert len(paths) > 3
    # Recovery reads the last two segments, because the last one starts after an uncommitted entry.
    for path in paths[-2:]:
        for at in sample(range(len(disk.file(path).data)), one_in=3):
            disk.file(path).data[at] ^= 0x10
            with pytest.raises(DamagedLog) as caught:
                recover_log(RAFT, disk=disk)
            assert caught.value.fields["file"] == str(path)
            assert int(caught.value.fields["byte"]) <= at
            disk.file(path).data[at] ^= 0x10
    # The scrub finds damage in the older segments.
    for segment in recover_log(RAFT, disk=disk).log.list_segments():
        assert is_segment_intact(segment, disk)
        for at in sample(range(segment.size), one_in=3):
            disk.file(segment.path).data[at] ^= 0x10
            assert not is_segment_intact(segment, disk)
            disk.file(segment.path).data[at] ^= 0x10
    assert recover_log(RAFT, disk=disk).last_position.index == 20


def test_segment_with_non_numeric_name_is_reported_as_damage(raft):
    [segment] = raft.glob("*.log")
    (raft / "copy.log").write_bytes(segment.read_bytes())
    with pytest.raises(DamagedLog, match=r"copy\.log.*does not have the name of a segment"):
        recover(raft)


def test_a_segment_that_is_missing_or_cut_is_damage(raft):
    log = recover_log(raft, segment_bytes=300).log
    write(log, 6, 30)
    log.close()
    paths = sorted(raft.glob("*.log"))
    assert len(paths) > 3
    middle = paths[1].read_bytes()
    paths[1].unlink()
    with pytest.raises(DamagedLog):
        recover(raft)
    paths[1].write_bytes(middle[:-1])
    assert not is_segment_intact(recover(raft).log.list_segments()[1], Disk())
    paths[1].write_bytes(middle)
    first = paths[0].read_bytes()
    paths[0].unlink()
    with pytest.raises(DamagedLog):
        recover(raft)
    paths[0].write_bytes(first)
    recover(raft)


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere memory cannot be left out")
def test_log_read_bypasses_page_cache(raft, monkeypatch):
    dropped = []
    monkeypatch.setattr("os.posix_fadvise", lambda *what: dropped.append(what[1:]), raising=False)
    recover(raft)
    assert dropped == [(0, 0, os.POSIX_FADV_DONTNEED)]


def test_a_flipped_bit_before_sectors_of_zeros_is_damage_and_no_torn_tail(raft):
    log = recover_log(raft).log
    before = log.active_path.stat().st_size
    log.append(HardState(2, 1, 5), [StoredEntry(6, 2, b"head" + bytes(3000) + b"tail")])
    log.close()
    sound = log.active_path.read_bytes()
    for bit in sample(
        [*range(8 * before, 8 * before + 8 * 80), *range(8 * before + 800, 8 * len(sound), 97)], one_in=7
    ):
        flipped = bytearray(sound)
        flipped[bit // 8] ^= 1 << bit % 8
        log.active_path.write_bytes(flipped)
        with pytest.raises(DamagedLog, match="one bit"):
            recover(raft)
    # An unfinished write is still distinguished from a flipped bit.
    log.active_path.write_bytes(sound[:before] + bytes(512) + sound[before + 512 :])
    assert recover(raft).entries == []


def test_a_lost_sector_with_one_set_bit_is_a_torn_tail(raft):
    log = recover_log(raft).log
    before = log.active_path.stat().st_size
    log.append(HardState(2, 1, 5), [StoredEntry(6, 2, b"x" * 1000 + bytes(1000) + b"\x04" + bytes(1000))])
    log.close()
    data = bytearray(log.active_path.read_bytes())
    data[data.index(b"\x04" + bytes(1000), before)] = 0
    log.active_path.write_bytes(data)
    assert recover(raft).entries == []


def test_zeros_in_the_middle_of_the_last_segment_are_damage(raft):
    log = recover_log(raft).log
    write(log, 6, 40, size=200)
    log.close()
    data = bytearray(log.active_path.read_bytes())
    data[1024:1536] = bytes(512)
    log.active_path.write_bytes(data)
    with pytest.raises(DamagedLog):
        recover(raft)


def test_user_data_is_not_mistaken_for_a_record(raft, tmp_path):
    # A record of another log, in the body of an entry whose own head never reached the disk.
    initialise_log(tmp_path / "other", voters=[1])
    foreign = recover(tmp_path / "other").log.active_path.read_bytes()
    log = recover_log(raft).log
    write(log, 6, 7)
    log.append(HardState(1, 1, 7), [StoredEntry(8, 1, bytes(1024) + foreign)])
    log.close()
    data = log.active_path.read_bytes()
    head = data.rindex(b"\xf5rec", 0, len(data) - len(foreign))
    log.active_path.write_bytes(data[:head] + bytes(len(data) - head - len(foreign)) + foreign)
    assert recover(raft).last_position == LogPosition(7, 1)


class RecordingDisk(Disk):
    """Counts what was written and not synced."""

    def __init__(self) -> None:
        self.unsynced = 0
        self.syncs = 0

    def write(self, descriptor: int, data: bytes, path: Path) -> None:
        super().write(descriptor, data, path)
        self.unsynced += len(data)

    def sync(self, descriptor: int, path: Path) -> None:
        super().sync(descriptor, path)
        self.unsynced = 0
        self.syncs += 1


def test_append_is_durable_with_one_sync(raft):
    disk = RecordingDisk()
    log = recover_log(raft, disk=disk).log
    for index in range(6, 12):
        log.append(HardState(1, 1, 5), [entry(index)])
        assert disk.unsynced == 0
        # The first sync happened during recovery.
        assert disk.syncs == index - 4
    log.append(HardState(2, 1, 5), [])
    assert disk.unsynced == 0
    log.close()


def test_store_aligned_with_log_changes_nothing(raft):
    log = recover_log(raft).log
    write(log, 6, 20)
    log.close()
    recovered = recover_log(raft)
    assert align_log_with_store(recovered, (12, 1), "store") == 12
    assert recovered.last_position == LogPosition(20, 1)
    assert align_log_with_store(recovered, (0, 0), "store") == INITIAL_INDEX
    # Applied entries are committed, even if the hard state on the disk is older.
    assert align_log_with_store(recovered, (20, 1), "store") == 20
    assert recovered.log.state.hard_state.commit == 20
    recovered.log.close()


@pytest.mark.parametrize("applied", [(100, 4), (15, 4)])
def test_store_ahead_of_log_resets_log(raft, applied):
    log = recover_log(raft).log
    for index in range(6, 16):
        log.append(HardState(2, 3, 8), [entry(index, 2)])
    log.close()
    recovered = recover_log(raft)
    assert align_log_with_store(recovered, applied, "store") == applied[0]
    assert recovered.entries == []
    recovered.log.close()
    again = recover(raft).log.state
    assert again.base == LogPosition(*applied)
    assert again.hard_state == HardState(4, 0, applied[0])


def test_vote_survives_log_reset(raft):
    log = recover_log(raft).log
    log.append(HardState(9, 3, 5), [])
    log.close()
    recovered = recover_log(raft)
    align_log_with_store(recovered, (100, 4), "store")
    recovered.log.close()
    assert recover(raft).log.state.hard_state == HardState(9, 3, 100)


def test_a_store_that_contradicts_the_committed_log_is_refused(raft):
    log = recover_log(raft).log
    write(log, 6, 20)
    log.close()
    with pytest.raises(DamagedLog):
        align_log_with_store(recover(raft), (10, 2), "store")


def test_a_store_older_than_the_log_is_refused(tmp_path):
    initialise_log(tmp_path / "raft", index=1_000_000_100, term=8, voters=[1])
    with pytest.raises(DamagedStore):
        align_log_with_store(recover(tmp_path / "raft"), (0, 0), "store")


def test_acknowledged_entries_survive_power_loss_at_any_point():
    finished = False
    for power in range(120):
        disk = in_memory(power)
        acknowledged = 5
        base = 5
        log = recover_log(RAFT, segment_bytes=300, disk=disk).log
        disk.power = power
        try:
            for index in range(6, 22):
                log.append(HardState(1, 1, index - 1), [entry(index)])
                acknowledged = index
            compacted = log.find_compaction_index(15, 300)
            log.compact(LogPosition(compacted, 1))
            base = compacted
            log.reset(LogState(HardState(2, 0, 50), LogPosition(50, 2), (1,)))
            acknowledged = 50
            base = 50
            finished = True
        except PowerLoss:
            disk.crash(power=True)
        disk.power = None
        recovered = recover(RAFT, segment_bytes=300, disk=disk)
        found = recovered.log.state.base.index
        assert recovered.last_position.index >= acknowledged
        assert found >= base
        assert [one.index for one in recovered.entries] == list(range(found + 1, recovered.last_position.index + 1))
    assert finished


def test_recovery_syncs_writes_of_killed_process():
    # Its unsynced records stay in the page cache, where they look durable to the next process.
    kept = 0
    for power in range(1, 12):
        disk = in_memory(power)
        log = recover_log(RAFT, segment_bytes=150, disk=disk).log
        disk.power = power
        with contextlib.suppress(PowerLoss):
            for index in range(6, 12):
                log.append(HardState(index, 1, index - 1), [entry(index)])
        disk.crash(power=False)
        found = recover_log(RAFT, segment_bytes=150, disk=disk)
        disk.crash(power=True)
        again = recover_log(RAFT, segment_bytes=150, disk=disk)
        assert again.last_position == found.last_position
        assert again.log.state.hard_state == found.log.state.hard_state
        kept += found.last_position.index > 5
    assert kept > 5


HARD = HardState(2, 1, 5)


@pytest.mark.parametrize("records", [[[6, 7], [9]], [[6, 8]], [[6, 7, 7]]])
def test_non_consecutive_entries_are_damage(tmp_path: Path, records: list[list[int]]) -> None:
    initialise_log(tmp_path, voters=[1])
    log = recover_log(tmp_path).log
    for indexes in records:
        log.append(HARD, [StoredEntry(index, 2, b"x") for index in indexes])
    log.close()
    with pytest.raises(DamagedLog, match="does not follow"):
        recover_log(tmp_path)


def test_last_hard_state_wins(tmp_path: Path) -> None:
    initialise_log(tmp_path, voters=[1])
    log = recover_log(tmp_path).log
    log.append(HARD, [StoredEntry(6, 2, b"x")])
    log.append(HardState(3, 2, 6), [])
    log.close()
    found = recover_log(tmp_path)
    assert found.log.state.hard_state == HardState(3, 2, 6)
    assert [entry.index for entry in found.entries] == [6]


def test_compaction_drops_whole_segments_and_keeps_the_rest(raft):
    log = recover_log(raft, segment_bytes=400).log
    write(log, 6, 60)
    size = log.size
    index = log.find_compaction_index(40, 500)
    assert INITIAL_INDEX < index <= 40
    log.compact(LogPosition(index, 1))
    assert log.size < size
    assert log.find_compaction_index(index, 500) == 0
    write(log, 61, 65)
    log.close()
    recovered = recover(raft, segment_bytes=400)
    assert recovered.log.state.base == LogPosition(index, 1)
    assert recovered.entries == [entry(one) for one in range(index + 1, 66)]
    assert recovered.log.get_term_at(index) == 1


def test_compaction_keeps_a_tail_for_slow_followers(raft):
    log = recover_log(raft, segment_bytes=400).log
    write(log, 6, 60)
    log.compact(LogPosition(log.find_compaction_index(60, 1000), 1))
    assert log.size >= 1000
    log.close()


def test_compaction_up_to_an_index_whose_commit_was_never_written(raft):
    log = recover_log(raft, segment_bytes=400).log
    for index in range(6, 41):
        log.append(HardState(1, 1, 5), [entry(index)])
    index = log.find_compaction_index(30, 500)
    assert index > 5
    log.compact(LogPosition(index, 1))
    log.close()
    assert recover(raft, segment_bytes=400).log.state.hard_state.commit == index


def test_suffix_replaced_from_before_oldest_remaining_entry(raft):
    log = recover_log(raft, segment_bytes=400).log
    write(log, 6, 30)
    log.append(HardState(2, 0, 9), [entry(10, 2)])
    for index in range(11, 31):
        log.append(HardState(2, 0, index - 1), [entry(index, 2)])
    log.compact(LogPosition(log.find_compaction_index(28, 400), 2))
    base = log.state.base
    log.close()
    assert base.index > 10
    recovered = recover(raft, segment_bytes=400)
    assert [(one.index, one.term) for one in recovered.entries] == [(index, 2) for index in range(base.index + 1, 31)]


@pytest.mark.parametrize("restarted", [False, True])
def test_segments_of_replaced_entries_become_obsolete_at_once(raft, restarted):
    log = recover_log(raft, segment_bytes=400).log
    write(log, 6, 60)
    log.compact(LogPosition(log.find_compaction_index(20, 0), 1))
    base = log.state.base.index
    long = log.size
    for index in range(base + 1, base + 3):
        log.append(HardState(2, 0, base), [entry(index, 2)])
    if restarted:
        log.close()
        log = recover_log(raft, segment_bytes=400).log
    assert log.size < long / 3
    log.close()
    assert recover(raft).entries == [entry(base + 1, 2), entry(base + 2, 2)]


def test_a_segment_of_which_only_the_tail_was_replaced_stays(raft):
    log = recover_log(raft, segment_bytes=400).log
    write(log, 6, 60)
    # The first segment holds 6, 7 and 8.
    log.append(HardState(2, 0, 7), [entry(8, 2)])
    assert log.find_compaction_index(8, 0) == 7
    log.close()
    assert [(one.index, one.term) for one in recover(raft).entries] == [(6, 1), (7, 1), (8, 2)]


def test_a_crash_between_compaction_and_removal_loses_nothing(raft):
    log = recover_log(raft, segment_bytes=400).log
    write(log, 6, 60)
    before = sorted(raft.glob("*.log"))
    index = log.find_compaction_index(40, 500)
    log.compact(LogPosition(index, 1))
    log.close()
    assert sorted(raft.glob("*.log")) == before
    recovered = recover(raft)
    assert recovered.log.state.base == LogPosition(index, 1)
    assert recovered.entries[0].index == index + 1
    assert recovered.log.obsolete_segments[0].path == before[0]


def test_reset_discards_earlier_entries(raft):
    log = recover_log(raft).log
    write(log, 6, 20)
    log.reset(LogState(HardState(3, 0, 100), LogPosition(100, 3), (1, 2, 3, 5)))
    log.append(HardState(3, 0, 100), [entry(101, 3)])
    log.close()
    assert len(log.list_segments()) == 1
    recovered = recover(raft)
    assert recovered.entries == [entry(101, 3)]
    assert recovered.log.state.voters == (1, 2, 3, 5)


def test_a_crash_between_reset_and_removal_brings_no_old_entry_back(raft):
    log = recover_log(raft).log
    write(log, 6, 20)
    log.reset(LogState(HardState(3, 0, 10), LogPosition(10, 3), (1, 2, 3)))
    log.close()
    assert len(list(raft.glob("*.log"))) == 2
    assert recover(raft).last_position == LogPosition(10, 3)
    assert len(recover(raft).log.list_segments()) == 1


def test_restart_reads_only_the_end_of_a_long_log(raft, monkeypatch):
    log = recover_log(raft, segment_bytes=400).log
    for term in range(1, 5):
        write(log, max(6, 100 * term - 100), 100 * term - 1, term=term)
    log.close()
    read_paths = []
    monkeypatch.setattr(Disk, "read", lambda _, path: read_paths.append(path) or path.read_bytes())

    recovered = recover_log(raft)
    recovered.log.close()

    assert len(read_paths) <= 2
    assert recovered.log.size == log.size
    assert [recovered.log.get_term_at(index) for index in (99, 100, 299, 300, 399, 400)] == [1, 2, 3, 4, 4, None]


def test_restart_verifies_uncommitted_entries_in_all_segments(raft):
    log = recover_log(raft, segment_bytes=400).log
    write(log, 6, 30)
    for index in range(31, 60):
        log.append(HardState(1, 1, 30), [entry(index)])
    log.close()
    log.find_segment(35).path.write_bytes(b"")
    with pytest.raises(DamagedLog):
        recover_log(raft, applied=LogPosition(30, 1))


def test_replaced_entries_are_never_read_from_an_old_segment(raft):
    log = recover_log(raft, segment_bytes=400).log
    for index in range(6, 31):
        log.append(HardState(1, 1, 5), [entry(index)])
    write(log, 8, 60, term=2)
    log.close()
    for opened in (log, recover(raft).log):
        assert read_segment_entries(opened.find_segment(7), 7, Disk()) == [entry(6), entry(7)]
        assert read_segment_entries(opened.find_segment(8), 8, Disk())[0] == entry(8, term=2)


def test_missing_old_segment_moves_the_base_past_it(raft):
    log = recover_log(raft, segment_bytes=400).log
    write(log, 6, 20)
    write(log, 21, 60, term=2)
    log.close()
    missing = log.find_segment(30)
    missing.path.unlink()
    recovered = recover(raft, applied=LogPosition(60, 2))
    assert recovered.log.state.base == LogPosition(missing.last_index, 2)
    assert recovered.entries == [entry(index, term=2) for index in range(missing.last_index + 1, 61)]


def test_log_limits_match_documentation():
    options = build_consensus_options()
    text = (ROOT / "docs" / "limits.md").read_text()
    for size in (options.cache_bytes, options.memory_bytes, options.memory_bytes + 2 * options.peer_inbox_bytes):
        assert f"{size >> 20} MiB" in text
