"""Writes docs/rights.md from proto/ and quiesce_core/server/access.py. --check only compares the file."""

import importlib
import pkgutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

import quiesce.rpc  # noqa: E402
import quiesce.v1  # noqa: E402
from quiesce.v1.access_pb2 import RIGHT_CONNECT, RIGHT_PUBLIC, Right, Role  # noqa: E402
from quiesce_core.server.access import ROLE_RIGHTS, format_right, get_required_right  # noqa: E402

TARGET = ROOT / "docs" / "rights.md"
HEAD = """\
<!-- Written by `make proto` from proto/ and quiesce_core/server/access.py. Change it there. -->
# Roles and rights

What each role may do, and the right that each method needs. `access.proto` describes the rights. To create users, see
[Security](guide/security.md).

Daemons present their certificates, and have all rights. Every user has the right `connect`. Methods with
the right `public` need no token.

## Rights of the roles

| role | {rights} |
|---|{lines}
{roles}

## Rights for the methods

| method | right | roles |
|---|---|---|
{methods}
"""


def methods() -> list[str]:
    """Return the full names of all methods in proto/."""
    found = []
    for module in pkgutil.iter_modules(quiesce.v1.__path__):
        if module.name.endswith("_pb2"):
            services = importlib.import_module(f"quiesce.v1.{module.name}").DESCRIPTOR.services_by_name.values()
            found += [f"/{service.full_name}/{method.name}" for service in services for method in service.methods]
    return sorted(found)


def render() -> str:
    names = {role: Role.Name(role).removeprefix("ROLE_").lower() for role in ROLE_RIGHTS}
    rights = [one for one in Right.values() if one > RIGHT_CONNECT]
    roles = [
        f"| {names[role]} | " + " | ".join("yes" if one in held else "" for one in rights) + " |"
        for role, held in ROLE_RIGHTS.items()
    ]
    rows = []
    for method in methods():
        needed = get_required_right(method)
        may = ", ".join(names[role] for role, held in ROLE_RIGHTS.items() if needed in held)
        who = {RIGHT_PUBLIC: "everybody", RIGHT_CONNECT: "all"}.get(needed, may or "daemons only")
        rows.append(f"| `{method.removeprefix('/quiesce.v1.')}` | {format_right(needed)} | {who} |")
    return HEAD.format(
        rights=" | ".join(map(format_right, rights)), lines="---|" * len(rights), roles="\n".join(roles),
        methods="\n".join(rows),
    )  # fmt: skip


def main() -> int:
    fresh = render()
    if sys.argv[1:] != ["--check"]:
        TARGET.write_text(fresh)
        return 0
    if not TARGET.exists() or TARGET.read_text() != fresh:
        print("docs/rights.md is stale; run `make proto`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
