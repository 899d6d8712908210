"""The replicated state of a node: what applying an entry of the log does.

`ReplicatedState` gets the committed entries, and `commands.py` decides what each command does. All replicas must reach
the same state, so nothing here may depend on the clock, on chance or on the node.
"""

from quiesce_node.state.replicated_state import ReplicatedState

__all__ = ["ReplicatedState"]
