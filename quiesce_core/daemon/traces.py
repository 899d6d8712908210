"""Traces of backups for OpenTelemetry: one trace has what the coordinator, the node and its worker do for a snapshot.

All of them know the id of the snapshot, and compute the id of the trace from it. So nothing travels with the calls.

A backup has about twenty spans. They are sent as JSON over HTTP when the work has ended, without the library of
OpenTelemetry. The standard variables OTEL_* configure this. Without an endpoint, nothing is sent.
"""

from __future__ import annotations

import hashlib
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from urllib.parse import unquote

import msgspec
import structlog

from quiesce import __version__
from quiesce.text import clock_ms

# The span of the whole backup. The coordinator sends it.
ROOT_SPAN = "backup"
_POST_TIMEOUT_S = 10.0
_log = structlog.get_logger("traces")


@dataclass(frozen=True, slots=True)
class Span:
    """A part of the work. Its name is unique in the trace. `error` is empty if it has succeeded. Times are Unix ms."""

    name: str
    started_ms: int
    ended_ms: int
    # The name of the span that it belongs to. Empty: it is the whole backup.
    parent: str = ROOT_SPAN
    error: str = ""
    attributes: Mapping[str, str | int] = field(default_factory=dict)


def get_otlp_endpoint() -> str:
    """Return the address for traces. Empty: traces are not wanted."""
    if os.environ.get("OTEL_SDK_DISABLED", "").lower() == "true" or os.environ.get("OTEL_TRACES_EXPORTER") == "none":
        return ""
    base = os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT", "")
    url = os.environ.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") or f"{base.rstrip('/')}/v1/traces"
    return url if url.startswith(("http://", "https://")) else ""


def send_spans(service: str, snapshot_id: str, spans: Sequence[Span]) -> None:
    """Send the spans of a process in the background, if traces are wanted. A failure is only logged."""
    if url := get_otlp_endpoint():
        threading.Thread(target=_post_spans, args=(url, service, snapshot_id, spans), daemon=True).start()


def _post_spans(url: str, service: str, snapshot_id: str, spans: Sequence[Span]) -> None:
    # Imported late, because most daemons send no traces.
    from quiesce_core.daemon.http_client import post_json

    headers = _parse_env_pairs("OTEL_EXPORTER_OTLP_HEADERS") | _parse_env_pairs("OTEL_EXPORTER_OTLP_TRACES_HEADERS")
    try:
        post_json(url, encode_otlp_request(service, snapshot_id, spans), timeout_s=_POST_TIMEOUT_S, headers=headers)
    except OSError as error:
        _log.warning("the trace of a backup was not sent", error=str(error))


class StepTracer:
    """Measures the steps of one task."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._started_ms = clock_ms()
        self._steps: list[tuple[str, int]] = []

    def begin_step(self, step: str) -> None:
        """Begin a step, unless it has begun."""
        if not self._steps or self._steps[-1][0] != step:
            self._steps.append((step, clock_ms()))

    def build_spans(self, error: str) -> list[Span]:
        """Return the span of the task, and those of its steps."""
        now_ms = clock_ms()
        ends = [*(at_ms for _, at_ms in self._steps[1:]), now_ms]
        steps = [
            Span(f"{self._name}: {step}", began_ms, ended_ms, self._name)
            for (step, began_ms), ended_ms in zip(self._steps, ends, strict=False)
        ]
        return [Span(self._name, self._started_ms, now_ms, error=error), *steps]


@contextmanager
def trace_steps(service: str, snapshot_id: str, name: str) -> Iterator[StepTracer]:
    """Record the block as a part of a backup, with the steps that it enters."""
    steps, error = StepTracer(name), ""
    try:
        yield steps
    except BaseException as raised:
        error = str(raised) or type(raised).__name__
        raise
    finally:
        send_spans(service, snapshot_id, steps.build_spans(error))


def encode_otlp_request(service: str, snapshot_id: str, spans: Sequence[Span]) -> bytes:
    """Return the body of a request in the format OTLP/JSON."""
    resource = {"service.name": service, **_parse_env_pairs("OTEL_RESOURCE_ATTRIBUTES")}
    if name := os.environ.get("OTEL_SERVICE_NAME"):
        resource["service.name"] = name
    scope = {
        "scope": {"name": "quiesce", "version": __version__},
        "spans": [_span_to_json(snapshot_id, span) for span in spans],
    }
    return msgspec.json.encode(
        {"resourceSpans": [{"resource": {"attributes": _attributes_to_json(resource)}, "scopeSpans": [scope]}]}
    )


def _span_to_json(snapshot_id: str, span: Span) -> dict[str, object]:
    def derive_id(name: str) -> str:
        return hashlib.sha256(f"{snapshot_id} {name}".encode()).hexdigest()

    is_root = span.name == ROOT_SPAN
    return {
        "traceId": derive_id("")[:32],
        "spanId": derive_id(span.name)[:16],
        "parentSpanId": "" if is_root else derive_id(span.parent)[:16],
        "name": span.name,
        "kind": 1,
        "startTimeUnixNano": str(span.started_ms * 1_000_000),
        "endTimeUnixNano": str(span.ended_ms * 1_000_000),
        "attributes": _attributes_to_json({"quiesce.snapshot_id": snapshot_id, **span.attributes}),
        "status": {"code": 2, "message": span.error} if span.error else {},
    }


def _attributes_to_json(values: Mapping[str, str | int]) -> list[dict[str, object]]:
    return [
        {"key": key, "value": {"intValue": str(value)} if isinstance(value, int) else {"stringValue": value}}
        for key, value in values.items()
    ]


def _parse_env_pairs(variable: str) -> dict[str, str]:
    """Return the pairs in a variable such as `a=1,b=2`."""
    pairs = (part.partition("=") for part in os.environ.get(variable, "").split(",") if "=" in part)
    return {name.strip(): unquote(value.strip()) for name, _, value in pairs}
