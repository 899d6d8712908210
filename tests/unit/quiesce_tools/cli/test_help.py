"""Every command's --help fits a screen and begins with an example that works."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from quiesce_tools.cli.main import cli


def iter_command_contexts(command: click.Command, ctx: click.Context) -> Iterator[click.Context]:
    """Return the context of a command, and those of all its subcommands."""
    yield ctx
    if isinstance(command, click.Group):
        for name in command.list_commands(ctx):
            found = command.get_command(ctx, name)
            assert found is not None
            yield from iter_command_contexts(found, click.Context(found, info_name=name, parent=ctx, terminal_width=78))


EVERY_COMMAND = pytest.mark.parametrize(
    "ctx",
    list(iter_command_contexts(cli, click.Context(cli, info_name="quiesce", terminal_width=78))),
    ids=lambda ctx: ctx.command_path,
)


@EVERY_COMMAND
def test_help_fits_a_screen(ctx: click.Context) -> None:
    lines = ctx.get_help().splitlines()
    assert len(lines) <= 40
    assert max(map(len, lines)) <= 80
    assert not [line for line in lines[1:] if line.endswith("...")], "the first sentence of a command is too long"


@EVERY_COMMAND
def test_help_begins_with_an_example_that_works(
    ctx: click.Context, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The files that examples name.
    monkeypatch.chdir(tmp_path)
    (tmp_path / "node-1").mkdir()
    (tmp_path / "node.toml").touch()
    _usage, _summary, example, *_ = ctx.get_help().split("\n\n")
    assert example.strip().startswith(f"$ {ctx.command_path}")
    assert "\n" not in example
    _, *words = shlex.split(example.strip().removeprefix("$ "))
    # Parse the words as the command line does, but run nothing.
    command: click.Command | None = cli
    parent = None
    while command is not None:
        parent = command.make_context(command.name, words, parent=parent)
        command = None
        if isinstance(parent.command, click.Group) and (words := [*parent._protected_args, *parent.args]):
            _, command, words = parent.command.resolve_command(parent, words)
