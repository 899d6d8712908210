"""`RpcServer`, the base of every gRPC port in Quiesce. It adds health checks, reflection and admission control."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import resource
import socket
from collections.abc import Callable, Collection, Iterable
from typing import Any

import grpc.aio
import structlog
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1._async import HealthServicer
from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc
from grpc_reflection.v1alpha._async import ReflectionServicer

from quiesce.addresses import split_address
from quiesce.errors import AddressInUse, AddressNotLocal, CannotListen, QuiesceError, ServiceNotOffered
from quiesce.limits import CONNECTIONS, OPEN_CALLS, RESERVED_FILES, SERVER_OPTIONS
from quiesce.rpc.error_status import abort_call, to_grpc_status
from quiesce_core.base.network import WILDCARD_HOSTS
from quiesce_core.server import completion_queue, tls
from quiesce_core.server.access import Authorizer
from quiesce_core.server.admission import Intake, ServerPools
from quiesce_core.server.calls import Context
from quiesce_core.server.measurements import RequestCounts
from quiesce_core.server.shares import AdmissionController, Pool

_PUBLIC_METHOD = re.compile(r"/(?P<service>quiesce\.v1\.[A-Za-z]{1,40})/\w+")
_NOT_LOCAL_ERRNOS = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
# How long the running calls get to finish when a server stops.
CALL_GRACE_S = 0.5
_log = structlog.get_logger("server")


def open_listening_socket(address: str) -> socket.socket:
    """Return a socket that listens on `host:port`. As in gRPC, `0.0.0.0` and `[::]` both accept IPv4 and IPv6.

    Raises:
        CannotListen: the address is in use, or does not belong to this machine.
    """
    host, port = split_address(address)
    try:
        if host in WILDCARD_HOSTS and socket.has_dualstack_ipv6():
            return socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
        return _listen_on_first_local_address(host, port)
    except (OSError, UnicodeError) as error:
        raise _build_listen_error(address, error) from None


def _listen_on_first_local_address(host: str, port: int) -> socket.socket:
    """Listen on the first address of `host` that this machine has, preferring IPv4. Raises OSError."""
    candidates = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    candidates.sort(key=lambda candidate: candidate[0] != socket.AF_INET)
    for family, _, _, _, socket_address in candidates:
        try:
            return socket.create_server(socket_address, family=family)
        except OSError as error:
            if error.errno not in _NOT_LOCAL_ERRNOS:
                raise
    raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))


def _build_listen_error(address: str, error: OSError | UnicodeError) -> CannotListen:
    if isinstance(error, socket.gaierror | UnicodeError):
        return AddressNotLocal(address=address, detail="its host name cannot be resolved")
    if error.errno in _NOT_LOCAL_ERRNOS:
        return AddressNotLocal(address=address, detail="no network interface of this machine has this address")
    detail = os.strerror(error.errno or 0)
    if error.errno == errno.EADDRINUSE:
        return AddressInUse(address=address, detail=detail)
    if error.errno == errno.EACCES:
        detail += ". Only a privileged process may use a port below 1024"
    return CannotListen(address=address, detail=detail)


def check_address_free(address: str) -> None:
    """Check that `host:port` is free. Another process may still take it before the caller does.

    Raises:
        CannotListen: the address is in use, or does not belong to this machine.
    """
    open_listening_socket(address).close()


class _UnknownMethodHandler(grpc.GenericRpcHandler):
    """Rejects calls of unknown methods without reading their requests, within the limits for unauthenticated callers.

    It also explains calls to the wrong kind of daemon, for which gRPC would only say "Method not found!".
    """

    def __init__(self, own_services: Iterable[str], pools: ServerPools) -> None:
        self._own_services = frozenset(own_services)
        self._pools = pools

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        """Return a handler that rejects the call."""
        match = _PUBLIC_METHOD.fullmatch(handler_call_details.method)

        async def reject_call(_messages: Any, context: Context) -> None:
            try:
                self._pools.check_headers(context)
                await self._pools.wait_for_turn(context)
                if match is None or match["service"] in self._own_services:
                    await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
                raise ServiceNotOffered(service=match["service"])
            except QuiesceError as error:
                status = to_grpc_status(error)
            await abort_call(context, status)

        # In gRPC's wire format a single message is a stream of one, so this handler fits every method.
        return grpc.stream_stream_rpc_method_handler(reject_call)


class _HealthService(HealthServicer):  # type: ignore[misc]  # the base class has no type annotations
    """grpcio's health service. It lacks `List`, whose inherited stub would fail with a traceback in the log."""

    async def List(self, _request: object, context: Context) -> Any:  # noqa: N802  the name of the gRPC method
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Health/List is not offered. Use Health/Check.")


class RpcServer:
    """A gRPC server that reports its health by service name.

    Register services with the `grpc` attribute, which applies admission control, or with a separate intake from
    `create_intake`. Services can create their own resource pools through `admission`.

    Args:
        address: `host:port` to listen on. Port 0 selects a free port.
        credentials: returns the TLS credentials, or None to disable TLS.
        make_authorizer: returns the authorizer, or None to allow all calls.
    """

    def __init__(
        self,
        address: str,
        credentials: Callable[[], grpc.ServerCredentials | None] = tls.create_server_credentials,
        make_authorizer: Callable[[], Authorizer | None] = tls.create_authorizer,
    ) -> None:
        """Create the gRPC server with its authorization and resource limits. It does not listen until it is started."""
        self.address = address
        self._credentials = credentials
        # This also raises the process's open file limit if it is too low.
        connections = ("grpc.max_allowed_incoming_connections", reserve_connection_limit())
        self._server = grpc.aio.server(options=[*SERVER_OPTIONS, connections])
        self.authorizer = make_authorizer()
        self.requests = RequestCounts()

        self.admission = AdmissionController(address)
        self.pools = ServerPools(self.admission)
        self._intakes: list[Intake] = []
        calls = self.admission.create_pool("calls", OPEN_CALLS)
        # The intake wraps every handler in admission control. `grpc` exposes it as a server to register services with.
        self.intake = self.create_intake(calls)
        self.grpc = self.intake.as_server

        # A gRPC server cannot be started a second time.
        self.is_stopped = False
        # Serves the calls in place of `grpc.aio`. None before `start`, and if the installed grpcio is incompatible.
        self.queue_server: completion_queue.CompletionQueueServer | None = None
        self._port: int | None = None
        self._reauthorize_task: asyncio.Task[None] | None = None
        self._health = _HealthService()

    def create_intake(self, calls: Pool, **options: Any) -> Intake:
        """Return an intake for services that need their own pool of calls. `options` are passed to `Intake`."""
        intake = Intake(self._server, self.pools, calls, authorizer=self.authorizer, requests=self.requests, **options)
        self._intakes.append(intake)
        return intake

    async def _use_completion_queue(self, batched_methods: Collection[str]) -> None:
        if problem := await completion_queue.check_interface():
            _log.warning(
                "grpcio's completion queue is unusable, so this server uses grpc.aio",
                grpcio=grpc.__version__,
                error=problem,
                detail="Small requests need several times more CPU time, and a flood of one method delays all others.",
                hint="Install the version of grpcio that Quiesce requires.",
            )
            return
        handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}
        for intake in self._intakes:
            handlers |= intake.wrap_all_handlers()
        self.queue_server = completion_queue.CompletionQueueServer(self._server, handlers, batched_methods)

    async def set_serving(self, service: str, serving: bool) -> None:
        """Set the health status of `service`. The empty name refers to the whole server."""
        status = health_pb2.HealthCheckResponse.SERVING if serving else health_pb2.HealthCheckResponse.NOT_SERVING
        await self._health.set(service, status)

    def listen(self) -> int:
        """Bind the address if it is not bound yet, and return the port. Incoming calls wait until `start`.

        Raises:
            CannotListen: the address is in use, or does not belong to this machine.
        """
        if self._port is not None:
            return self._port
        # Check this first, because gRPC would print its own message to standard error.
        check_address_free(self.address)
        try:
            credentials = self._credentials()
            if credentials is None:
                port = self._server.add_insecure_port(self.address)
            else:
                port = self._server.add_secure_port(self.address, credentials)
        except RuntimeError as error:
            raise AddressInUse(address=self.address, detail=str(error)) from error
        if port == 0:
            raise AddressInUse(address=self.address, detail="could not bind to the address")
        self._port = port
        self.pools.closer.server_port = port
        return port

    async def start(self, services: Iterable[str], *, batched_methods: Collection[str] = ()) -> int:
        """Start serving, and return the port.

        Args:
            services: the full service names to advertise through reflection.
            batched_methods: the methods whose concurrent calls are executed together, and should therefore be accepted
                together.

        Raises:
            CannotListen: the address is in use, or does not belong to this machine.
        """
        names = [*services, health_pb2.DESCRIPTOR.services_by_name["Health"].full_name, reflection.SERVICE_NAME]
        # Register these last, because gRPC searches the services in registration order on every call.
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self.grpc)
        reflection_pb2_grpc.add_ServerReflectionServicer_to_server(ReflectionServicer(names), self.grpc)
        self._server.add_generic_rpc_handlers((_UnknownMethodHandler(names, self.pools),))
        port = self.listen()
        await self._use_completion_queue(batched_methods)
        await self._server.start()
        if self.queue_server is not None:
            self.queue_server.start()
        if self.authorizer is not None:
            self._reauthorize_task = asyncio.create_task(self.authorizer.reauthorize_streams())
        return port

    async def stop(self, grace_s: float = CALL_GRACE_S) -> None:
        """Stop accepting calls, and cancel any that are still running after `grace_s` seconds."""
        if self._reauthorize_task is not None:
            self._reauthorize_task.cancel()
        await self._health.enter_graceful_shutdown()
        await self._server.stop(grace_s)
        if self.queue_server is not None:
            await self.queue_server.stop()
        self.is_stopped = True


def reserve_connection_limit() -> int:
    """Raise the open file limit if necessary, and return how many connections the server can accept.

    Many systems have a soft limit of 1,024 open files, but a far higher hard limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    required_files = CONNECTIONS + RESERVED_FILES
    if soft != resource.RLIM_INFINITY and soft < required_files:
        soft = required_files if hard == resource.RLIM_INFINITY else min(required_files, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        return max(soft - RESERVED_FILES, soft // 4)
    return CONNECTIONS
