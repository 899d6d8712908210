"""Tries a daemon's certificate in real TLS handshakes and gRPC calls, which also works before its first start.

The two ports use different TLS libraries, and each rejects some keys and chains that the other accepts.
"""

import contextlib
import ssl
from collections.abc import Sequence

import grpc

from quiesce.errors import NotAuthenticated, QuiesceError, UntrustedCertificate
from quiesce.limits import CLIENT_TIMEOUT_S
from quiesce.rpc.tls import DNS_NAME
from quiesce.tasks import ask_all
from quiesce.v1 import node_pb2
from quiesce_core.server.access import Authorizer
from quiesce_core.server.daemon_certificate import DaemonCertificate
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.server import RpcServer

_NODE_SERVICE = node_pb2.DESCRIPTOR.services_by_name["Node"].full_name


def try_internal_handshake(certificate: DaemonCertificate) -> str:
    """Run the internal port's mutual TLS handshake between two holders of a certificate. Return the error, or ""."""
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client_context = certificate.load_ssl_context(ssl.PROTOCOL_TLS_CLIENT)
    server_context = certificate.load_ssl_context(ssl.PROTOCOL_TLS_SERVER)
    client = client_context.wrap_bio(to_client, to_server, server_hostname=DNS_NAME)
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    try:
        # In TLS 1.3, the sides take turns, and the server verifies the client's certificate in the last step.
        for side in (client, server, client):
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
        server.do_handshake()
    except ssl.SSLCertVerificationError as error:
        return error.verify_message
    except ssl.SSLError as error:
        return str(error.reason or error)
    return ""


async def try_local_call(certificate: DaemonCertificate) -> str:
    """Serve gRPC with a certificate on a loopback port, and call it with a daemon token. Return the error, or ""."""
    key_pair = certificate.load_key_pair()
    server = RpcServer(
        "127.0.0.1:0",
        credentials=lambda: grpc.ssl_server_credentials([(key_pair.key, key_pair.chain)]),
        make_authorizer=lambda: Authorizer(certificate.authorities.load_certificates),
    )

    async def get_status(_request: object, _context: object) -> node_pb2.NodeStatus:
        return node_pb2.NodeStatus()

    handler = grpc.unary_unary_rpc_method_handler(
        get_status, node_pb2.GetStatusRequest.FromString, node_pb2.NodeStatus.SerializeToString
    )
    server.grpc.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(_NODE_SERVICE, {"GetStatus": handler})])
    try:
        port = await server.start([])
    except QuiesceError:
        # gRPC does not distinguish an unsupported key from an address that is in use.
        return "gRPC cannot serve with this certificate and key"
    try:
        error = await _call_status(f"127.0.0.1:{port}", certificate, CLIENT_TIMEOUT_S)
    finally:
        await server.stop(0)
    if isinstance(error, UntrustedCertificate):
        # The client's own message advises about proxies and other clusters, which play no part in this call.
        return "gRPC's TLS library rejects the certificate or one of its authorities"
    return error.fields.get("detail", error.message()) if error else ""


async def find_rejecting_nodes(
    certificate: DaemonCertificate, addresses: Sequence[str], timeout_s: float
) -> dict[str, QuiesceError]:
    """Call nodes with a daemon token, and return the certificate errors by address. Unreachable nodes are ignored."""
    errors = await ask_all(addresses, lambda address: _call_status(address, certificate, timeout_s))
    return {
        address: error
        for address, error in errors.items()
        if isinstance(error, NotAuthenticated | UntrustedCertificate)
    }


async def _call_status(address: str, certificate: DaemonCertificate, timeout_s: float) -> QuiesceError | None:
    try:
        async with DaemonClient(address, certificate.credentials) as client:
            await client.admin.status(address, timeout=timeout_s)
    except QuiesceError as error:
        return error
    return None
