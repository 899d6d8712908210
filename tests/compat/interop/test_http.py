"""The same HTTP requests to OrientDB's server and to `quiesce web` get the same answers."""

import base64
import http.client
import json
import os
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from dev.harness.cluster import Cluster
from dev.harness.orientdb.http_servers import run_orientdb_server, run_web_server
from dev.harness.orientdb.jars import EngineUnavailable, fetch_jars
from dev.harness.paths import ROOT, skip_for_missing_tool
from tests.compat.interop.http_requests import DIFFERENT, SAME, SQL, render_page

PAGE = ROOT / "docs" / "http.md"

_RID = re.compile(r'"#(\d+:\d+)"')
# Response fields that describe the execution rather than the result. They are not compared.
_RUN = ("dbStats", "executionPlan", "elapsedMs")


class HttpResponse(NamedTuple):
    status: int
    version: str | None
    content: Any


def send_request(
    port: int, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
) -> HttpResponse:
    """Send a request and return the response, normalized to ignore ids, timings, key order and error wording."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    credentials = {"Authorization": f"Basic {base64.b64encode(b'root:correct horse').decode()}"}
    text = body if body is None or isinstance(body, str) else json.dumps(body)
    connection.request(method, path, text and text.encode(), credentials | (headers or {}))
    response = connection.getresponse()
    try:
        content = response.read()
    except http.client.IncompleteRead as error:
        # OrientDB does not mark the end of its CSV.
        content = error.partial
    connection.close()
    return HttpResponse(response.status, response.headers["ETag"], _comparable(content.decode()))


def _comparable(content: str) -> Any:
    try:
        found = json.loads(content)
    except ValueError:
        return content
    if not isinstance(found, dict):
        return found
    if "errors" in found:
        # Keep only the exception class name, which clients parse.
        return [error["content"].partition(":")[0] for error in found["errors"]]
    graph = found.get("graph", {})
    for name in _RUN:
        found.pop(name, None)
        graph.pop(name, None)
    for elements in graph.values():
        elements.sort(key=lambda element: str(element.get("name")))
    seen: dict[str, str] = {}
    text = json.dumps(_sorted(found), sort_keys=True)
    return _RID.sub(lambda rid: seen.setdefault(rid[1], f'"record {len(seen)}"'), text)


def _sorted(value: Any) -> Any:
    if isinstance(value, dict):
        return {
            name: sorted(item.split(",")) if name == "@fieldTypes" else _sorted(item) for name, item in value.items()
        }
    return list(map(_sorted, value)) if isinstance(value, list) else value


def resolve_record_names(port: int, text: Any) -> Any:
    """Replace `{Ada}` by the record id."""
    if not isinstance(text, str):
        return text

    def rid(name: re.Match[str]) -> str:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        credentials = {"Authorization": f"Basic {base64.b64encode(b'root:correct horse').decode()}"}
        connection.request("POST", SQL, f"SELECT @rid AS r FROM Person WHERE name = '{name[1]}'", credentials)
        found = json.loads(connection.getresponse().read())["result"][0]["r"]
        return str(found) if text[0] != "/" else str(found).removeprefix("#")

    return re.sub(r"\{([A-Z][a-z]+)\}", rid, text)


@pytest.fixture(scope="module")
def orientdb(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """Run OrientDB's server and yield its port."""
    try:
        fetch_jars()
    except EngineUnavailable as error:
        skip_for_missing_tool(str(error))
    with run_orientdb_server(tmp_path_factory.mktemp("server")) as (port, _):
        yield port


@pytest.fixture(scope="module")
def quiesce(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """Run `quiesce web` and yield its port. Its cluster has no TLS and no users, so it accepts any password."""
    directory = tmp_path_factory.mktemp("cluster")
    with Cluster(directory, size=1) as cluster, run_web_server(cluster, directory) as (port, _):
        yield port


@pytest.mark.timeout(300)
def test_both_servers_give_the_same_responses(orientdb: int, quiesce: int) -> None:
    for port in (orientdb, quiesce):
        assert send_request(port, "POST", "/database/shop/memory").status == 200
    found = []
    wrong = []
    cases = [*((*request, "") for request in SAME), *DIFFERENT]
    cases.append(("GET", "/disconnect", None, {}, ""))
    for method, path, body, headers, reason in cases:
        request = method, path, body, headers
        theirs, ours = (
            send_request(port, method, resolve_record_names(port, path), resolve_record_names(port, body), headers)
            for port in (orientdb, quiesce)
        )
        found.append((request, theirs.status, ours.status, reason))
        # The responses must differ if and only if a reason is documented.
        if (theirs == ours) is bool(reason):
            wrong.append(f"{request}, {reason or 'the same'}\n  OrientDB: {theirs}\n  Quiesce:  {ours}")
    assert not wrong, "\n".join(wrong)
    text = render_page(found)
    if os.environ.get("WRITE_TABLE"):
        PAGE.write_text(text)
    assert PAGE.read_text() == text, "docs/http.md is not up to date: run `make docs-interop`"
