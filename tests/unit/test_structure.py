"""The structure of the product: layers, cycles, and the rules of dev/scripts/check_structure.py."""

import sys
from configparser import ConfigParser
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

from dev.harness.paths import PACKAGE_FOLDERS, ROOT
from dev.scripts.check_structure import complaints


def test_files_have_no_import_cycle() -> None:
    """import-linter compares only siblings, so it misses a cycle through the `__init__.py` of a file's own package."""
    graph = grimp.build_graph(*PACKAGE_FOLDERS, cache_dir=None)
    TopologicalSorter({module: graph.find_modules_directly_imported_by(module) for module in graph.modules}).prepare()


def test_picture_and_contracts_have_the_same_layers() -> None:
    contracts = ConfigParser()
    contracts.read(ROOT / ".importlinter")
    picture = (ROOT / "docs" / "design.md").read_text().partition("## Layers")[2].split("```")[1]
    rows = [line.split("│")[1:-1] for line in picture.splitlines()]
    # The cells of the left column from top to bottom, then those of the right column.
    text = " ".join(" ".join(cell for column in (0, 1) for row in rows for cell in row[column : column + 1]).split())
    for contract in contracts.values():
        if "containers" in contract:
            assert f"{contract['containers']}/ {' > '.join(contract['layers'].strip().splitlines())}" in text


def test_client_imports_only_its_dependencies_and_portable_modules() -> None:
    graph = grimp.build_graph("quiesce", include_external_packages=True, cache_dir=None)
    unix_modules = {"curses", "fcntl", "grp", "posix", "pty", "pwd", "readline", "resource", "syslog", "termios", "tty"}
    imported_names = {module.partition(".")[0] for module in graph.modules}
    dependencies = {"google", "grpc", "grpc_status", "lark", "msgspec"}
    # Only MATCHES imports `quiesce_core`, as `.importlinter` ensures.
    assert imported_names - (sys.stdlib_module_names - unix_modules) == {"quiesce", "quiesce_core", *dependencies}


@pytest.mark.parametrize(
    ("sources", "complaint"),
    [
        (
            {"nodes/quiesce_node/a.py": "class Same:\n    pass\n", "client/quiesce/b/c.py": "class Same:\n    pass\n"},
            "class Same is also in nodes/quiesce_node/a.py:1",
        ),
        ({"tests/unit/test_a.py": "from tests.unit import test_b"}, "move the imported code"),
        ({"nodes/quiesce_node/a.py": "def _read(): ..."}, "nothing in its folder uses _read"),
        ({"coordinator/quiesce_coordinator/a.py": "asyncio.create_subprocess_exec('ls')"}, "starts a process"),
        ({"nodes/quiesce_node/a.py": "from subprocess import run"}, "starts a process"),
        ({"coordinator/quiesce_coordinator/a.py": "threading.Thread()"}, "creates threads"),
        ({"dev/benchmarks/a.py": "import tests.support"}, "move the imported code"),
        ({"tests/unit/test_a.py": "monkeypatch.setattr(module, '_run', None)"}, "_run is private"),
        ({"core/quiesce_core/a.py": "InvalidRequest(detail='--since is missing')"}, "Python callers have no --since"),
        ({"coordinator/quiesce_coordinator/a.py": "ChildProgram('quiesce_cli.b:run')"}, "depends on the command line"),
        ({"nodes/quiesce_node/a.py": "self.has_space = lambda: True"}, "the hook has_space is bound late"),
        ({"nodes/quiesce_node/a.py": "def run(admit: Callable[[], None] = print): ..."}, "guard admit has a default"),
        ({"core/quiesce_core/a.py": "class A:\n    may_read: Callable = bool"}, "guard may_read has a default"),
        ({"nodes/quiesce_node/a.py": "while True:\n    # Wait.\n    time.sleep(1)"}, "this loop sleeps"),
    ],
)
def test_violation_is_reported(sources: dict[str, str], complaint: str) -> None:
    [message] = complaints({Path(path): source for path, source in sources.items()})
    assert complaint in message


@pytest.mark.parametrize(
    "sources",
    [
        {"nodes/quiesce_node/store/a.py": "import subprocess"},
        {"nodes/quiesce_node/a.py": "while True:\n    # Poll, because no event exists.\n    time.sleep(1)"},
        {
            "nodes/quiesce_node/a/x.py": "class _Same:\n    pass\n",
            "nodes/quiesce_node/a/y.py": "class _Same:\n    pass\n",
        },
    ],
)
def test_valid_modules_pass(sources: dict[str, str]) -> None:
    assert complaints({Path(path): source for path, source in sources.items()}) == []
