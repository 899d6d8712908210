"""Reads the certificates of the web servers.

`quiesce web` has no rights of its own, so it cannot report to the cluster. The coordinator connects as a browser does.
It therefore also notices a server that was not restarted after a renewal.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Sequence

from quiesce.addresses import split_address
from quiesce_core.server.expiry import CertificateExpiry

_CONNECT_TIMEOUT_S = 5.0


async def fetch_web_certificates(addresses: Sequence[str]) -> dict[str, CertificateExpiry | str]:
    """Return for each `host:port` when its certificate expires, or why that is not known. Takes 5 s at most."""
    return dict(zip(addresses, await asyncio.gather(*map(_fetch_expiry, addresses)), strict=True))


async def _fetch_expiry(address: str) -> CertificateExpiry | str:
    # Imported here, because it takes 100 ms.
    from quiesce_core.server.signed_tokens import compute_expiry

    # Nothing is sent, and an expired certificate must be readable too.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(*split_address(address), ssl=context)
        try:
            # The chain has no public method before Python 3.13. The package truststore uses this one, too.
            certificates = writer.get_extra_info("ssl_object")._sslobj.get_unverified_chain()  # noqa: SLF001
        finally:
            writer.transport.abort()
        chain = "".join(certificate.public_bytes() for certificate in certificates or ()).encode()
        return compute_expiry(chain, chain)
    except (OSError, ValueError) as error:
        return str(error) or "no TLS handshake"
