"""Generates the reference pages and the values in docs/limits.md. With --check, fails if any page is out of date."""

import sys
from pathlib import Path

from dev.harness.paths import ROOT
from dev.harness.protocol import PUBLIC_PACKAGE, list_methods
from dev.scripts.conditions_page import render_conditions
from dev.scripts.limit_pages import render_internal_limits, render_limits
from dev.scripts.references import render_references
from quiesce.errors import ExitCode, NotApplied, QuiesceError, list_error_classes
from quiesce.v1.access_pb2 import RIGHT_CONNECT, RIGHT_PUBLIC, RIGHT_WRITE, Right, Role
from quiesce_core.schema.accounts import ROLE_RIGHTS
from quiesce_core.server.access import format_right, get_required_right

DOCS = ROOT / "docs"

ERRORS_PAGE = """\
<!-- Written by `make generate` from client/quiesce/errors/. Change it there. -->
# Errors

This page lists every error that Quiesce reports. The `quiesce` command prints errors as `quiesce: NAME: MESSAGE`. With
`--output json`, it prints the error's reason, message, fields and exit code instead.

* [Exit codes](#exit-codes): what a script can do next
* [All errors by name](#errors-by-name)

## Exit codes

In a script, use the exit code to decide what to do next. To detect one specific error, check its reason.

| exit code | meaning |
|---|---|
{codes}
| 130 | The command was interrupted with Ctrl-C, or a confirmation prompt was declined. |
| 141 | Broken pipe: the program that was reading the output exited. |

## Errors by name

Two columns of the table show whether it is safe to repeat a failed request:

* **Not applied**: the request had no effect, and is guaranteed not to take effect later. In Python, these errors are
  instances of `NotApplied`. Other errors give no such guarantee.
* **Retried**: the request had no effect, and may succeed later or on another node. The client library retries it until
  the deadline, and your own client can safely do so too.

Over gRPC, each error has the status code shown below, and carries a `google.rpc.ErrorInfo` with the `domain` `quiesce`
and the listed `reason`. Its `metadata` contains the fields that appear in braces in the message. It also contains
`retryable` (`true` or `false`), so that a client can handle a `reason` that it does not recognise.

The Python client raises the listed class, which you can import from `quiesce.errors`. Many errors share a class, so
use the `reason` attribute to tell them apart.

| name | reason | Python class | exit code | gRPC status | not applied | retried | message |
|---|---|---|---|---|---|---|---|
{errors}
"""

RIGHTS_PAGE = """\
<!-- Written by `make generate` from proto/ and core/quiesce_core/server/access.py. Change it there. -->
# Roles and rights

This page lists the rights that each role grants, and the right that each gRPC method requires. The rights themselves
are described in `access.proto`. To create users, see [Security](guide/security.md).

Every user has the `connect` right, and `public` methods can be called without a token. Daemons authenticate with their
certificates, which grant all rights. Methods in the `quiesce.internal.v1` package are not listed, because they all
require the `coordinate` right, which only daemons have.

## Rights of the roles

| role | {rights} |
|---|{lines}
{roles}

## Rights for the methods

| method | right | roles |
|---|---|---|
{methods}

Some requests require an additional right:

| request | right |
|---|---|
| a recovery from a file | write |
| a recovery with a condition; a policy or a restore drill with assertions | read |
| a backup that recreates its repository | protection |
| restoring a cluster, or reading a snapshot of another cluster | restore, in all databases |

The `backup`, `retention`, `members`, `purge`, `protection` and `audit` rights affect the whole cluster, so they are not
available to users who are restricted to specific databases.
"""

# The handlers of these methods check a second right in every call.
FURTHER_RIGHTS = {"/quiesce.v1.Recoveries/Upload": [RIGHT_WRITE]}


def format_error_row(error: type[QuiesceError]) -> str:
    message = error.template.replace(":duration}", "}").replace(":shell}", "}").replace("|", "\\|")
    flags = ("yes" if flag else "" for flag in (isinstance(error(), NotApplied), error.retryable))
    names = (f"`{name}`" for name in (error.name, error.reason, type(error()).__name__))
    cells = (*names, error.exit_code, error.status.name, *flags, message)
    return "| " + " | ".join(map(str, cells)) + " |"


def render_errors() -> str:
    codes = "\n".join(f"| {code} | {code.meaning} |" for code in ExitCode)
    return ERRORS_PAGE.format(codes=codes, errors="\n".join(map(format_error_row, list_error_classes())))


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
        callers = {RIGHT_PUBLIC: "no login required", RIGHT_CONNECT: "all"}.get(required_right, roles)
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
