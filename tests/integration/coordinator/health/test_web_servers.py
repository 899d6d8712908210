"""The coordinator reads the certificate that a web server presents."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from coordinator.health.conditions import ConditionKind
from coordinator.health.web_servers import fetch_web_certificates
from quiesce.text import clock_ms
from quiesce_core.server.certificates import create_authority, issue_certificate
from quiesce_core.server.daemon_certificate import CERTIFICATE, KEY
from quiesce_tools.web.server import create_https_context
from tests.support.authorities import change_authority_end
from tests.support.coordinator.health import find_problems


@pytest.mark.parametrize(
    ("certificate_days", "authority_days", "expected"),
    [(31, 300, []), (29, 300, [ConditionKind.CERTIFICATE_EXPIRES]), (200, -1, [ConditionKind.AUTHORITY_EXPIRES])],
)
async def test_earliest_link_of_the_presented_chain_counts(
    tmp_path: Path, certificate_days: int, authority_days: int, expected: list[ConditionKind]
) -> None:
    authority, files, chain = tmp_path / "certs", tmp_path / "web", tmp_path / "chain.crt"
    create_authority(authority)
    issue_certificate(authority, "web", files, days=certificate_days)
    change_authority_end(authority, datetime.now(UTC) + timedelta(days=authority_days))
    chain.write_bytes((files / CERTIFICATE).read_bytes() + (authority / "ca.crt").read_bytes())
    context = create_https_context(chain, files / KEY)
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        certificates = await fetch_web_certificates([address])
    assert [*find_problems(web_certificates=certificates, now_ms=clock_ms(), policies=None)] == expected
    certificates = await fetch_web_certificates([address])
    assert find_problems(web_certificates=certificates)[ConditionKind.CERTIFICATE_UNKNOWN].subject == address
