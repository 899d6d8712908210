"""Translates the arguments that an error mentions into the options of the command line.

Errors reach Python and gRPC callers too, so they name an argument as Python does, in backticks: `since=`,
`dry_run=True` or `on_conflict="skip"`. A command shows these as `--since`, `--dry-run` and `--on-conflict skip`.
"""

import re
from collections.abc import Sequence

from quiesce.text import join_shell_words

# Other names are left alone, because an error may also quote the user's own text, such as an SQL condition.
OPTIONS_BY_ARGUMENT = {
    "allow_obsolete": "--allow-obsolete",
    "allow_restricted": "--allow-restricted",
    "allow_steps": "--allow-steps",
    "allow_undeclared": "--allow-undeclared",
    "allow_unknown_version": "--allow-unknown-version",
    "at": "--at",
    "class_name": "--class",
    "classes": "--class",
    "continuous": "--continuous",
    "copy_to": "--copy-to",
    "database": "--database",
    "discard_unfinished": "--discard-unfinished",
    "drill_every": "--drill-every",
    "dry_run": "--dry-run",
    "exclude_revocations": "--without-revocations",
    "exclude_users": "--without-users",
    "fail_if_busy": "--fail-if-busy",
    "finish": "--finish",
    "force": "--force",
    "keep_last": "--keep-last",
    "merge": "--merge",
    "min_records": "--min-records",
    "on_conflict": "--on-conflict",
    "on_error": "--on-error",
    "record": "--record",
    "records": "--record",
    "replace": "--replace",
    "repository": "--repository",
    "request_id": "--request-id",
    "since": "--since",
    "source_cluster": "--source-cluster",
    "target_database": "--as",
    "time_zone": "--time-zone",
    "until": "--until",
    "user": "--user",
    "wait": "--wait",
    "where": "--where",
    "without_catch_up": "--without-catch-up",
}
_ARGUMENT = re.compile(rf'({"|".join(OPTIONS_BY_ARGUMENT)})=(?:True|"([^"`\s]+)")?')
_ARGUMENT_LIST = re.compile(rf"`{_ARGUMENT.pattern}(?:, {_ARGUMENT.pattern})*`")


def translate_arguments(message: str) -> str:
    """Return an error message in which each argument is replaced with its option."""
    return _ARGUMENT_LIST.sub(lambda match: _ARGUMENT.sub(_format_option, match[0].replace(", ", " ")), message)


def format_choices(choices: str, argument: str, words: Sequence[str]) -> str:
    """Replace each choice that consists of a value for `argument` with the user's command line, using that value."""
    option = OPTIONS_BY_ARGUMENT[argument]
    choice = re.compile(rf'(^|, or )`{argument}="([^"`]+)"`')
    other_words = [
        word
        for previous, word in zip(["", *words], words, strict=False)
        if option not in (previous, word.partition("=")[0])
    ]
    return choice.sub(
        lambda match: f"{match[1]}`{join_shell_words(['quiesce', *other_words, option, match[2]])}`", choices
    )


def _format_option(match: re.Match[str]) -> str:
    name, value = match.groups()
    option = OPTIONS_BY_ARGUMENT[name]
    return f"{option} {value}" if value else option
