"""Creates all gRPC servers and channels, with their limits, keep-alive and typed errors.

Start with `RpcServer` in `server.py`; `AdmissionControl` limits the calls of its services. No other package creates
servers or channels.
"""

from quiesce.rpc.error_status import from_rpc_error
from quiesce_core.server.admission import AdmissionControl, get_max_response_bytes, paginate
from quiesce_core.server.server import RpcServer, open_channel, open_server

__all__ = [
    "AdmissionControl",
    "RpcServer",
    "from_rpc_error",
    "get_max_response_bytes",
    "open_channel",
    "open_server",
    "paginate",
]
