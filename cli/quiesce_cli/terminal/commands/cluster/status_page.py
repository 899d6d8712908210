"""Decides when a command offers login codes for the status page, and serves the page for `quiesce up`."""

from __future__ import annotations

import asyncio
import socket
from typing import TYPE_CHECKING

from quiesce.addresses import is_loopback, join_address
from quiesce.errors import AddressInUse
from quiesce.rpc.credentials import Credentials
from quiesce_cli.terminal.output import Output
from quiesce_cli.web.login_codes import LoginCodes
from quiesce_core.server.access import is_daemon_token
from quiesce_core.server.server import open_listening_socket
from quiesce_node.offline.cluster_layout import ClusterLayout

if TYPE_CHECKING:
    from quiesce_cli.web.origins import PublicUrl

_LOCAL_HOST = "127.0.0.1"
# Not the default port of `quiesce web`, which users also start beside `quiesce up`, for example to get Studio.
LOCAL_PAGE_PORT = 7180


def create_login_codes(output: Output, url: str, address: str, credentials: Credentials) -> LoginCodes | None:
    """Return the login codes for the page at `url`, or None if its server, at `address`, must not offer any.

    Codes are printed only to a terminal, because pipes and files usually end up in logs that other people can read.
    They also require a user's token: a session must never have a daemon's rights, which cannot be revoked.
    """
    token = credentials["token"]
    # A token that is a function is signed with a daemon's certificate, or with the certificate authority's key.
    if not token or callable(token) or is_daemon_token(token):
        return None
    if output.structured or not output.is_terminal or not is_loopback(address):
        return None
    return LoginCodes(url, token, output.print_text)


def open_local_page_socket() -> socket.socket:
    """Listen on the loopback port of `quiesce up`'s status page, or on any free port if that port is in use.

    Call this once the daemons listen, because the user may have given the page's usual port to one of them.
    """
    try:
        return open_listening_socket(join_address(_LOCAL_HOST, LOCAL_PAGE_PORT))
    except AddressInUse:
        return open_listening_socket(join_address(_LOCAL_HOST, 0))


async def serve_local_page(
    listener: socket.socket,
    layout: ClusterLayout,
    credentials: Credentials,
    codes: LoginCodes | None,
    public_url: PublicUrl | None,
) -> None:
    """Serve the status page of a local cluster on `listener`. When cancelled, shut the server down gracefully."""
    # Loading the web server would slow down every start, so leave that until the page is opened.
    await _wait_for_connection(listener)
    from quiesce_cli.web.server import serve_web
    from quiesce_core.daemon.process import configure_logs

    configure_logs(log_format="console", level="warning")
    nodes = ",".join(layout.members.values())
    address = join_address(*listener.getsockname())
    stop = asyncio.Event()
    serving = asyncio.create_task(
        serve_web(
            nodes,
            address,
            listener,
            stop,
            credentials=credentials,
            coordinator=layout.coordinator,
            codes=codes,
            public_url=public_url,
        )
    )
    try:
        await asyncio.wait([serving])
    finally:
        stop.set()
        await serving


async def _wait_for_connection(listener: socket.socket) -> None:
    """Wait until a client connects to `listener`, without accepting the connection."""
    loop = asyncio.get_running_loop()
    connected = asyncio.Event()
    loop.add_reader(listener, connected.set)
    try:
        await connected.wait()
    finally:
        loop.remove_reader(listener)
