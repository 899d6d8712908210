"""What all tests share: where the project is, its settings, and the markers of the tests."""

import gc
import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
import structlog
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from dev.harness.paths import ROOT
from quiesce_core.repository.storage.protection import ACCOUNTS_KEY_COPY_VARIABLE, ACCOUNTS_KEY_VARIABLE
from tests.support.graph_export import write_graph_export
from tests.support.sampling import EXHAUSTIVE, examples

pytest_plugins = ["tests.support.cleanup", "tests.support.memory_directory", "tests.support.repository.fixtures"]

# Tests with these fixtures need an emulator from npm or Go, or root.
_EXTENDED_FIXTURES = {"azure", "google", "small_disk"}
# Every scenario has these.
_CHEAP_FIXTURES = ("identity", "forked_starts", "patient_connections")

# Tests start processes: gRPC would wait for its threads to be idle before each, up to a minute.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# Otherwise a test whose bucket stays away would wait ten minutes for the error.
os.environ.setdefault("QUIESCE_TEST_STORE_TIMEOUTS", '{"outage_s": 4}')
# A context of the user would lead the tests to another cluster. Users cannot share this directory, because Chromium
# creates it for its owner only.
os.environ["XDG_CONFIG_HOME"] = str(Path(tempfile.gettempdir()) / f"quiesce-tests-without-contexts-{os.getuid()}")
# By default, structlog prints the local variables of a traceback. That took seconds, and a gigabyte of memory.
_PLAIN = structlog.dev.ConsoleRenderer(exception_formatter=structlog.dev.plain_traceback)
structlog.configure(processors=[*structlog.get_config()["processors"][:-1], _PLAIN])
# In the background of a shell Ctrl-C is ignored, and would be by all that tests start.
signal.signal(signal.SIGINT, signal.default_int_handler)
# Only `make test-exhaustive` tries other examples in each run.
# There is no deadline, because the duration of an example depends on the machine's other load.
settings.register_profile(
    "quiesce",
    max_examples=examples(100),
    derandomize=not EXHAUSTIVE,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("quiesce")
if not EXHAUSTIVE:
    # Hypothesis also draws the constants of all imported modules, and has no setting for that. The examples would
    # change with each edit of the product, and with the tests that ran earlier in the process.
    mock.patch.object(providers, "_get_local_constants", providers.Constants).start()


@pytest.fixture(scope="session")
def project_root() -> Path:
    return ROOT


@pytest.fixture(scope="session")
def graph_export(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An export with 500 vertices and 10,000 edges."""
    return write_graph_export(tmp_path_factory.mktemp("exports") / "graph.json.gz")


@pytest.fixture(autouse=True)
def _without_accounts_key() -> Iterator[None]:
    """A test that runs `quiesce up` in this process must not make later tests back up users."""
    yield
    os.environ.pop(ACCOUNTS_KEY_VARIABLE, None)
    os.environ.pop(ACCOUNTS_KEY_COPY_VARIABLE, None)


def pytest_collection() -> None:
    """Pause the garbage collector, which would scan the growing list of modules and tests again and again."""
    gc.disable()


def pytest_itemcollected(item: pytest.Function) -> None:
    """Mark the tests that belong to `make test-extended` because of their folder or their fixtures."""
    is_further_scenario = item.nodeid.startswith("tests/e2e/") and not item.nodeid.startswith("tests/e2e/promises/")
    if is_further_scenario or _EXTENDED_FIXTURES.intersection(item.fixturenames):
        item.add_marker(pytest.mark.extended)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Group the tests that pytest-xdist must send to the same worker."""
    for item in items:
        if item.nodeid.startswith("tests/compat/interop/") and "engine" in getattr(item, "fixturenames", ()):
            # OrientDB takes seconds to start, so only one process of pytest-xdist starts it.
            item.add_marker(pytest.mark.xdist_group("engine"))
        # pytest-xdist's work grows with the square of the number of groups, so short tests are grouped by file.
        is_short = item.nodeid.startswith(("tests/unit/", "tests/integration/"))
        if shares_a_fixture(item) or (is_short and not item.get_closest_marker("xdist_group")):
            item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))


def pytest_collection_finish() -> None:
    """Exclude the collected tests from garbage collection.

    They are 400,000 objects. Each full collection would stop a test for up to a second, while its timeouts run.
    """
    gc.collect()
    gc.freeze()
    # By default, a collection starts after every 700 allocations, which slows down the generated tests.
    gc.set_threshold(20_000)
    gc.enable()


def shares_a_fixture(item: pytest.Item) -> bool:
    """Whether a test uses something that its module sets up once. Such tests run in one process of pytest-xdist."""
    fixtures: dict[str, list[pytest.FixtureDef[object]]] = getattr(item, "_fixtureinfo").name2fixturedefs  # noqa: B009
    return any(stack[-1].scope == "module" for name, stack in fixtures.items() if stack and name not in _CHEAP_FIXTURES)
