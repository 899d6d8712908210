"""The node's replicated state machine, which applies committed Raft log entries to the store.

`ReplicatedState` receives the entries. Each entry contains a list of commands, which `commands.py` dispatches. All
replicas must reach the same state, so no result may depend on the clock, on randomness, or on the node that runs it.
"""

from quiesce_node.state.replicated_state import OFFLINE_HOOKS, ReplicatedState, StateHooks

__all__ = ["OFFLINE_HOOKS", "ReplicatedState", "StateHooks"]
