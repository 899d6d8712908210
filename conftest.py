"""Makes a plain `pytest` run the tests of `make test`. The shared fixtures are in tests/conftest.py.

This file imports nothing from the project, so that it can say what to do if the project is not installed.
"""

import os
import subprocess
import sys
from importlib.util import find_spec

import pytest

_REQUIRED_MODULES = ("quiesce_cli", "hypothesis", "pytest_asyncio", "pytest_timeout", "rattler", "xdist")
# Scenarios spend much of their time waiting, so this many workers pay off even on two cores.
_WORKER_COUNT = 4

if not all(map(find_spec, _REQUIRED_MODULES)):
    sys.exit(
        f"Quiesce and its test tools are not installed for {sys.executable}, so run `make test` or `uv run pytest`."
    )

# The tests start hundreds of processes. Without cached bytecode, each would take twice as long to start.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False


def _is_default_run(config: pytest.Config) -> bool:
    return not config.getoption("file_or_dir")


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config):
    """Without paths on the command line, select the quick tests, and run them in parallel."""
    if _is_default_run(config):
        config.option.markexpr = config.option.markexpr or "not extended and not long"
        if config.option.numprocesses is None and not hasattr(config, "workerinput") and not config.option.usepdb:
            config.option.numprocesses = _WORKER_COUNT
        # In a subdirectory, pytest would ignore `testpaths`, and also collect the suites that need root.
        config.args = [str(config.rootpath / path) for path in config.getini("testpaths")]
    return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    """Install MinIO once, before the workers start."""
    config = session.config
    if _is_default_run(config) and not hasattr(config, "workerinput") and not config.option.collectonly:
        installer = config.rootpath / "dev" / "scripts" / "install_tools.py"
        if subprocess.call([sys.executable, installer, "minio"]):
            pytest.exit("MinIO could not be installed", pytest.ExitCode.USAGE_ERROR)
