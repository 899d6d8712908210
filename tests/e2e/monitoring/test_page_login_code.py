"""`quiesce up` serves the status page, and prints a code that logs its owner in."""

import asyncio
import contextlib
import os
import re
import socket
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from dev.harness.cli import quiesce
from dev.harness.cluster import free_port_range
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce.v1.conditions_pb2 import GetHealthRequest, HealthReport
from quiesce_cli.terminal.commands.cluster.status_page import LOCAL_PAGE_PORT
from quiesce_coordinator.health.report import ask_coordinators
from quiesce_core.server.daemon_certificate import DaemonCertificate
from tests.support.e2e.web import open_browser, open_page

# Runs the command that follows it in a terminal, and copies the terminal's output to its own.
IN_TERMINAL = (sys.executable, "-c", "import pty, sys; pty.spawn(sys.argv[1:])")
# As on a busy machine, the coordinator acquires its lease only after it has told a caller that it has none.
DELAY_LEASE = """
import asyncio
from quiesce_coordinator.cluster_state.leadership import Leadership
from quiesce_coordinator.health.monitor import HealthMonitor

reported = asyncio.Event()
get_health = HealthMonitor.GetHealth
run_election = Leadership.run

async def get_health_and_notify(monitor, request, context):
    report = await get_health(monitor, request, context)
    if any(condition.kind == "no-coordinator" for condition in report.conditions):
        reported.set()
    return report

async def run_election_late(leadership):
    await reported.wait()
    await run_election(leadership)

HealthMonitor.GetHealth = get_health_and_notify
Leadership.run = run_election_late
"""
WITHHOLD_LEASE = """
import asyncio
from quiesce_coordinator.cluster_state.leadership import Leadership

Leadership.run = lambda leadership: asyncio.Event().wait()
"""


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """A new user's environment, in which commands use the context that `quiesce up` writes."""
    inherited = {name: text for name, text in os.environ.items() if not name.startswith("QUIESCE")}
    return inherited | {"XDG_CONFIG_HOME": str(tmp_path / "config")}


@contextlib.contextmanager
def running_up(
    tmp_path: Path, environment: dict[str, str], through: tuple[str, ...] = (), nodes: int = 1, startup_code: str = ""
) -> Iterator[Daemon]:
    arguments = ["up", f"--data={tmp_path / 'data'}", f"--nodes={nodes}", f"--first-port={free_port_range(nodes + 1)}"]
    up = Daemon(arguments, tmp_path / "up.log", through=through, environment=environment)
    if startup_code:
        up.add_startup_code(startup_code, tmp_path / "startup")
    up.start()
    try:
        until(lambda: "Press Ctrl-C" in up.log.read_text(), 60, "the cluster is ready")
        yield up
    finally:
        up.kill()


def wait_for_code(up: Daemon, number: int) -> str:
    codes = until(
        lambda: re.findall(r"minutes:\s+([0-9a-f]{32})\s", up.log.read_text())[number - 1 :], 30, "a new code"
    )
    return str(codes[0])


def submit_code(page: Page, code: str) -> None:
    page.get_by_label("Login code").fill(code)
    page.get_by_role("button", name="Use the code").click()


@pytest.mark.long
def test_up_serves_the_page_despite_a_busy_port_and_writes_no_code_to_a_file(
    tmp_path: Path, environment: dict[str, str]
) -> None:
    with contextlib.ExitStack() as stack:
        # If this fails, the cluster of another test has the port.
        with contextlib.suppress(OSError):
            stack.enter_context(socket.create_server(("127.0.0.1", LOCAL_PAGE_PORT)))
        up = stack.enter_context(running_up(tmp_path, environment))
        (port,) = re.findall(r"status page +http://127\.0\.0\.1:(\d+)/", up.log.read_text())
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/status/session", timeout=60) as response:
            assert b'"user":null' in response.read()
        assert up.stop() == 0
    assert "paste this code" not in up.log.read_text()
    assert "Password for" not in up.log.read_text()
    assert "Traceback" not in up.log.read_text()


def fetch_first_condition_kinds(tmp_path: Path, environment: dict[str, str], coordinator_code: str) -> set[str]:
    """Run `up` with extra code in its coordinator, and return the conditions that the status page would show first."""
    startup_code = f"import sys\nif 'coordinator' in sys.orig_argv:\n    exec({coordinator_code!r}, {{}})"
    with running_up(tmp_path, environment, nodes=3, startup_code=startup_code) as up:
        (address,) = re.findall(r"coordinator +(127\S+)", up.log.read_text())
        credentials = DaemonCertificate(tmp_path / "data" / "certs" / "coordinator").credentials
        report = asyncio.run(ask_coordinators(address, credentials, GetHealthRequest()))
        assert up.stop() == 0
    assert isinstance(report, HealthReport)
    return {condition.kind for condition in report.conditions}


@pytest.mark.long
def test_up_waits_until_the_coordinator_has_its_lease(tmp_path: Path, environment: dict[str, str]) -> None:
    assert fetch_first_condition_kinds(tmp_path, environment, DELAY_LEASE) == {"no-policy"}


@pytest.mark.long
def test_up_keeps_running_if_the_coordinator_never_gets_its_lease(tmp_path: Path, environment: dict[str, str]) -> None:
    assert "no-coordinator" in fetch_first_condition_kinds(tmp_path, environment, WITHHOLD_LEASE)


@pytest.mark.long
def test_code_logs_its_owner_in_once_and_the_form_offers_a_new_code(
    tmp_path: Path, environment: dict[str, str]
) -> None:
    with running_up(tmp_path, environment, IN_TERMINAL) as up, open_browser() as browser:
        code = wait_for_code(up, 1)
        (url,) = re.findall(r"open (http\S+) and paste", up.log.read_text())
        with open_page(browser, f"{url}#/backups") as page:
            submit_code(page, code)
            expect(page.get_by_role("button", name="Back up now")).to_be_visible()
            expect(page.locator(".session")).to_contain_text("admin")
            page.get_by_role("button", name="Log out").click()
            expect(page.get_by_label("Password")).to_be_visible()

        with open_page(browser, f"{url}#/backups") as page:
            submit_code(page, code)
            expect(page.get_by_role("alert")).to_contain_text("already used")
            page.get_by_role("button", name="Print a new code").click()
            submit_code(page, wait_for_code(up, 2))
            expect(page.get_by_role("button", name="Back up now")).to_be_visible()

            # Logging out left the context's token valid. Unlike a daemon's rights, that token can be revoked.
            (port,) = re.findall(r"coordinator +127\.0\.0\.1:(\d+)", up.log.read_text())
            context = f"local-{port}"
            answer = quiesce("users", "logout", f"--context={context}", environment=environment)
            assert answer.code == 0, answer.error
            expect(page.get_by_label("Password")).to_be_visible()
