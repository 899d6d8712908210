"""scripts/check_structure.py: the check finds each kind of fault."""

import importlib.util
from pathlib import Path
from types import ModuleType

import pytest

from tests.paths import ROOT


@pytest.fixture(scope="module")
def check() -> ModuleType:
    spec = importlib.util.spec_from_file_location("check_structure", ROOT / "scripts" / "check_structure.py")
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize(
    ("sources", "complaint"),
    [
        ({"quiesce/client/a.py": "from nodes.store import Store\n"}, "quiesce must not import nodes"),
        ({"quiesce/a.py": "def f():\n    import coordinator.jobs\n"}, "quiesce must not import coordinator"),
        ({"nodes/a.py": "import coordinator\n"}, "nodes must not import coordinator"),
        ({"coordinator/a.py": "from nodes import config\n"}, "coordinator must not import nodes"),
        ({"nodes/a.py": "import grpc.aio\nx = grpc.aio.insecure_channel('a')\n"}, "made by quiesce.rpc only"),
        (
            {"nodes/a/x.py": "from nodes.b.y import Y\n", "nodes/b/y.py": "def f():\n    from nodes.a import x\n"},
            "nodes/a/x.py:1: the imports between packages form a cycle",
        ),
        (
            {"nodes/a.py": "class Same:\n    pass\n", "quiesce/b/c.py": "class Same:\n    pass\n"},
            "class Same is also in nodes/a.py:1",
        ),
        ({"tests/unit/test_a.py": f"async def test_{'a' * 76}(): ...\n"}, "81 characters"),
    ],
)
def test_violation_is_reported(check: ModuleType, sources: dict[str, str], complaint: str) -> None:
    [found] = check.complaints({Path(path): source for path, source in sources.items()})
    assert complaint in found


@pytest.mark.parametrize(
    "sources",
    [
        {"nodes/a.py": "from quiesce.errors import QuiesceError\n"},
        {"coordinator/a.py": "import quiesce.client\n"},
        {"quiesce/rpc/a.py": "import grpc.aio\nx = grpc.aio.server()\n"},
        {"nodes/nodes.py": "from . import store\n"},
        {"nodes/a/x.py": "from nodes.a.y import Y\n", "nodes/a/y.py": "from nodes.a.x import X\n"},
        {"tests/unit/test_a.py": f"def test_{'a' * 75}(): ...\n"},
        {"nodes/a/x.py": "class _Same:\n    pass\n", "nodes/a/y.py": "class _Same:\n    pass\n"},
    ],
)
def test_valid_modules_pass(check: ModuleType, sources: dict[str, str]) -> None:
    assert check.complaints({Path(path): source for path, source in sources.items()}) == []
