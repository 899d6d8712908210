"""The structure of the product: sizes of the layers, cycles, and the rules of scripts/check_structure.py."""

import runpy
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

from tests.paths import ROOT

SCRIPT = runpy.run_path(str(ROOT / "scripts" / "check_structure.py"))


def test_no_package_has_more_than_a_third_of_the_lines() -> None:
    line_counts = {
        package: sum(
            len(path.read_text().splitlines())
            for path in (ROOT / package).rglob("*.py")
            if not path.is_relative_to(ROOT / SCRIPT["GENERATED"])
        )
        for package in SCRIPT["PACKAGES"]
    }
    assert max(line_counts.values()) <= sum(line_counts.values()) / 3, line_counts


def test_files_have_no_import_cycle() -> None:
    """import-linter compares only siblings, so it misses a cycle through the `__init__.py` of a file's own package."""
    graph = grimp.build_graph(*SCRIPT["PACKAGES"], cache_dir=None)
    TopologicalSorter({module: graph.find_modules_directly_imported_by(module) for module in graph.modules}).prepare()


@pytest.mark.parametrize(
    ("sources", "complaint"),
    [
        (
            {"nodes/a.py": "class Same:\n    pass\n", "quiesce/b/c.py": "class Same:\n    pass\n"},
            "class Same is also in nodes/a.py:1",
        ),
        ({"tests/unit/test_a.py": f"async def test_{'a' * 76}(): ...\n"}, "81 characters"),
    ],
)
def test_violation_is_reported(sources: dict[str, str], complaint: str) -> None:
    [message] = SCRIPT["complaints"]({Path(path): source for path, source in sources.items()})
    assert complaint in message


@pytest.mark.parametrize(
    "sources",
    [
        {"tests/unit/test_a.py": f"def test_{'a' * 75}(): ...\n"},
        {"nodes/a/x.py": "class _Same:\n    pass\n", "nodes/a/y.py": "class _Same:\n    pass\n"},
    ],
)
def test_valid_modules_pass(sources: dict[str, str]) -> None:
    assert SCRIPT["complaints"]({Path(path): source for path, source in sources.items()}) == []
