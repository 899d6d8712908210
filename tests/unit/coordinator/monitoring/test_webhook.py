"""Reports of failed, missed and recovered backups, to a real HTTP server."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from structlog.testing import capture_logs

from coordinator.monitoring import webhook
from coordinator.monitoring.webhook import CHECK_INTERVAL_S, MISSED_AFTER_MS, Webhook
from coordinator.schedule.policies import BackupPolicy, BackupPolicySpec, RunKind
from coordinator.schedule.scheduler import PolicyStore
from tests.unit.coordinator.fakes import FakeCluster

HOUR = 3_600_000
# Midnight.
START = 1_795_046_400_000


class Receiver(ThreadingHTTPServer):
    """Keeps the bodies that it accepts. `answer` is its status; 0: it never answers."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.answer = 200
        self.bodies: list[dict[str, Any]] = []
        self.ended = threading.Event()

    def events(self) -> list[str]:
        found = [alert["annotations"]["event"] for body in self.bodies for alert in body["alerts"]]
        self.bodies.clear()
        return found


class _Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if not self.server.answer:
            self.server.ended.wait(20)
            return
        if self.server.answer == 200:
            assert (self.path, self.headers["Content-Type"]) == ("/T0/secret", "application/json")
            self.server.bodies.append(body)
        self.send_response(self.server.answer)
        # A log-in page, which would answer a GET with 200.
        self.send_header("Location", "/log-in")
        self.end_headers()

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.ended.set()
        server.shutdown()


class WebhookFixture:
    """A nightly policy, and a coordinator that reports what happens to it."""

    def __init__(self, receiver: Receiver) -> None:
        self.time_ms = START
        self.policies = PolicyStore(FakeCluster())
        self.url = f"http://127.0.0.1:{receiver.server_port}/T0/secret"
        self.webhook = self.coordinator()

    def coordinator(self) -> Webhook:
        return Webhook(self.url, policies=self.policies, cluster_id=lambda: "c1", clock=lambda: self.time_ms)

    async def change(self, *, failures: int = 0, success_ms: int | None = None) -> None:
        def changed(policy: BackupPolicy) -> BackupPolicy:
            table = replace(policy.backups.table, failures=failures)
            last = policy.backups.last_success_ms if success_ms is None else success_ms
            return policy.with_runs(RunKind.BACKUP, table=table, last_success_ms=last, last_error="the disk is full")

        await self.policies.update_policy("nightly", changed)


@pytest.fixture
async def site(receiver: Receiver) -> WebhookFixture:
    site = WebhookFixture(receiver)
    await site.policies.add_policy(
        BackupPolicy.from_spec(BackupPolicySpec("nightly", every_ms=24 * HOUR, retries=1), START)
    )
    return site


async def test_failure_is_reported_once_then_recovery(site: WebhookFixture, receiver: Receiver) -> None:
    await site.change(failures=1)
    assert await site.webhook.send_due_reports() == CHECK_INTERVAL_S
    assert receiver.events() == [], "there is another attempt"
    await site.change(failures=2)
    for _ in range(2):
        await site.webhook.send_due_reports()
    [body] = receiver.bodies
    [alert] = body["alerts"]
    assert body["text"] == "The backup of policy nightly has failed: the disk is full"
    assert (body["status"], alert["status"], alert["startsAt"]) == ("firing", "firing", "2026-11-19T00:00:00.000Z")
    assert alert["labels"]["policy"] == "nightly"
    receiver.bodies.clear()
    # The next night. Another coordinator leads now.
    site.time_ms += 24 * HOUR
    await site.change(failures=3)
    await site.coordinator().send_due_reports()
    assert receiver.events() == ["failed"]
    await site.change(success_ms=site.time_ms + HOUR)
    await site.webhook.send_due_reports()
    [ended] = receiver.bodies[0]["alerts"]
    assert (ended["status"], ended["labels"], ended["startsAt"]) == ("resolved", alert["labels"], alert["startsAt"])
    assert receiver.events() == ["recovered"]
    await site.change(success_ms=site.time_ms + 2 * HOUR)
    await site.webhook.send_due_reports()
    assert receiver.events() == [], "a success is no news"


async def test_missed_run_is_reported(site: WebhookFixture, receiver: Receiver) -> None:
    site.time_ms += 24 * HOUR + MISSED_AFTER_MS
    await site.webhook.send_due_reports()
    assert receiver.events() == []
    site.time_ms += 1
    for _ in range(2):
        await site.webhook.send_due_reports()
    assert receiver.events() == ["missed"]
    await site.policies.update_policy(
        "nightly", lambda now: now.with_runs(RunKind.BACKUP, table=now.backups.table.pause())
    )
    await site.webhook.send_due_reports()
    assert receiver.events() == [], "nothing has succeeded"
    await site.change(success_ms=site.time_ms)
    await site.webhook.send_due_reports()
    assert receiver.events() == ["recovered"]


@pytest.mark.parametrize("answer", [500, 302, 0])
async def test_a_report_is_repeated_until_it_is_accepted(
    site: WebhookFixture, receiver: Receiver, monkeypatch: pytest.MonkeyPatch, answer: int
) -> None:
    monkeypatch.setattr(webhook, "_RESPONSE_TIMEOUT_S", 0.2)
    await site.change(failures=2)
    receiver.answer = answer
    with capture_logs() as logs:
        async with asyncio.timeout(60):
            assert [await site.webhook.send_due_reports() for _ in range(3)] == [10, 20, 40]
    assert len(logs) == 3
    assert "secret" not in str(logs)
    receiver.answer = 200
    assert await site.webhook.send_due_reports() == CHECK_INTERVAL_S
    assert receiver.events() == ["failed"]
    receiver.answer = answer
    await site.change(failures=3)
    assert await site.webhook.send_due_reports() == 10
