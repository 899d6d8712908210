"""Requests to the HTTP servers of others: a webhook, or a receiver of heartbeats."""

from __future__ import annotations

import urllib.request
from collections.abc import Mapping
from http.client import HTTPException
from typing import Any

from quiesce import __version__


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """Makes a redirect an error. It would turn the request into a GET, which could succeed at a log-in page."""

    def redirect_request(self, *_: Any) -> None:
        return None


def post_json(url: str, body: bytes, *, timeout_s: float) -> None:
    """Send a request, directly or through the proxy that the environment names. This blocks, so call it in a thread.

    Args:
        url: an address with http or https.
        body: the JSON.
        timeout_s: seconds without any data after which the request fails.

    Raises:
        OSError: it was not accepted. The text does not contain the path of the address, which may be secret.
    """
    _send_request(url, body, {"Content-Type": "application/json"}, timeout_s)


def send_get(url: str, *, timeout_s: float) -> None:
    """Send a GET request, and ignore the body of the answer. Otherwise as `post_json`."""
    _send_request(url, None, {}, timeout_s)


def _send_request(url: str, body: bytes | None, headers: Mapping[str, str], timeout_s: float) -> None:
    all_headers = {"User-Agent": f"quiesce/{__version__}", **headers}
    try:
        request = urllib.request.Request(url, body, all_headers)  # noqa: S310 - the callers permit only http and https
        with urllib.request.build_opener(_NoRedirect).open(request, timeout=timeout_s):
            pass
    except (HTTPException, ValueError) as error:
        raise OSError(type(error).__name__) from None
