"""The Raft consensus of a node: a log on disk, replicated to the other nodes and applied to a state machine.

Start with `Consensus` (consensus.py): it proposes commands, waits for read barriers, and transfers leadership. A
proposal goes from there through `RaftNode` (node.py), which writes and sends it, to `Applier` (applier.py). This
package must never promise anything to a client or to another node before it is on disk, and it does not know what a
command means.
"""

from quiesce_node.raft.applier import CheckpointMetadata, CommittedEntry, StateMachine
from quiesce_node.raft.consensus import Consensus
from quiesce_node.raft.disk import Disk
from quiesce_node.raft.log import INDEX_STEP, INITIAL_INDEX, INITIAL_TERM, initialise_log
from quiesce_node.raft.node import ConsensusStatus, PeerProgress
from quiesce_node.raft.options import ConsensusOptions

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
    "initialise_log",
]
