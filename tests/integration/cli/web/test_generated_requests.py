"""No request causes a traceback. tests/e2e/security/test_web_attacks.py sends many more to a real cluster."""

import asyncio

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from quiesce.client import AsyncClient
from quiesce_cli.web.server import WebServer
from tests.support.http_requests import HttpRequest, generate_requests, list_routes
from tests.support.sampling import EXHAUSTIVE
from tests.support.tools.asgi import LOGGED_IN, send_request


@pytest.mark.extended
async def test_no_request_causes_a_traceback(client: AsyncClient, caplog: pytest.LogCaptureFixture) -> None:
    server = WebServer(client, "", "localhost:2480")
    loop = asyncio.get_running_loop()
    failures: dict[str, str] = {}

    # The scripted servers have no exports and no imports.
    routes = [route for route in list_routes() if route[1] not in ("export", "import")]
    # Requests with a body have the most forms.
    routes += [route for route in routes if route[0] in ("POST", "PUT")] * 5

    @settings(
        max_examples=1_500 if EXHAUSTIVE else 50, phases=[Phase.generate], suppress_health_check=list(HealthCheck)
    )
    @given(st.sampled_from(routes).flatmap(lambda route: generate_requests(route, "d")))
    def send(request: HttpRequest) -> None:
        sending = send_request(server, request.method, request.path, LOGGED_IN | request.headers, request.body)
        asyncio.run_coroutine_threadsafe(sending, loop).result()
        for record in caplog.records:
            if record.name == "quiesce_cli.web.server" and record.exc_info:
                failures.setdefault(
                    str(record.exc_info[0]) + record.getMessage()[:16], f"{request!r:.600}\n{record.exc_text}"
                )
        caplog.clear()

    await asyncio.to_thread(send)
    assert not failures, "\n\n".join(failures.values())
