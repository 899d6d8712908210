"""Makes a plain `pytest` run the tests of `make test`. The shared fixtures are in tests/conftest.py.

This file imports nothing from the project, so that it can say what to do if the project is not installed.
"""

import os
import subprocess
import sys
from importlib.util import find_spec

import pytest

_REQUIRED_MODULES = ("quiesce_cli", "hypothesis", "pytest_asyncio", "pytest_timeout", "rattler", "xdist")
_QUICK_TESTS = "not extended and not long"
# Scenarios spend much of their time waiting, so this many workers pay off even on two cores.
_WORKER_COUNT = 4
# All scenarios start within this share of the other tests, so that none runs alone at the end.
_SHARE_WITH_SCENARIOS = 0.65

if not all(map(find_spec, _REQUIRED_MODULES)):
    sys.exit(
        f"Quiesce and its test tools are not installed for {sys.executable}, so run `make test` or `uv run pytest`."
    )

# `make test-client-versions` installs other versions of the client's dependencies in this directory. Unlike PYTHONPATH,
# `sys.path` does not reach the daemons and commands that the tests start.
if client_packages := os.environ.get("CLIENT_PACKAGES"):
    sys.path.insert(0, client_packages)

# The tests start hundreds of processes. Without cached bytecode, each would take twice as long to start.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False


def _is_default_run(config: pytest.Config) -> bool:
    """Return whether the user has chosen no tests, either by a path or by changing into their directory."""
    is_at_top = config.invocation_params.dir in (config.rootpath, config.rootpath / "tests")
    return is_at_top and not config.getoption("file_or_dir")


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config):
    """Select the quick tests by default, and run them in parallel. `-k` and `-m` select among them."""
    if _is_default_run(config):
        options = config.option
        options.markexpr = f"{_QUICK_TESTS} and ({options.markexpr})" if options.markexpr else _QUICK_TESTS
        needs_terminal = options.usepdb or options.capture == "no"
        if options.numprocesses is None and not hasattr(config, "workerinput") and not needs_terminal:
            options.numprocesses = _WORKER_COUNT
        # In tests/, pytest would ignore `testpaths`, and also collect the suites that need root.
        config.args = [str(config.rootpath / path) for path in config.getini("testpaths")]
    return (yield)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Put the files of the other tests between the files with scenarios. They use the CPU while these wait."""
    if _is_default_run(config):
        positions = {}
        for are_scenarios, share in ((True, _SHARE_WITH_SCENARIOS), (False, 1)):
            paths = dict.fromkeys(item.path for item in items if item.nodeid.startswith("tests/e2e/") == are_scenarios)
            positions |= {path: share * number / len(paths) for number, path in enumerate(paths)}
        items.sort(key=lambda item: positions[item.path])


class _FailurePrinter:
    """Prints each failure at once, because a long run may be interrupted before pytest prints its summary."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            terminal = self._config.get_terminal_writer()
            terminal.line(f"\nFAILED in {report.when}: {report.nodeid}", red=True, bold=True)
            report.toterminal(terminal)
            terminal.flush()


def pytest_configure(config: pytest.Config) -> None:
    """Print failures in the process that owns the terminal."""
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(_FailurePrinter(config))


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    """Install MinIO once, before the workers start."""
    config = session.config
    if _is_default_run(config) and not hasattr(config, "workerinput") and not config.option.collectonly:
        installer = config.rootpath / "dev" / "scripts" / "install_tools.py"
        if subprocess.call([sys.executable, installer, "minio"]):
            pytest.exit("MinIO could not be installed", pytest.ExitCode.USAGE_ERROR)
