"""`make test-client-versions` really tests the client with the packages that it has installed."""

import os

import grpc
import pytest

CLIENT_PACKAGES = os.environ.get("CLIENT_PACKAGES")


@pytest.mark.skipif(not CLIENT_PACKAGES, reason="only for `make test-client-versions`")
def test_client_uses_the_other_packages():
    assert grpc.__file__.startswith(CLIENT_PACKAGES)
