"""Writes docs/errors.md from quiesce/errors.py. With --check, only checks whether the file is up to date."""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from quiesce.errors import ExitCode, NotApplied, QuiesceError, list_error_classes  # noqa: E402

TARGET = ROOT / "docs" / "errors.md"

HEAD = """\
<!-- Written by `make proto` from quiesce/errors.py. Change it there. -->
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
  errors are subclasses of `NotApplied`. Other errors do not promise this.
* **Retried**: the request changed nothing, and it may succeed on another node or later. The client library repeats such
  a request until the deadline. Your own client may do the same.

Over gRPC an error arrives with the status below and a `google.rpc.ErrorInfo`. Its `domain` is `quiesce`, its `reason`
is in the table, and its `metadata` has the fields that the message shows in braces. `metadata` also has `retryable`,
`true` or `false`, for clients that do not know the `reason`. The Python client raises the class of that name from
`quiesce.errors`.

| name | reason | exit code | gRPC status | not applied | retried | message |
|---|---|---|---|---|---|---|
{errors}
"""


def row(error: type[QuiesceError]) -> str:
    message = error.template().replace(":duration}", "}").replace("|", "\\|")
    facts = ("yes" if fact else "" for fact in (issubclass(error, NotApplied), error.retryable))
    cells = (f"`{error.__name__}`", f"`{error.reason()}`", error.exit_code, error.status.name, *facts, message)
    return "| " + " | ".join(map(str, cells)) + " |"


def render() -> str:
    codes = "\n".join(f"| {code} | {code.meaning} |" for code in ExitCode)
    return HEAD.format(codes=codes, errors="\n".join(map(row, list_error_classes())))


def main() -> int:
    fresh = render()
    if sys.argv[1:] != ["--check"]:
        TARGET.write_text(fresh)
        return 0
    if not TARGET.exists() or TARGET.read_text() != fresh:
        print("docs/errors.md is stale; run `make proto`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
