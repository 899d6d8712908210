"""The exports that go both ways between Quiesce and OrientDB."""

import os
from pathlib import Path

from dev.harness.paths import EXAMPLES, ROOT

# Exports of other projects, which are not copied into this one. `__init__.py` says where they come from.
THIRD_PARTY = Path(os.environ.get("ORIENTDB_EXPORTS") or ROOT.parent / "shared" / "orientdb-exports")
# Small files for one purpose each.
CASES = ROOT / "tests" / "compat" / "interop" / "cases"


def find_export_files() -> list[Path]:
    """Return the export files that are on this machine, the project's own first; one of a name."""
    found = [*sorted(EXAMPLES.glob("*.json*")), *sorted(THIRD_PARTY.glob("*.json*"))]
    return list({path.name: path for path in reversed(found)}.values())[::-1]
