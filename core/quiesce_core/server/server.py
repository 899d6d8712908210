"""Creates all gRPC servers, with health service, reflection and limits."""

from __future__ import annotations

import asyncio
import resource
import socket
from collections.abc import Callable, Iterable
from typing import Any

import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1._async import HealthServicer
from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc
from grpc_reflection.v1alpha._async import ReflectionServicer

from quiesce import reasons
from quiesce.addresses import split_address
from quiesce.limits import CONNECTIONS, OPEN_CALLS, RESERVED_FILES, SERVER_OPTIONS
from quiesce_core.server import tls
from quiesce_core.server.access import Authorizer
from quiesce_core.server.admission import ErrorTranslator, Intake, ServerPools
from quiesce_core.server.measurements import RequestCounts
from quiesce_core.server.shares import AdmissionController, Pool


def open_listening_socket(address: str) -> socket.socket:
    """Return a socket that listens on `host:port`.

    Raises:
        AddressInUse: the address is in use, or does not belong to this machine.
    """
    host, port = split_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family)
    try:
        # With this option, old connections that still close do not block the address.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((host, port))
        listener.listen()
    except OSError as error:
        listener.close()
        raise reasons.address_in_use(address=address, detail=error.strerror or error) from None
    return listener


def check_address_free(address: str) -> None:
    """Check that `host:port` is free. Another process may still take it before the caller does.

    Raises:
        AddressInUse: the address is in use, or does not belong to this machine.
    """
    open_listening_socket(address).close()


class RpcServer:
    """A gRPC server that reports its health by service name.

    Add services to `grpc`, which admits their calls, or to a separate `create_intake`. Services create their own
    pools with `admission`.

    Args:
        address: `host:port` to listen on. Port 0 selects a free port.
        credentials: returns the certificate of the port; None: plain text.
        make_authorizer: returns what checks the callers; None: everybody may call everything.
        translate_error: for the services of `grpc`, as in `Intake`.
    """

    def __init__(
        self,
        address: str,
        credentials: Callable[[], grpc.ServerCredentials | None] = tls.create_server_credentials,
        make_authorizer: Callable[[], Authorizer | None] = tls.create_authorizer,
        translate_error: ErrorTranslator | None = None,
    ) -> None:
        self.address = address
        self._credentials = credentials
        connections = ("grpc.max_allowed_incoming_connections", reserve_connection_limit())
        self._server = grpc.aio.server(options=[*SERVER_OPTIONS, connections])
        self.authorizer = make_authorizer()
        self.requests = RequestCounts()
        self.admission = AdmissionController(address)
        self.pools = ServerPools(self.admission)
        calls = self.admission.create_pool("calls", OPEN_CALLS)
        self.intake = self.create_intake(calls, translate_error=translate_error)
        self.grpc = self.intake.as_server
        # A gRPC server cannot be started a second time.
        self.is_stopped = False
        self._port: int | None = None
        self._reauthorize_task: asyncio.Task[None] | None = None
        self._health = HealthServicer()

    def create_intake(self, calls: Pool, **options: Any) -> Intake:
        """Return an intake for services with their own pool of calls. The options are those of `Intake`."""
        return Intake(self._server, self.pools, calls, authorizer=self.authorizer, requests=self.requests, **options)

    async def set_serving(self, service: str, serving: bool) -> None:
        """Set the health status of `service`. The name "" stands for the whole process."""
        status = health_pb2.HealthCheckResponse.SERVING if serving else health_pb2.HealthCheckResponse.NOT_SERVING
        await self._health.set(service, status)

    def listen(self) -> int:
        """Bind the address, and return the port. Calls wait until `start`.

        Raises:
            AddressInUse: the address is in use, or does not belong to this machine.
        """
        if self._port is None:
            # Check this first, because gRPC would print its own message to standard error.
            check_address_free(self.address)
            try:
                credentials = self._credentials()
                port = (
                    self._server.add_insecure_port(self.address)
                    if credentials is None
                    else self._server.add_secure_port(self.address, credentials)
                )
            except RuntimeError as error:
                raise reasons.address_in_use(address=self.address, detail=str(error)) from error
            if port == 0:
                raise reasons.address_in_use(address=self.address, detail="the bind was refused")
            self._port = port
        return self._port

    async def start(self, services: Iterable[str]) -> int:
        """Start to answer calls, and return the port. `services` are the full names of the services, for reflection.

        Raises:
            AddressInUse: the address is in use, or does not belong to this machine.
        """
        names = [*services, health_pb2.DESCRIPTOR.services_by_name["Health"].full_name, reflection.SERVICE_NAME]
        # These come last, because gRPC asks the services for the handler of a call in the order of their addition.
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self.grpc)
        reflection_pb2_grpc.add_ServerReflectionServicer_to_server(ReflectionServicer(names), self.grpc)
        port = self.listen()
        await self._server.start()
        if self.authorizer is not None:
            self._reauthorize_task = asyncio.create_task(self.authorizer.reauthorize_streams())
        return port

    async def stop(self, grace_s: float) -> None:
        """Refuse new calls, and cancel the calls that still run after `grace_s` seconds."""
        if self._reauthorize_task is not None:
            self._reauthorize_task.cancel()
        await self._health.enter_graceful_shutdown()
        await self._server.stop(grace_s)
        self.is_stopped = True


def reserve_connection_limit() -> int:
    """Return the maximum number of connections. If the process may open too few files, raise that limit first.

    Many systems start processes with a limit of 1,024 open files, but permit far more.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    required_files = CONNECTIONS + RESERVED_FILES
    if soft != resource.RLIM_INFINITY and soft < required_files:
        soft = required_files if hard == resource.RLIM_INFINITY else min(required_files, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        return max(soft - RESERVED_FILES, soft // 4)
    return CONNECTIONS
