"""A build hook that makes `pip install .` take the client and the core from this checkout.

pip ignores `[tool.uv.sources]`, so it would look for these two distributions on PyPI, and install whatever it finds
there. The hook replaces their version pins with the paths of their directories.

A wheel for other machines must keep the pins. Such a wheel is built from the source distribution, as `make wheel`,
`uv build` and `python -m build` do.
"""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

FOLDER_BY_DISTRIBUTION = {"quiesce": "client", "quiesce-core": "core"}


class LocalDependencies(BuildHookInterface):
    def initialize(self, _version: str, build_data: dict[str, Any]) -> None:
        root = Path(self.root)
        is_source_distribution = (root / "PKG-INFO").exists()
        if is_source_distribution:
            return
        for name, folder in FOLDER_BY_DISTRIBUTION.items():
            self.metadata.core.dependencies.remove(f"{name}=={self.metadata.version}")
            build_data["dependencies"].append(f"{name} @ {(root / folder).as_uri()}")
