"""Raft consensus: a durable log that is replicated to the other nodes and applied to a state machine.

Start with `Consensus` (consensus.py), which proposes commands, waits for read barriers and transfers leadership.
The work is split across three threads, so that a slow disk does not block request handling:

* The **event loop** runs `Consensus` and all networking (peers.py, peer_link.py, transport.py). It also drives state
  transfers (checkpoint_sender.py, checkpoint_receiver.py), whose file I/O runs on worker threads.
* The **Raft thread** runs `RaftNode` (node.py). It owns the Raft core (raft-rs), and writes the log (log.py).
* The **applier thread** runs `Applier` (applier.py), which applies committed entries to the state machine.

This package must never acknowledge anything to a client or a peer before it is on disk. Except for membership changes,
it does not interpret commands.
"""

from quiesce_node.raft.applier import CheckpointMetadata, CommittedEntry, StateMachine
from quiesce_node.raft.consensus import Consensus
from quiesce_node.raft.disk import Disk
from quiesce_node.raft.log import INDEX_STEP, INITIAL_INDEX, INITIAL_TERM, initialise_log
from quiesce_node.raft.node import ConsensusStatus, PeerProgress
from quiesce_node.raft.options import ConsensusOptions, StateTransferChecks

__all__ = [
    "INDEX_STEP",
    "INITIAL_INDEX",
    "INITIAL_TERM",
    "CheckpointMetadata",
    "CommittedEntry",
    "Consensus",
    "ConsensusOptions",
    "ConsensusStatus",
    "Disk",
    "PeerProgress",
    "StateMachine",
    "StateTransferChecks",
    "initialise_log",
]
