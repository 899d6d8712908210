"""The ports of the temporary node of a restore drill."""

import socket

from quiesce_core.daemon.ports import find_free_port


def test_a_free_port_can_be_listened_on() -> None:
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", find_free_port()))
