"""The client side of gRPC: channels, methods, credentials and typed errors.

Start with `open_channel` in `channel.py`. No other package creates a channel. This package never creates a server.
"""

from quiesce.rpc.channel import open_channel
from quiesce.rpc.error_status import from_rpc_error

__all__ = ["from_rpc_error", "open_channel"]
