"""Writes docs/errors.md, docs/rights.md, and the values in docs/limits.md. With --check, only compares them."""

import sys
from pathlib import Path

from dev.harness.paths import ROOT
from dev.harness.protocol import PUBLIC_PACKAGE, list_methods
from dev.scripts.conditions_page import render_conditions
from dev.scripts.limit_pages import render_internal_limits, render_limits
from dev.scripts.references import render_references
from quiesce.errors import ErrorKind, ExitCode, NotApplied
from quiesce.reasons import list_error_kinds
from quiesce.v1.access_pb2 import RIGHT_CONNECT, RIGHT_PUBLIC, RIGHT_WRITE, Right, Role
from quiesce_core.server.access import ROLE_RIGHTS, format_right, get_required_right

DOCS = ROOT / "docs"

ERRORS_PAGE = """\
<!-- Written by `make generate` from client/quiesce/errors/ and client/quiesce/reasons/. Change it there. -->
# Errors

All errors that Quiesce reports, by name. The `quiesce` command prints `quiesce: NAME: MESSAGE`. With `--output json` it
prints reason, message, fields and exit code.

* [Exit codes](#exit-codes): what a script can do next
* [All errors by name](#errors-by-name)

## Exit codes

Use the exit code to decide what to do next, and the reason to recognise one error.

| exit code | meaning |
|---|---|
{codes}
| 130 | Ctrl-C was pressed, or the answer to a question was not yes. |
| 141 | The program that read the output has ended. |

## Errors by name

* **Not applied**: certainly nothing of the request was applied, and nothing will be applied later. In Python, these
  errors are instances of `NotApplied`. Other errors do not promise this.
* **Retried**: the request changed nothing, and it may succeed on another node or later. The client library repeats such
  a request until the deadline. Your own client may do the same.

Over gRPC an error arrives with the status below and a `google.rpc.ErrorInfo`. Its `domain` is `quiesce`, its `reason`
is in the table, and its `metadata` has the fields that the message shows in braces. `metadata` also has `retryable`,
`true` or `false`, for clients that do not know the `reason`. The Python client raises the class in the table, from
`quiesce.errors`. Many errors share a class, and the attribute `reason` tells them apart.

| name | reason | Python class | exit code | gRPC status | not applied | retried | message |
|---|---|---|---|---|---|---|---|
{errors}
"""

RIGHTS_PAGE = """\
<!-- Written by `make generate` from proto/ and core/quiesce_core/server/access.py. Change it there. -->
# Roles and rights

What each role may do, and the right that each method needs. `access.proto` describes the rights. To create users, see
[Security](guide/security.md).

Daemons present their certificates, and have all rights. Every user has the right `connect`. Methods with
the right `public` need no token. The methods of the package `quiesce.internal.v1` are not listed here: they all
need the right `coordinate`, which no role has.

## Rights of the roles

| role | {rights} |
|---|{lines}
{roles}

## Rights for the methods

| method | right | roles |
|---|---|---|
{methods}

Some requests need a further right:

| request | right |
|---|---|
| a recovery from a file | write |
| a recovery with a condition; a policy or a restore drill with assertions | read |
| a backup that creates its repository again | protection |
| reading a snapshot of another cluster | restore |

The rights `backup`, `retention`, `members`, `purge`, `protection` and `audit` affect the whole cluster. A user who is
limited to databases cannot use them.
"""

# The handlers of these methods check a second right in every call.
FURTHER_RIGHTS = {"/quiesce.v1.Recoveries/Upload": [RIGHT_WRITE]}


def format_error_row(error: ErrorKind) -> str:
    message = error.template.replace(":duration}", "}").replace(":shell}", "}").replace("|", "\\|")
    flags = ("yes" if flag else "" for flag in (isinstance(error(), NotApplied), error.retryable))
    names = (f"`{name}`" for name in (error.name, error.reason, type(error()).__name__))
    cells = (*names, error.exit_code, error.status.name, *flags, message)
    return "| " + " | ".join(map(str, cells)) + " |"


def render_errors() -> str:
    codes = "\n".join(f"| {code} | {code.meaning} |" for code in ExitCode)
    return ERRORS_PAGE.format(codes=codes, errors="\n".join(map(format_error_row, list_error_kinds())))


def render_rights() -> str:
    names = {role: Role.Name(role).removeprefix("ROLE_").lower() for role in ROLE_RIGHTS}
    rights = [right for right in Right.values() if right > RIGHT_CONNECT]
    role_rows = [
        f"| {names[role]} | " + " | ".join("yes" if right in role_rights else "" for right in rights) + " |"
        for role, role_rights in ROLE_RIGHTS.items()
    ]
    method_rows = []
    for method in list_methods(PUBLIC_PACKAGE):
        required_right = get_required_right(method)
        needed = [required_right, *FURTHER_RIGHTS.get(method, ())]
        roles = ", ".join(names[role] for role, role_rights in ROLE_RIGHTS.items() if role_rights.issuperset(needed))
        right_names = " and ".join(map(format_right, needed))
        callers = {RIGHT_PUBLIC: "everybody", RIGHT_CONNECT: "all"}.get(required_right, roles)
        method_rows.append(f"| `{method.removeprefix('/quiesce.v1.')}` | {right_names} | {callers} |")
    return RIGHTS_PAGE.format(
        rights=" | ".join(map(format_right, rights)),
        lines="---|" * len(rights),
        roles="\n".join(role_rows),
        methods="\n".join(method_rows),
    )


def render_stale_pages() -> dict[Path, str]:
    """Return the new text of each page that is not up to date."""
    pages = {
        **render_references(DOCS / "reference"),
        DOCS / "reference" / "conditions.md": render_conditions(),
        DOCS / "errors.md": render_errors(),
        DOCS / "rights.md": render_rights(),
        DOCS / "limits.md": render_limits((DOCS / "limits.md").read_text()),
        DOCS / "reference" / "internal-limits.md": render_internal_limits(),
    }
    return {path: text for path, text in pages.items() if not path.exists() or path.read_text() != text}


def main() -> None:
    for path, text in render_stale_pages().items():
        if sys.argv[1:] == ["--check"]:
            sys.exit(f"{path.relative_to(ROOT)} is stale; run `make generate`")
        path.write_text(text)


if __name__ == "__main__":
    main()
