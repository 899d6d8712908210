"""P19: every condition is provoked for real. All views report it and its end, and its printed remedy ends it."""

import contextlib
import json
import urllib.error
import urllib.request
from collections.abc import Callable, Collection, Iterator
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cli import quiesce
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce.errors import ExitCode
from quiesce_coordinator.health.conditions import Condition, ConditionKind, Severity
from tests.e2e.conditions.condition_cases import (
    CASES,
    LOCAL,
    VIEWS,
    ConditionCase,
    add_local_to_kit,
    add_startup_code,
    format_key_option,
    get_host,
    get_local_repository,
    list_daemons,
    verify_policy,
)
from tests.support.e2e.metrics import scrape
from tests.support.e2e.production import Production, open_empty_site
from tests.support.e2e.small_disks import mount_small_disk
from tests.support.e2e.web import wait_for_web
from tests.support.http_receiver import HttpReceiver, running_receiver

pytestmark = pytest.mark.timeout(900)
# The severities of conditions, by kind and subject.
Severities = dict[tuple[str, str], str]
# The cases mostly wait, so several sites share them.
_SITE_COUNT = 3
_METRICS_PORT = 7200
_WEB_PORT = 2480
_PASSWORD = "a password of the tests"
# Python runs this at the start of the coordinators. With the real waits, each case would take a minute more.
_SHORT_WAITS = """
from quiesce_coordinator.health import monitor
from quiesce_coordinator.health import alerts, webhook

monitor.FULL_REFRESH_INTERVAL_S = 0
alerts.HOLD_MS = alerts.RESOLVE_MS = webhook.FOLLOWER_DELAY_MS = 1_000
"""


class Views:
    """Reads the conditions from each place that shows them."""

    def __init__(self, site: Production, receiver: HttpReceiver) -> None:
        self.site = site
        self._receiver = receiver
        self._browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
        self._readers: dict[str, Callable[[], Severities]] = {
            "status": lambda: {condition.key: condition.severity for condition in self.read_status()},
            "doctor": self._read_doctor,
            "page": self._read_page,
            "metrics": self._read_metrics,
            "webhook": self._read_webhook,
        }

    def wait_for(self, views: Collection[str], is_expected: Callable[[Severities], bool], what: str) -> None:
        """Wait until each of these views has shown what is expected."""
        for view in views:
            shown: list[Severities] = []

            def is_shown(view: str = view, shown: list[Severities] = shown) -> bool:
                shown.append(self._readers[view]())
                return is_expected(shown[-1])

            try:
                until(is_shown, 35, what, every_s=1)
            except TimeoutError:
                pytest.fail(f"{view} does not show {what}: {shown[-1]}\n{self.site.try_run('status').output}")

    def read_status(self) -> list[Condition]:
        answer = self.site.try_run("status", "--output", "json")
        conditions = [
            Condition(**{field.name: condition[field.name] for field in fields(Condition)})
            for condition in json.loads(answer.output)["conditions"]
        ]
        has_errors = any(condition.severity == Severity.ERROR for condition in conditions)
        assert answer.code == (ExitCode.ATTENTION if has_errors else 0)
        return conditions

    def _read_doctor(self) -> Severities:
        checks = json.loads(self.site.try_run("doctor", "--output", "json").output)["checks"]
        return {(check["kind"], check["subject"]): check["severity"] for check in checks if check["kind"]}

    def log_in(self) -> None:
        body = json.dumps({"user": "watcher", "password": _PASSWORD}).encode()

        def try_log_in() -> bool:
            # While other tests overload the machine, checking the password can take longer than the timeout.
            try:
                self._browser.open(self._build_page_request("session", body), timeout=60).close()
            except urllib.error.HTTPError as error:
                with error:
                    print("The log-in failed:", error.read().decode())
                return False
            return True

        until(try_log_in, 30, "the page accepts the password", every_s=2)

    def _build_page_request(self, path: str, body: bytes | None = None) -> urllib.request.Request:
        origin = f"http://{self.site.subnet}.1:{_WEB_PORT}"
        headers = {"Origin": origin, "Content-Type": "application/json"}
        return urllib.request.Request(f"{origin}/status/{path}", body, headers)  # noqa: S310 - it is http

    def _read_page(self) -> Severities:
        with self._browser.open(self._build_page_request("health"), timeout=60) as answer:
            conditions = json.load(answer)["conditions"]
        return {(condition["kind"], condition["subject"]): condition["severity"] for condition in conditions}

    def _read_metrics(self) -> Severities:
        """Return what the alert rules see: the conditions of all coordinators that run."""
        severities = {}
        for host in self.site.hosts.values():
            if "coordinator" in host.daemons and host.daemons["coordinator"].running:
                for labels in scrape(f"{host.address}:{_METRICS_PORT}", 60).get("condition", {}):
                    # Prometheus' format has the labels in the order of their names.
                    kind, severity, subject = labels.split(",")
                    severities[kind, subject] = severity
        return severities

    def _read_webhook(self) -> Severities:
        with self._receiver.lock:
            alerts = [alert for report in self._receiver.reports for alert in report["alerts"]]
        latest = {(alert["labels"]["kind"], alert["labels"]["subject"]): alert for alert in alerts}
        return {key: alert["labels"]["severity"] for key, alert in latest.items() if alert["status"] == "firing"}


@contextlib.contextmanager
def open_watched_site(directory: Path) -> Iterator[Views]:
    """Run a healthy production site with metrics, a webhook, a web server and a third repository."""
    with contextlib.ExitStack() as stack:
        receiver = stack.enter_context(running_receiver())
        site = stack.enter_context(open_empty_site(directory, stable_leader=False))
        site.create()
        arguments = ("users", "create", "watcher", "--role", "monitor", "--password-file", "-")
        assert not quiesce(*arguments, script=_PASSWORD, environment=site.environment).code

        node = get_host(site, 3).daemons["node"]
        repository = get_local_repository(site)
        for daemon in (*list_daemons(site, "coordinator"), node):
            daemon.stop()
        repository.parent.mkdir()
        stack.enter_context(mount_small_disk(repository.parent, "64m"))
        stack.enter_context(mount_small_disk(get_host(site, 3).data.parent, "600m"))
        site.run("repository", "init", str(repository), *format_key_option(site), "--recovery-key-file", "local.key")
        add_local_to_kit(site)
        for file in site.operator.parent.glob("*/etc/quiesce/coordinator.toml"):
            settings = {
                "metrics": f"{file.parents[2].name}:{_METRICS_PORT}",
                "webhook": receiver.url,
                f"repositories.{LOCAL}": repository,
            }
            file.write_text(file.read_text() + "".join(f'{key} = "{value}"\n' for key, value in settings.items()))
        for number in (1, 2):
            add_startup_code(get_host(site, number), "coordinator", _SHORT_WAITS)
        site.start(*list_daemons(site, "coordinator"), node)
        site.wait_for_coordinator()
        verify_policy(site)

        log = site.operator / "web.log"
        web = Daemon(["web", "--listen", f"{site.subnet}.1:{_WEB_PORT}"], log, environment=dict(site.environment))
        stack.callback(web.kill)
        web.start()
        wait_for_web(web)
        site_views = Views(site, receiver)
        site_views.log_in()
        yield site_views


class SharedSite(contextlib.ExitStack):
    """The site that all cases use. After a failed case it is closed, and the next case gets a new one."""

    views: Views | None = None
    # A case with `runs_last` has changed it for good.
    is_spent = False


@pytest.fixture(scope="module")
def shared_site() -> Iterator[SharedSite]:
    with SharedSite() as site:
        yield site


def list_parameters() -> Iterator[Any]:
    for number, case in enumerate(sorted(CASES, key=lambda case: case.runs_last)):
        yield pytest.param(case, id=case.provoke.__name__, marks=pytest.mark.xdist_group(f"{number % _SITE_COUNT}"))


@pytest.mark.long
@pytest.mark.parametrize("case", list(list_parameters()))
@pytest.mark.promise("P19", fault="one for each condition")
def test_condition_is_shown_and_its_remedy_ends_it(
    shared_site: SharedSite, case: ConditionCase, tmp_path_factory: pytest.TempPathFactory
) -> None:
    try:
        if shared_site.views is None or (shared_site.is_spent and not case.runs_last):
            shared_site.close()
            shared_site.is_spent = False
            shared_site.views = shared_site.enter_context(open_watched_site(tmp_path_factory.mktemp("site")))
        shared_site.is_spent |= case.runs_last
        run_case(shared_site.views, case)
    except Exception, pytest.fail.Exception:
        shared_site.views = None
        shared_site.close()
        raise


def is_healthy(shown: Severities) -> bool:
    """Many cases pause or delete a policy, and the report of that stays for a day."""
    return all(kind == ConditionKind.PROTECTION_WEAKENED for kind, _ in shown)


def run_case(views: Views, case: ConditionCase) -> None:
    key = str(case.kind), case.subject.format(subnet=views.site.subnet)
    views.wait_for(VIEWS, is_healthy, "a healthy site")
    with contextlib.closing(case.provoke(views.site)) as steps:
        next(steps)
        views.wait_for(case.views, lambda shown: key in shown, f"the condition {key}")
        [condition] = (condition for condition in views.read_status() if condition.key == key)
        assert condition.summary.endswith(".")
        assert ". " not in condition.summary
        views.wait_for(case.views, lambda shown: shown.get(key) == condition.severity, f"{condition.severity} {key}")
        with contextlib.suppress(StopIteration):
            steps.send(condition)
        views.wait_for(VIEWS, lambda shown: key not in shown, f"the end of {key}")
        next(steps, None)
    views.wait_for(["status"], is_healthy, "a healthy site after the case")
