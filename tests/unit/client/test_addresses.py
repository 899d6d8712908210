"""Addresses of nodes have a port for clients and an internal port."""

import pytest

from quiesce.addresses import parse_address, parse_node_address, to_client_address, to_internal_address
from quiesce.errors import InvalidConfiguration


@pytest.mark.parametrize(
    ("text", "parsed", "clients", "nodes"),
    [
        ("db1:7801", "db1:7801", "db1:7801", "db1:17801"),
        (" db1:7801@9000 ", "db1:7801@9000", "db1:7801", "db1:9000"),
        # Two spellings of one address must not look like two addresses.
        ("db1:7801@17801", "db1:7801", "db1:7801", "db1:17801"),
        ("[::1]:7801@9000", "[::1]:7801@9000", "[::1]:7801", "[::1]:9000"),
        ("db1:60000@9000", "db1:60000@9000", "db1:60000", "db1:9000"),
    ],
)
def test_address_has_client_and_internal_part(text: str, parsed: str, clients: str, nodes: str) -> None:
    assert parse_node_address("listen", text) == parsed
    assert (to_client_address(parsed), to_internal_address(parsed)) == (clients, nodes)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("db1:60000", "Specify an internal port: db1:60000@PORT"),
        ("db1:7801@", "port  in `db1:7801@` is not valid"),
        ("db1:7801@70000", "port 70000"),
        ("db1:7801@0", "port 0"),
        ("db1:7801@7801", "must use different ports"),
        ("db1:7801@db1:9000", "port db1:9000"),
        ("db1:7801@1@2", "port 1@2"),
        ("@9000", "not in host:port format"),
    ],
)
def test_invalid_address_is_refused(text: str, said: str) -> None:
    with pytest.raises(InvalidConfiguration, match="listen: .*" + said):
        parse_node_address("listen", text)


def test_other_addresses_have_one_port() -> None:
    with pytest.raises(InvalidConfiguration):
        parse_address("metrics", "db1:9101@9000")
