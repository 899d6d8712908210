"""Where the project, the exports that come with it, and optional programs are."""

import os
import shutil
import sys
from pathlib import Path
from typing import NoReturn
from unittest import SkipTest

ROOT = Path(__file__).resolve().parents[2]
# The packages of the product, each with the top-level folder that contains it.
PACKAGE_FOLDERS = {
    "quiesce": "client",
    "quiesce_core": "core",
    "quiesce_node": "nodes",
    "quiesce_coordinator": "coordinator",
    "quiesce_cli": "cli",
}
PACKAGE_DIRECTORIES = [ROOT / folder / package for package, folder in PACKAGE_FOLDERS.items()]
EXAMPLES = ROOT / "examples"
# The large export, with 79,508 records, is not among them.
SMALL_EXPORTS = sorted(path for path in EXAMPLES.glob("*.json*") if not path.name.startswith("world-"))
# The records of the example `world`, but its vertices do not list their edges. So a class can be imported alone.
WORLD = ROOT / "tests" / "support" / "exports" / "world-without-bags.json.gz"


def locate_module(name: str) -> Path:
    """Return the path of a module or package, relative to `ROOT` and without a suffix."""
    parts = name.split(".")
    return Path(PACKAGE_FOLDERS.get(parts[0], ""), *parts)


def skip_for_missing_tool(reason: str) -> NoReturn:
    """Skip the test because this machine lacks a tool. With CI=true, fail it instead."""
    if os.environ.get("CI"):
        raise FileNotFoundError(f"{reason}, and CI skips no test for lack of a tool")
    # pytest understands it, and the demo runs without pytest.
    raise SkipTest(reason)


def program(name: str, package: str) -> str:
    """Return the path of a program from `make install-tools`, or on the PATH. Skip the test without it."""
    path = shutil.which(name, path=Path(sys.executable).parent) or shutil.which(name)
    if path is None:
        skip_for_missing_tool(f"needs {name} from {package}; see `make install-tools`")
    return path
