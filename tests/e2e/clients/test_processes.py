"""Applications can fork, start subprocesses, exit without closing their clients, be interrupted, and fake the time.

EXIT_TEST_PROGRAMS sets the number of programs in the long tests.
"""

import itertools
import os
import re
import signal
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from dev.harness.cluster import Cluster
from dev.harness.paths import ROOT
from quiesce.fork_handlers import VERIFIED_RELEASES
from tests.support.client.daemon_calls import connect_daemon_calls
from tests.support.e2e.people import DATABASE, make_database
from tests.support.pythons import install_python

PROGRAMS_FILE = ROOT / "tests/support/client/process_programs.py"
INTERRUPT_PROGRAMS_FILE = ROOT / "tests/support/client/interrupt_programs.py"
PATCHED_PROGRAMS_FILE = ROOT / "tests/support/client/patched_programs.py"
COLD_START_PROGRAMS_FILE = ROOT / "tests/support/client/cold_start_programs.py"
FORK_WARNING_PROGRAMS_FILE = ROOT / "tests/support/client/fork_warning_programs.py"
# Set by `make test-client-versions`.
CLIENT_PACKAGES = os.environ.get("CLIENT_PACKAGES", "")
EXIT_PROGRAMS = (
    "exit_after_calls",
    "exit_with_open_iterators",
    "exit_with_daemon_threads",
    "exit_with_handler",
    "exit_after_asyncio_run",
    "exit_with_paused_loop",
)
# Python warns about each fork of a process with threads.
PYTHON_OPTIONS = ("-X", "faulthandler", "-W", "ignore:This process:DeprecationWarning")
# Use EXIT_TEST_PROGRAMS=1000 after an upgrade of gRPC or a change of the client's shutdown. Run that alone, because it
# occupies two cores for about half an hour, and makes other scenarios time out.
LONG_RUN_PROGRAMS = int(os.environ.get("EXIT_TEST_PROGRAMS", "100"))
HANG_S = 50


@pytest.fixture(scope="module", autouse=True)
def database(cluster: Cluster) -> None:
    with cluster.client() as client:
        make_database(client, 2_000)
        client.database(DATABASE).create_class("Note")
        # A watch needs the change log, which the coordinator keeps on only for continuous backup.
        policy = ("nightly", "--every", "1d", "--continuous", "7d", "--coordinator", cluster.coordinator_address)
        subprocess.run([sys.executable, "-m", "quiesce_cli", "policies", "create", *policy], check=True)
        connect_daemon_calls(client).set_change_log(enabled=True)


def run_program(
    cluster: Cluster, name: str, python: str = sys.executable, *, file: Path = PROGRAMS_FILE, **variables: str
) -> tuple[int, str]:
    """Return the exit code and the output of a program. It runs with gRPC's defaults, unlike the tests."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
    # These packages are compiled for this version of Python. Another one has its own.
    client_packages = CLIENT_PACKAGES if python == sys.executable else ""
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, (client_packages, str(ROOT))))
    with subprocess.Popen(
        [python, *PYTHON_OPTIONS, file, name, cluster.addresses, cluster.coordinator_address],
        env=environment | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as program:
        try:
            output, _ = program.communicate(timeout=HANG_S)
        except subprocess.TimeoutExpired:
            # The program and its children print where they hang.
            os.killpg(program.pid, signal.SIGABRT)
            output, _ = program.communicate(timeout=HANG_S)
    return program.returncode, output


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        "fork_before_first_call",
        "fork_after_calls",
        "fork_during_slow_shutdown",
        "fork_after_close",
        "fork_after_asyncio_run",
        "fork_process_pool",
        "start_subprocesses",
        "end_loops_during_calls",
        "drop_clients",
        "close_during_calls",
        "close_while_waiting_for_job",
        "close_during_async_calls",
    ],
)
def test_program_succeeds_silently(cluster: Cluster, name: str) -> None:
    code, output = run_program(cluster, name)
    assert (code, output) == (0, ""), output


@pytest.mark.long
@pytest.mark.parametrize(
    "name", ["fork_beside_calling_thread", "unsafe_fork_in_transaction", "unsafe_fork_in_event_loop"]
)
def test_child_of_busy_process_survives(cluster: Cluster, name: str) -> None:
    # With another version of grpcio, the application follows the advice of the warning.
    variables = {} if grpc.__version__.startswith(VERIFIED_RELEASES) else {"GRPC_ENABLE_FORK_SUPPORT": "0"}
    code, output = run_program(cluster, name, sys.executable, file=PROGRAMS_FILE, **variables)
    assert (code, output) == (0, ""), output


@pytest.mark.long
@pytest.mark.parametrize(
    ("steps", "is_warned"),
    [
        ("start_watch,fork", not grpc.__version__.startswith(VERIFIED_RELEASES)),
        ("start_watch,claim_version=1.85.5,fork", True),
        ("start_watch,claim_version=1.860.0,fork", True),
        ("start_watch,claim_version=1.85.5,run_subprocess", False),
        ("finish_call,claim_version=1.85.5,fork", False),
        ("disable_handlers,import_grpc,start_watch,claim_version=1.85.5,fork", False),
        ("import_quiesce,disable_handlers,start_watch,claim_version=1.85.5,fork", False),
        ("import_quiesce,import_grpc,disable_handlers,start_watch,claim_version=1.85.5,fork", True),
    ],
)
def test_warning_precedes_a_fork_that_may_crash_the_child(cluster: Cluster, steps: str, is_warned: bool) -> None:
    code, output = run_program(cluster, steps, file=FORK_WARNING_PROGRAMS_FILE)
    assert code == 0, output
    if is_warned:
        assert re.search(r"RuntimeWarning in fork_warning_programs.py: .* GRPC_ENABLE_FORK_SUPPORT=0", output), output
    else:
        assert output == ""


@pytest.mark.skipif(not CLIENT_PACKAGES, reason="only for `make test-client-versions`")
def test_daemons_keep_their_own_packages(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        libraries = Path(f"/proc/{node.pid}/maps").read_text()
        assert "cygrpc" in libraries
        assert CLIENT_PACKAGES not in libraries


@pytest.mark.long
@pytest.mark.parametrize("name", ["query_in_tasks", "query_in_threads", "query_while_parser_loads"])
def test_first_queries_share_their_setup(cluster: Cluster, name: str) -> None:
    code, output = run_program(cluster, name, file=COLD_START_PROGRAMS_FILE)
    assert (code, output) == (0, ""), output


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        "interrupt_at_random_times",
        "interrupt_at_some_steps",
        "interrupt_while_locking",
        "interrupt_garbage_collection",
        "interrupt_large_update",
        "cancel_large_update",
        "interrupt_at_each_step",
        "interrupt_at_random_times_for_long",
    ],
)
def test_interrupt_keeps_its_type_and_leaves_the_client_usable(cluster: Cluster, name: str) -> None:
    code, output = run_program(cluster, name, file=INTERRUPT_PROGRAMS_FILE)
    assert (code, output) == (0, ""), output


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        "gevent_before_import",
        "gevent_after_first_call",
        "gevent_without_threads",
        "gevent_without_threads_after_import",
        "gevent_like_grequests",
        "gevent_sockets_only",
        "eventlet_before_import",
        "eventlet_after_first_call",
        "eventlet_without_threads",
    ],
)
def test_monkey_patched_process_never_hangs(cluster: Cluster, name: str) -> None:
    code, output = run_program(cluster, name, file=PATCHED_PROGRAMS_FILE)
    assert (code, output) == (0, ""), output


@pytest.mark.long
@pytest.mark.parametrize("name", ["fake_time_with_freezegun", "fake_time_with_time_machine", "fake_time_with_mock"])
def test_calls_and_timeouts_survive_a_faked_clock(cluster: Cluster, name: str) -> None:
    code, output = run_program(cluster, name, file=PATCHED_PROGRAMS_FILE)
    assert (code, output) == (0, ""), output


@pytest.mark.long
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize(
    ("version", "count"),
    [
        pytest.param("3.14", len(EXIT_PROGRAMS), id="sample"),
        pytest.param("3.15", len(EXIT_PROGRAMS), id="sample on the newest"),
        pytest.param("3.14", LONG_RUN_PROGRAMS, id="oldest"),
        pytest.param("3.15", LONG_RUN_PROGRAMS, id="newest"),
    ],
)
def test_programs_exit_without_close_beside_a_busy_process(cluster: Cluster, version: str, count: int) -> None:
    is_this_python = version == sysconfig.get_python_version()
    python = sys.executable if is_this_python else install_python(version, with_client=True)
    names = list(itertools.islice(itertools.cycle(EXIT_PROGRAMS), count))
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as busy, ThreadPoolExecutor(3) as pool:
        try:
            results = list(pool.map(lambda name: run_program(cluster, name, python), names))
        finally:
            busy.kill()
    failures = [
        f"{name}: exit code {code}\n{output}"
        for name, (code, output) in zip(names, results, strict=True)
        if code or output
    ]
    assert not failures, f"{len(failures)} of {count} programs failed:\n" + "\n".join(failures[:10])
