"""Hints for commands and options that operators know from restic, kubectl and etcdctl.

A "habit" is another tool's spelling of a command or option. It produces a usage error with a hint, and is never run
as an alias, because the same word can have a different effect: restic's `forget` takes ids, whereas ours applies a
policy. This also keeps a single spelling for each command in scripts and in the documentation.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import cast

import click

# Maps each of our commands to the commands that users may type instead.
COMMAND_HABITS = {
    "--version": ("version",),
    "backup --policy NAME": ("policies run",),
    "console": ("sql", "query", "shell", "exec", "put", "del", "txn"),
    "console --snapshot latest": ("mount", "find", "cat"),
    "context list": ("config",),
    "context use NAME": ("config use-context",),
    "databases watch --database NAME": ("watch",),
    "drill": ("drills",),
    "export DATABASE FILE --snapshot latest": ("dump",),
    "health HOST:PORT": ("endpoint health",),
    "jobs list --kind drill": ("drills list", "get drills"),
    "jobs show latest": ("logs",),
    "nodes drain ID": ("drain", "cordon"),
    "nodes list": ("endpoint", "top"),
    "nodes transfer-leader": ("move-leader",),
    "nodes undrain ID": ("uncordon",),
    "policies apply --file FILE": ("apply",),
    "policies create NAME --cron EXPRESSION": ("schedule", "schedules", "cron"),
    "policies update NAME --pause": ("policies pause",),
    "repository check ADDRESS": ("check", "stats"),
    "repository check --snapshot latest": ("verify", "snapshots verify", "snapshots check"),
    "repository copy ADDRESS TARGET": ("copy",),
    "repository init ADDRESS": ("init -r", "init --repo"),
    "repository keys list ADDRESS": ("key", "keys"),
    "repository repair ADDRESS": ("repair",),
    "restore SNAPSHOT": ("snapshot restore", "snapshots restore"),
    "restore SNAPSHOT --repository ADDRESS --data DIRECTORY": ("restore --target", "restore --data-dir"),
    "snapshots diff SNAPSHOT": ("diff",),
    "snapshots forget --policy NAME --dry-run": ("forget",),
    "snapshots list": ("ls", "list"),
    "snapshots prune": ("prune", "snapshots forget --prune"),
    "snapshots show latest": ("snapshot status",),
    "status": ("alarm", "cluster-info"),
    "status --repository ADDRESS": ("repository window",),
    "users login USER": ("login", "auth"),
}
# Maps each of our command groups to the names that users may type instead.
GROUP_HABITS = {
    "context": ("contexts",),
    "databases": ("database", "db"),
    "jobs": ("job",),
    "nodes": ("node", "member", "members"),
    "policies": ("policy",),
    "repository": ("repo", "repositories"),
    "snapshots": ("snapshot", "backups"),
    "users": ("user", "role"),
}
# Maps a verb to the subcommands that it can mean. The hint suggests the first one that exists in the group.
VERB_HABITS = {
    **dict.fromkeys(("get", "ls", "list"), ("list",)),
    **dict.fromkeys(("describe", "inspect", "show"), ("show", "list")),
    **dict.fromkeys(("create", "add"), ("create", "add", "init")),
    **dict.fromkeys(("edit", "patch", "set"), ("update",)),
    **dict.fromkeys(("delete", "remove", "rm"), ("delete", "remove", "drop", "revoke")),
}
# Maps an option to its possible equivalents. The hint suggests the first one that the command accepts.
OPTION_HABITS = {
    **dict.fromkeys(("-r", "--repo", "--repository"), ("--repository",)),
    **dict.fromkeys(("-p", "--password-file", "--key-file"), ("--key-file", "--password-file")),
    **dict.fromkeys(("--endpoints", "--server", "-s"), ("--cluster", "--coordinator")),
    **dict.fromkeys(("--limit-upload", "--limit-download"), ("--rate-limit",)),
    **dict.fromkeys(("-d", "--db", "--dbname"), ("--database",)),
    "--cacert": ("--ca",),
    "--data-dir": ("--data",),
    "--follow": ("--watch",),
    "--initial-cluster": ("--members",),
    "--read-data-subset": ("--read-data",),
    "--tag": ("--label",),
    "--write-out": ("--output",),
    "-w": ("--watch", "--output"),
}
# The hints for options that have no equivalent in the command.
OPTION_ADVICE = {
    **dict.fromkeys(
        ("-p", "--password-file", "--key-file"),
        "If the command opens a repository, put --key-file after the command name. Daemons also read QUIESCE_KEY_FILE.",
    ),
    **dict.fromkeys(
        ("--cacert", "--kubeconfig", "--namespace"),
        "Store the cluster's addresses and CA certificate in a context: see `quiesce context add --help`.",
    ),
    **dict.fromkeys(("--password", "--token"), "Set QUIESCE_TOKEN, or log in: see `quiesce users login --help`."),
    **dict.fromkeys(
        ("--keep-last", "--keep-hourly", "--keep-daily", "--keep-weekly", "--keep-monthly", "--keep-yearly"),
        "Retention rules are set per backup policy: see `quiesce policies update --help`.",
    ),
    "--json": "Use --output json.",
}
_CRON_OPTIONS = ("--cron", "--drill-cron")


def add_habit_hint(error: click.ClickException, arguments: Sequence[str]) -> click.ClickException:
    """Add a hint to a usage error that matches a habit, or lacks quotes. `arguments` is the full command line."""
    if isinstance(error, click.NoSuchCommand) and error.ctx:
        hint = _find_command_hint(error.ctx, error.command_name, arguments)
    elif isinstance(error, click.NoSuchOption) and error.ctx:
        hint = _find_phrase_hint(error.ctx, error.option_name) or _find_option_hint(error.ctx, error.option_name)
    elif isinstance(error, click.UsageError):
        hint = _find_quoting_hint(arguments)
        return click.UsageError(f"{error.format_message().rstrip('.')}. {hint}", error.ctx) if hint else error
    else:
        return error
    return click.UsageError(f"{error.message} {hint}", error.ctx) if hint else error


def _find_quoting_hint(arguments: Sequence[str]) -> str:
    """Return a hint if the shell has split a cron expression or a relative time into several arguments."""
    words = [word for argument in arguments for word in argument.split("=", 1)]
    for option, value, next_word in zip(words, words[1:], words[2:], strict=False):
        is_single_field = " " not in value and not value.startswith("@")
        if option in _CRON_OPTIONS and is_single_field and not next_word.startswith("-"):
            return f'Put the cron expression in quotes, as in {option} "30 2 * * *".'
    return 'Put the time in quotes, as in "10 minutes ago".' if "ago" in arguments else ""


def _suggest(*words: str) -> str:
    return f"Use `{' '.join(words)}`."


def _find_phrase_hint(ctx: click.Context, *words: str) -> str:
    program, *path = ctx.command_path.split()
    phrase = " ".join([*path, *words])
    return next((_suggest(program, command) for command, habits in COMMAND_HABITS.items() if phrase in habits), "")


def _find_command_hint(ctx: click.Context, word: str, arguments: Sequence[str]) -> str:
    """Return a hint for the unknown command `word`, or an empty string if there is none."""
    next_word = dict(pairwise(arguments)).get(word, "")
    if hint := _find_phrase_hint(ctx, word, next_word):
        return hint
    if ctx.parent is not None:
        subcommand = _find_subcommand(ctx.command, word)
        return _suggest(ctx.command_path, subcommand) if subcommand else _find_phrase_hint(ctx, word)
    # etcdctl puts the noun first, and kubectl the verb.
    hint = _find_group_hint(ctx, noun=word, verb=next_word) or _find_group_hint(ctx, noun=next_word, verb=word)
    hint = hint or _find_phrase_hint(ctx, word)
    if not hint and word in VERB_HABITS:
        return "Put the noun before the verb, as in `quiesce snapshots list`. For records, use `quiesce console`."
    return hint


def _find_group_hint(ctx: click.Context, *, noun: str, verb: str) -> str:
    root = cast("click.Group", ctx.command)
    for name, habits in GROUP_HABITS.items():
        if noun in (name, *habits):
            subcommand = _find_subcommand(root.get_command(ctx, name), verb)
            return _suggest(ctx.command_path, name, subcommand or "--help")
    return ""


def _find_subcommand(group: click.Command | None, verb: str) -> str:
    subcommands = group.commands if isinstance(group, click.Group) else {}
    return next((name for name in (verb, *VERB_HABITS.get(verb, ())) if name in subcommands), "")


def _find_option_hint(ctx: click.Context, option: str) -> str:
    """Return a hint for an unknown option, or an empty string if there is none."""
    equivalents = OPTION_HABITS.get(option, ())
    for equivalent in equivalents:
        if any(equivalent in parameter.opts for parameter in ctx.command.params):
            return f"Use {equivalent}."
        for parameter in ctx.command.params:
            if isinstance(parameter, click.Argument) and equivalent == f"--{parameter.name.replace('_', '-')}":
                return f"Pass the value as the argument {parameter.human_readable_name.strip('[]')} instead."
    if option in OPTION_ADVICE:
        return OPTION_ADVICE[option]
    if equivalents and isinstance(ctx.command, click.Group):
        return f"Put {' or '.join(equivalents)} after the command name."
    return ""
