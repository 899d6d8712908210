"""Every command's --help fits 80 columns and begins with an example that works."""

import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from quiesce_cli.terminal.main import cli, run


def iter_command_contexts(command: click.Command, ctx: click.Context) -> Iterator[click.Context]:
    """Return the context of a command, and those of all its subcommands."""
    yield ctx
    if isinstance(command, click.Group):
        for name in command.list_commands(ctx):
            found = command.get_command(ctx, name)
            assert found is not None
            yield from iter_command_contexts(found, click.Context(found, info_name=name, parent=ctx, terminal_width=78))


def test_help_fits_80_columns_and_begins_with_an_example_that_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The files that examples name.
    monkeypatch.chdir(tmp_path)
    (tmp_path / "node-1").mkdir()
    (tmp_path / "node.toml").touch()
    # The examples are parsed, but no command runs.
    invoked: list[click.Command] = []
    monkeypatch.setattr(click.Command, "invoke", lambda command, _: invoked.append(command))
    for ctx in iter_command_contexts(cli, click.Context(cli, info_name="quiesce", terminal_width=78)):
        text = ctx.get_help()
        lines = text.splitlines()
        example = text.split("\n\n")[2].strip()
        assert max(map(len, lines)) <= 80, text
        assert not [line for line in lines[1:] if line.endswith("...")], "the first sentence of a command is too long"
        assert example.startswith(f"$ {ctx.command_path}")
        assert "\n" not in example
        invoked.clear()
        assert run(shlex.split(example)[2:]) == 0, example
        assert ctx.command in invoked, example


def test_help_all_is_accepted_everywhere_and_lists_every_subcommand(capsys: pytest.CaptureFixture[str]) -> None:
    for ctx in iter_command_contexts(cli, click.Context(cli, info_name="quiesce")):
        assert run([*ctx.command_path.split()[1:], "--help-all"]) == 0, ctx.command_path
        text = capsys.readouterr().out
        if isinstance(ctx.command, click.Group):
            assert all(f"\n  {name}  " in text for name in ctx.command.list_commands(ctx)), text


@pytest.mark.parametrize(
    ("group", "subcommand"), [("nodes", "salvage"), ("snapshots", "hand-over"), ("repository", "accept")]
)
def test_only_help_all_lists_a_runbook_command(group: str, subcommand: str, capsys: pytest.CaptureFixture[str]) -> None:
    for path in ([], [group]):
        for option in ("--help", "--help-all"):
            run([*path, option])
            assert (f"\n  {subcommand}  " in capsys.readouterr().out) is (option == "--help-all")
