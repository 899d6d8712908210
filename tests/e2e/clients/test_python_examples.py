"""The programs in examples/python run against three nodes with TLS, with the token of an ordinary user."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster, free_ports
from dev.harness.paths import ROOT
from dev.harness.waiting import until
from tests.support.e2e.users import run_json

EXAMPLES = ROOT / "examples" / "python"
STOCK = 1_000_000


@pytest.fixture(scope="module")
def environment(cluster: Cluster) -> dict[str, str]:
    """The environment of an application. It lacks the variables with which the tests configure gRPC."""
    target = f"--cluster={cluster.addresses}"
    run_json("users", "create", "application", "--role=developer", "--role=operator", "--no-password", target)
    token = quiesce("users", "tokens", "create", "application", target).output.strip()
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("GRPC_", "QUIESCE_"))}
    url = f"quiesce://{cluster.addresses}/shop?ca={os.environ['QUIESCE_CA']}&timeout=60"
    coordinator_url = f"quiesce://{cluster.coordinator_address}?ca={os.environ['QUIESCE_CA']}"
    return inherited | {"DATABASE_URL": url, "COORDINATOR_URL": coordinator_url, "QUIESCE_TOKEN": token}


def run_example(name: str, environment: dict[str, str]) -> str:
    command = [sys.executable, str(EXAMPLES / name)]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
    assert (result.returncode, result.stderr) == (0, ""), result.stderr
    return result.stdout


@pytest.mark.long
def test_data_frame_survives_a_round_trip(environment: dict[str, str]) -> None:
    output = run_example("pandas_round_trip.py", environment)
    assert output.split() == ["station", "celsius", "Bergen", "4.5", "Oslo", "-1.5"]


def test_loading_graph_from_csv_files_is_repeatable(environment: dict[str, str]) -> None:
    for _ in range(2):
        assert run_example("load_graph.py", environment).splitlines() == [
            "Loaded 4 airports and 6 routes.",
            "From Oslo: Bergen, Lisbon, Rome",
        ]


@pytest.mark.long
@pytest.mark.parametrize("optimization", ["", "2"], ids=["default", "without-docstrings"])
def test_process_pool_delivers_results_and_errors(environment: dict[str, str], optimization: str) -> None:
    output = run_example("process_pool.py", environment | {"PYTHONOPTIMIZE": optimization})
    assert re.sub(r"#\d+:\d+", "RID", output).splitlines() == [
        "ada@example.org is already RID",
        "grace@example.org subscribed as RID",
        "edsger@example.org subscribed as RID",
    ]


def test_script_schedules_and_takes_a_backup(environment: dict[str, str]) -> None:
    output = run_example("scheduled_backup.py", environment)
    assert "The next scheduled backup starts at 02:30 UTC." in output
    assert "is intact" in output


@contextlib.contextmanager
def run_web_service(environment: dict[str, str], log: Path) -> Iterator[int]:
    """Run gunicorn, and yield its port. Each line of the log begins with the id of the process that wrote it."""
    [port] = free_ports(1)
    logging_settings = {
        "formatters": {"generic": {"format": "%(process)d %(message)s"}},
        "root": {"handlers": []},
    }
    settings_file = log.with_suffix(".json")
    settings_file.write_text(json.dumps(logging_settings))
    command = [sys.executable, "-m", "gunicorn", "web_service:app", "--preload", "--workers=2"]
    command += ["--worker-class=uvicorn_worker.UvicornWorker", f"--bind=127.0.0.1:{port}"]
    command += [f"--log-config-json={settings_file}", "--no-control-socket"]
    with log.open("w") as output:
        server = subprocess.Popen(command, cwd=EXAMPLES, env=environment, stdout=output, stderr=output, process_group=0)

    def have_workers_started() -> bool:
        assert server.poll() is None
        return log.read_text().count("Application startup complete") == 2

    try:
        until(have_workers_started, 60, "both workers have started")
        yield port
        server.terminate()
        assert server.wait(60) == 0
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
        print(re.sub(r'.*" 20[01]\n', "", log.read_text()))


def send_request(port: int, method: str, path: str, body: object = None, *, status: int = 200) -> Any:
    with contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
        connection.request(method, path, json.dumps(body) if body else None, {"Content-Type": "application/json"})
        response = connection.getresponse()
        assert response.status == status, f"{method} {path}"
        return json.load(response)


def buy_tea(port: int, stop: threading.Event) -> int:
    """Buy and read until `stop` is set, and return the number of sales. No request may fail."""
    sales = 0
    while not stop.is_set():
        sold = send_request(port, "POST", "/products/tea/sales")
        sales += 1
        [listed] = send_request(port, "GET", "/products")
        assert listed["stock"] <= sold["stock"]
    return sales


@pytest.mark.long
def test_web_service_answers_during_a_backup_and_the_death_of_the_leader(
    cluster: Cluster, environment: dict[str, str], tmp_path: Path
) -> None:
    log = tmp_path / "gunicorn.log"
    stop = threading.Event()

    def wait_for_both_workers() -> None:
        offset = len(log.read_text())

        def have_both_read_and_written() -> bool:
            for customer in customers:
                if customer.done():
                    customer.result()
            workers_and_methods = re.findall(r'^(\d+) .*"(GET|POST) .*" 200$', log.read_text()[offset:], re.MULTILINE)
            return len(set(workers_and_methods)) == 4

        until(have_both_read_and_written, 90, "each worker has answered a read and a write")

    with run_web_service(environment, log) as port, ThreadPoolExecutor() as pool:
        tea = {"name": "tea", "stock": STOCK}
        assert re.fullmatch(r"#\d+:0", send_request(port, "POST", "/products", tea, status=201)["id"])
        send_request(port, "POST", "/products", tea, status=409)
        customers = [pool.submit(buy_tea, port, stop) for _ in range(3)]
        try:
            wait_for_both_workers()
            with cluster.backups() as backups:
                backups.create().wait()
            cluster.wait_until_serving()
            cluster.nodes[cluster.leader()].kill()
            wait_for_both_workers()
        finally:
            stop.set()
        sales = sum(customer.result() for customer in customers)
        assert send_request(port, "GET", "/products") == [{"name": "tea", "stock": STOCK - sales}]
    assert log.read_text().count("Booting worker") == 2
    assert "Traceback" not in log.read_text()
