"""Connection URLs: their parts, and errors that never show a token."""

import traceback

import pytest

from quiesce import Client
from quiesce.client.url import ConnectionUrl, parse_url
from quiesce.errors import InvalidRequest

SECRET = "Zx9" * 14


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("localhost", ConnectionUrl(["localhost:7101"])),
        ("a:1, b:2,a:1", ConnectionUrl(["a:1", "b:2"])),
        (["a", "10.0.0.1:2"], ConnectionUrl(["a:7101", "10.0.0.1:2"])),
        ("quiesce://[::1],[fe80::1%25eth0]:2/", ConnectionUrl(["[::1]:7101", "[fe80::1%eth0]:2"])),
        ("quiesce://a:1/my%2Dshop?ca=/a%20b+c&timeout=.5", ConnectionUrl(["a:1"], "my-shop", ca="/a b+c", timeout=0.5)),
        (f"a:1?follow_primary=false&token={SECRET}", ConnectionUrl(["a:1"], follow_primary=False, token=SECRET)),
    ],
)
def test_url_is_parsed(url: str, expected: ConnectionUrl) -> None:
    assert parse_url(url) == expected


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        (f"postgres://a?token={SECRET}", "scheme"),
        (f"quiesce://ada:{SECRET}@a", "user name or password"),
        (f"a?tokn={SECRET}", "`tokn` is unknown. Valid options are ca, token"),
        (f"a?{SECRET}", "unknown"),
        (f"a&token={SECRET}", "must be a host"),
        ([f"quiesce://a?token={SECRET}"], "must be a host"),
        (f"a/shop&token={SECRET}", "must follow a"),
        (f"a?ca=x?token={SECRET}", "Separate options"),
        ("a?timeout=5s", "positive number of seconds, not `5s`"),
        ("a?insecure=maybe", "`true` or `false`"),
        ("a?ca=x&ca=y", "twice"),
        ("7101", "must be a host"),
        ("quiesce:///shop", "address is missing"),
    ],
)
def test_wrong_url_is_explained_without_its_token(url: str, problem: str) -> None:
    with pytest.raises(InvalidRequest, match=problem) as raised:
        Client(url)
    assert SECRET not in "".join(traceback.format_exception(raised.value))


def test_url_gives_defaults_that_arguments_override() -> None:
    with Client("quiesce://localhost/shop?insecure=true") as client:
        assert (client.database().name, client.database("other").name) == ("shop", "other")
        assert client.credentials["insecure"]
    with Client("localhost?insecure=true", insecure=False) as client:
        assert not client.credentials["insecure"]
        with pytest.raises(InvalidRequest, match="does not specify a database"):
            client.database()
