"""A node's Raft settings, including the clocks, disk and callbacks that tests and simulations replace."""

import secrets
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from quiesce.limits import MEBIBYTE, PEER_KEEPALIVE_S
from quiesce_node.raft.disk import Disk, exit_with_error

SEGMENT_BYTES = 16 * MEBIBYTE
DEFAULT_CHECKPOINT_RATE = 32 * MEBIBYTE
HOLD_BYTES = 256 * MEBIBYTE

SaltGenerator = Callable[[], int]
# Called with a file's path and its name in the store. Raises DamagedStore if the file is damaged. Blocking.
VerifyFile = Callable[[Path, str], None]


def generate_salt() -> int:
    """Return a random salt for a new log segment."""
    return secrets.randbits(32)


@dataclass(frozen=True, slots=True, kw_only=True)
class StateTransferChecks:
    """The checks that keep a state transfer from spreading damage. See section 4 of decision 0204.

    Raft does not know the format of the store, so its caller provides them. None of them has a default, because a
    forgotten check would silently accept every checkpoint.
    """

    # Reduces a new checkpoint to files that no longer change, and that the receiver needs. Raises DamagedStore unless
    # they contain the state at the given log index.
    trim_checkpoint: Callable[[Path, int], Awaitable[None]]
    # Verifies each file of a state transfer, at both ends.
    verify_file: VerifyFile
    # Raises DamagedStore if the records of the checkpoint in a directory do not match their rolling checksums.
    verify_records: Callable[[Path], Awaitable[None]]
    # Raises an error if this node must not accept a checkpoint from the node with this id.
    check_store_sender: Callable[[int], None]
    # Raises an error if this node must not send a checkpoint, because its store may be wrong.
    check_may_send_store: Callable[[], None]
    # Called on the event loop if a state transfer has found damage in this node's store.
    on_damage_found: Callable[[], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsensusOptions:
    """Intervals, limits and callbacks for Raft. The defaults are the values that the daemon uses.

    The callbacks about free space have no defaults, because a forgotten one would let the log fill the disk.
    """

    # Raft measures time in ticks of this length. Each tick wakes the Raft thread, even on an idle node.
    tick_ms: int = 100
    heartbeat_ticks: int = 1
    # A follower starts an election after not hearing from a leader for one to two times this many ticks.
    election_ticks: int = 10

    # Maximum number and size of the commands in one log entry. A larger command gets its own entry.
    entry_commands: int = 1024
    entry_bytes: int = MEBIBYTE
    # Maximum number and total size of the unacknowledged appends to one follower. The last append may exceed the size.
    inflight_messages: int = 128
    inflight_bytes: int = 8 * MEBIBYTE
    # Maximum size of one append. A larger entry is sent alone.
    message_bytes: int = MEBIBYTE
    # Maximum number and total size of the commands that are waiting for their outcome.
    waiting_proposals: int = 16_384
    waiting_bytes: int = 64 * MEBIBYTE
    # Maximum number of readers that are waiting for a read barrier.
    waiting_readers: int = 65_536
    # After losing leadership, a node waits this long for the outcome of its proposals.
    orphan_grace_s: float = 1.0

    # Maximum size of the committed entries that wait in the applier's queue.
    apply_bytes: int = 16 * MEBIBYTE
    # Memory for the newest entries that are already applied. Older entries are read from disk.
    cache_bytes: int = 32 * MEBIBYTE
    # Maximum memory for unapplied entries. Above it, a follower drops appends and a leader rejects proposals.
    # Messages that were already received can overshoot it by twice `peer_inbox_bytes`, or by `waiting_bytes`.
    memory_bytes: int = 384 * MEBIBYTE
    # Maximum size of the queued messages from all peers, and to one peer.
    peer_inbox_bytes: int = 64 * MEBIBYTE
    peer_outbox_bytes: int = 64 * MEBIBYTE

    # The size of one log file.
    segment_bytes: int = SEGMENT_BYTES
    # Above `compact_bytes` the log is compacted. At least `keep_bytes` remain for slow followers.
    compact_bytes: int = 64 * MEBIBYTE
    keep_bytes: int = 16 * MEBIBYTE
    # Up to this size, the log keeps all entries that another node still needs, even if that node is down.
    # The daemon sets it to `log_retention`.
    hold_bytes: int = HOLD_BYTES
    # Whether the disk is nearly full. The log is then not kept for nodes that are down.
    is_space_low: Callable[[], bool]
    # By how many bytes the log may still grow. If negative, it must give that much back, so that writes can continue.
    get_spare_bytes: Callable[[], float]

    # Bytes per second for all checkpoint transfers together. 0: no limit.
    checkpoint_rate: int = DEFAULT_CHECKPOINT_RATE
    # Returns the free space that an incoming checkpoint must leave, in bytes.
    get_reserve_bytes: Callable[[], int]
    # Both sides give up a state transfer that has made no progress for this long, at the latest.
    checkpoint_keep_s: float = 600.0
    # A checkpoint is sent in messages of this size.
    checkpoint_chunk_bytes: int = MEBIBYTE // 4
    # The timeout for sending one chunk. A receiver waits at least this long for a silent sender.
    checkpoint_stall_s: float = 30.0

    # A removed node waits at most this long until a majority of the others knows of its removal.
    removal_timeout_s: float = 30.0

    # A node that may have lost the tail of its log waits this long for unreachable voters before it votes.
    vote_delay_s: float = 30.0
    # False during a repair: the node stores entries and votes, but applies nothing and never campaigns.
    has_store: bool = True

    # The highest command level that this node supports. It reports this to the other nodes.
    level: int = 0
    # Initial election priority. If their logs are equal, a node does not vote for a lower-priority candidate.
    priority: int = 0
    disk: Disk = field(default_factory=Disk)
    new_salt: SaltGenerator = generate_salt
    # Whether the disk has free space for an append message of this size in bytes. If not, the message is dropped.
    accepts_append: Callable[[int], bool]
    # Unix time in seconds.
    clock: Callable[[], float] = time.time
    monotonic: Callable[[], float] = time.monotonic
    # Called on any thread after an error that makes it unsafe to continue.
    on_fatal: Callable[[BaseException], None] = exit_with_error

    def with_election_timeout(self, timeout_ms: int) -> ConsensusOptions:
        """Return a copy of these options with a different election timeout.

        A shorter timeout shortens the tick, so that it still covers as many heartbeats. A longer timeout does not slow
        the heartbeats down, because other nodes may still have the old timeout during a rolling restart.
        """
        tick_ms = min(self.tick_ms, timeout_ms // self.election_ticks)
        return replace(self, tick_ms=tick_ms, election_ticks=round(timeout_ms / tick_ms))

    @property
    def peer_silence_s(self) -> float:
        """A connection for Raft messages is opened again if the peer has not responded or read for this long."""
        return 3 * PEER_KEEPALIVE_S + self.election_ticks * self.tick_ms / 1000

    def resize_log(self, hold_bytes: int) -> ConsensusOptions:
        """Return a copy with a different `hold_bytes`. A smaller value scales down the other sizes of the log too."""
        factor = min(1.0, hold_bytes / self.hold_bytes)
        return replace(
            self,
            segment_bytes=int(self.segment_bytes * factor),
            compact_bytes=int(self.compact_bytes * factor),
            keep_bytes=int(self.keep_bytes * factor),
            hold_bytes=hold_bytes,
            cache_bytes=int(self.cache_bytes * factor),
        )
