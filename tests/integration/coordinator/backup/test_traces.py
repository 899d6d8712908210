"""The trace of a backup, from several processes to a real HTTP server."""

from __future__ import annotations

import json
import queue
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

from coordinator.backup.jobs import build_job_spans
from coordinator.backup.model import BackupJob, BackupRequest, BackupStep, JobEvent, JobFailure, JobOutcome, JobTimeouts
from quiesce.errors import NoLeader
from quiesce_core.daemon import traces

JOB = BackupJob(
    BackupRequest("job-1", "r", policy="nightly"),
    JobTimeouts(),
    started_ms=1_000,
    ended_ms=5_000,
    step=BackupStep.DONE,
    verdict=JobOutcome.FAILED,
    failure=JobFailure.from_error(NoLeader()),
    failed_at="choose",
    snapshot_id="s1",
    events=(
        JobEvent(1_500, "choose", "node 2"),
        JobEvent(2_000, "drain", "it is busy"),
        JobEvent(3_000, "drain", "drained"),
        JobEvent(4_000, "choose", "node 3"),
    ),
)


class Collector(BaseHTTPRequestHandler):
    received: queue.Queue[tuple[str, dict[str, str], dict[str, Any]]] = queue.Queue()

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.received.put((self.path, dict(self.headers), body))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[type[Collector]]:
    with HTTPServer(("127.0.0.1", 0), Collector) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{server.server_port}/")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "api-key=a%20secret")
        monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment=test")
        yield Collector
        server.shutdown()


def spans_of(body: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return {span["name"]: span for span in body["resourceSpans"][0]["scopeSpans"][0]["spans"]}


def test_coordinator_and_node_send_parts_of_one_trace(collector: type[Collector]) -> None:
    traces.send_spans("quiesce-coordinator", "s1", build_job_spans(JOB))
    path, headers, body = collector.received.get(timeout=10)
    assert (path, headers["Api-Key"]) == ("/v1/traces", "a secret")
    attributes = {one["key"]: one["value"] for one in body["resourceSpans"][0]["resource"]["attributes"]}
    assert attributes["service.name"] == {"stringValue": "quiesce-coordinator"}
    assert attributes["deployment.environment"] == {"stringValue": "test"}
    steps = spans_of(body)
    backup = steps.pop("backup")
    assert (backup["parentSpanId"], backup["status"]["code"]) == ("", 2)
    assert {name: (int(one["startTimeUnixNano"]) // 10**6, int(one["endTimeUnixNano"]) // 10**6)
            for name, one in steps.items()} == {
        "coordinator: choose": (1_000, 1_500),
        "coordinator: drain": (1_500, 3_000),
        "coordinator: choose (2)": (3_000, 4_000),
    }  # fmt: skip

    def fail() -> None:
        with traces.trace_steps("quiesce-node", "s1", "node 2: snapshot") as task:
            for phase in ("scanning", "uploading", "uploading"):
                task.begin_step(phase)
            raise ValueError("the disk is full")

    with pytest.raises(ValueError, match="disk"):
        fail()
    on_node = spans_of(collector.received.get(timeout=10)[2])
    assert on_node.keys() == {"node 2: snapshot", "node 2: snapshot: scanning", "node 2: snapshot: uploading"}
    task = on_node["node 2: snapshot"]
    assert task["status"]["message"] == "the disk is full"
    assert (task["traceId"], task["parentSpanId"]) == (backup["traceId"], backup["spanId"])
    assert on_node["node 2: snapshot: uploading"]["parentSpanId"] == task["spanId"]
    every = [backup, *steps.values(), *on_node.values()]
    assert len({span["spanId"] for span in every}) == len(every)


def test_nothing_is_sent_unless_it_is_configured(collector: type[Collector], monkeypatch: pytest.MonkeyPatch) -> None:
    for variable, value in (("OTEL_SDK_DISABLED", "true"), ("OTEL_TRACES_EXPORTER", "none")):
        with monkeypatch.context() as changed:
            changed.setenv(variable, value)
            assert not traces.get_otlp_endpoint()
    assert traces.get_otlp_endpoint()
    monkeypatch.delenv("OTEL_EXPORTER_OTLP_ENDPOINT")
    assert not traces.get_otlp_endpoint()
