"""Who gets a login code, and what it is worth. tests/e2e/monitoring/test_page_login_code.py uses a real cluster."""

import io
import re
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import pytest

from quiesce.client import AsyncClient
from quiesce.client.access import AsyncUsers
from quiesce.errors import NotAuthenticated
from quiesce.limits import LOGIN_CODE_S
from quiesce.models import User as UserModel
from quiesce.rpc.credentials import Credentials, TokenSource
from quiesce.v1.access_pb2 import ROLE_READER
from quiesce.v1.users_pb2 import User
from quiesce_cli.terminal.commands.cluster.status_page import create_login_codes
from quiesce_cli.terminal.output import Output
from quiesce_cli.web.login_codes import LoginCodes
from quiesce_cli.web.server import WebServer
from quiesce_core.server.certificates import create_authority, sign_token_with_authority
from tests.support.tools.asgi import AsgiResponse, send_request
from tests.support.tools.output import Terminal

ADDRESS = "127.0.0.1:2480"
USER_TOKEN = "token-of-ada"


@dataclass
class CodeServer:
    """A web server with its terminal and its clock."""

    server: WebServer = field(init=False)
    printed: list[str] = field(default_factory=list)
    now_s: float = 0.0

    async def request_code(self) -> str:
        """Press the button of the login form, and return the secret of the newest code in the terminal."""
        answer = await send_request(self.server, "POST", "/status/print-code")
        assert (answer.status, answer.body) == (204, b"")
        return self.printed[-1].split()[-1]

    async def redeem(self, secret: str, headers: dict[str, str] | None = None, method: str = "POST") -> AsgiResponse:
        body = msgspec.json.encode({"secret": secret})
        return await send_request(self.server, method, "/status/redeem-code", headers, body)

    async def find_user(self, login: AsgiResponse) -> str | None:
        user: str | None = (await send_request(self.server, "GET", "/status/session", get_cookie(login))).json["user"]
        return user


def get_cookie(login: AsgiResponse) -> dict[str, str]:
    return {"Cookie": login.headers.get("set-cookie", "").partition(";")[0]}


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CodeServer:
    async def who_am_i(_: AsyncUsers) -> UserModel:
        return UserModel.from_proto(User(name="ada", roles=[ROLE_READER]))

    monkeypatch.setattr(AsyncUsers, "who_am_i", who_am_i)
    site = CodeServer()
    codes = LoginCodes(f"http://{ADDRESS}/", USER_TOKEN, site.printed.append, lambda: site.now_s)
    client = AsyncClient("localhost:1", ca=create_authority(tmp_path), token=lambda: "token.of.daemon")
    site.server = WebServer(client, "localhost:1", ADDRESS, codes=codes)
    return site


async def test_code_works_once_and_a_second_attempt_keeps_the_session(site: CodeServer) -> None:
    secret = await site.request_code()
    login = await site.redeem(secret)
    assert await site.find_user(login) == "ada"
    assert await site.find_user(await site.redeem(secret)) is None
    assert (await site.redeem(secret, get_cookie(login))).status == 401
    assert await site.find_user(login) == "ada"


async def test_session_acts_with_the_users_token_and_not_with_the_servers(site: CodeServer) -> None:
    login = await site.redeem(await site.request_code())
    session = site.server.sessions.find(get_cookie(login)["Cookie"].partition("=")[2])
    assert session is not None
    assert session.client.credentials["token"] == USER_TOKEN
    assert USER_TOKEN not in f"{login} {site.printed}"


async def test_code_expires_and_a_new_code_does_not_cancel_it_earlier(site: CodeServer) -> None:
    first = await site.request_code()
    site.now_s = 60
    second = await site.request_code()
    site.now_s = LOGIN_CODE_S
    await site.request_code()
    assert (await site.redeem(first)).status == 401
    assert (await site.redeem(second)).status == 204


async def test_clickable_address_contains_no_secret(site: CodeServer) -> None:
    """A terminal passes a clicked address to the browser as an argument, which other users can read."""
    secret = await site.request_code()
    assert re.findall(r"\S*://\S*", site.printed[-1]) == [f"http://{ADDRESS}/"]
    assert (await site.redeem(f"  {secret}\n")).status == 204


async def test_other_local_users_cannot_flood_the_terminal(site: CodeServer) -> None:
    for _ in range(20):
        await site.request_code()
    assert len(site.printed) == 1


async def test_guesses_and_other_sites_neither_log_in_nor_use_up_the_code(site: CodeServer) -> None:
    secret = await site.request_code()
    assert (await site.redeem("")).status == 401
    assert (await site.redeem(secret[:-1])).status == 401
    assert (await site.redeem(secret, method="GET")).status == 401
    assert (await site.redeem(secret, {"Origin": "http://evil.example"})).status == 403
    assert (await site.redeem(secret, {"Host": "rebound.example:2480"})).status == 403
    assert (await site.redeem(secret)).status == 204


async def test_code_is_useless_once_its_token_is_revoked(site: CodeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    async def reject(_: AsyncUsers) -> UserModel:
        raise NotAuthenticated(detail="the token was revoked")

    monkeypatch.setattr(AsyncUsers, "who_am_i", reject)
    assert await site.find_user(await site.redeem(await site.request_code())) is None


def prints_code(
    stream: io.StringIO, *, token: TokenSource = USER_TOKEN, address: str = ADDRESS, output_format: str = "text"
) -> bool:
    output = Output(output_format=output_format, out=stream)
    codes = create_login_codes(
        output, f"http://{address}/", address, Credentials(ca="ca.crt", token=token, insecure=False, verify_host=False)
    )
    if codes is not None:
        codes.print_code()
    return re.search(r"\n  [0-9a-f]{32}$", stream.getvalue()) is not None


def test_code_is_printed_only_as_text_to_a_terminal_and_only_for_loopback() -> None:
    assert prints_code(Terminal())
    assert not prints_code(io.StringIO())
    assert not prints_code(Terminal(), output_format="json")
    assert not prints_code(Terminal(), address="192.0.2.1:2480")


def test_no_code_is_printed_for_a_daemons_rights(tmp_path: Path) -> None:
    create_authority(tmp_path)
    daemon_token = sign_token_with_authority(tmp_path, "node-1")
    assert not prints_code(Terminal(), token=daemon_token)
    assert not prints_code(Terminal(), token=lambda: daemon_token)
    assert not prints_code(Terminal(), token="")
