"""Tests real nodes under faults, and checks the answers that clients get."""

import os

# The nemesis starts processes. With fork support, gRPC waits up to a minute before each start until its threads are
# idle.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
