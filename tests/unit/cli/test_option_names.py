"""Errors name arguments as Python does, and commands show them as options."""

import io
import re
from collections.abc import Iterator

import click
import pytest

from quiesce.errors import InvalidRequest, RecordsConflict
from quiesce.errors.base import ERROR_CLASSES
from quiesce_cli.option_names import OPTIONS_BY_ARGUMENT, translate_arguments
from quiesce_cli.terminal.main import cli
from quiesce_cli.terminal.output import Output

# These errors are about settings that only a Python program has.
PYTHON_ARGUMENTS = {"ca", "insecure", "stale", "unsafe"}


def list_options(command: click.Command) -> Iterator[str]:
    yield from (option for parameter in command.params for option in parameter.opts)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if subcommand := command.get_command(context, name):
                yield from list_options(subcommand)


def test_each_argument_has_an_option() -> None:
    assert set(OPTIONS_BY_ARGUMENT.values()) <= set(list_options(cli))


def test_commands_show_no_argument_of_an_error_untranslated() -> None:
    for error_class in ERROR_CLASSES.values():
        untranslated = set(re.findall(r"`([a-z_]+)=", translate_arguments(error_class.template)))
        assert untranslated <= PYTHON_ARGUMENTS, error_class


@pytest.mark.parametrize("output_format", ["text", "json"])
def test_python_sees_arguments_and_the_command_line_sees_options(output_format: str) -> None:
    error = RecordsConflict(records="2 records", rid="#9:0", detail="it was changed")
    assert '`on_conflict="skip"`' in str(error)
    assert "--" not in str(error)
    stream = io.StringIO()
    Output(output_format=output_format, err=stream).print_error(error)
    assert "Use `--dry-run` to list the conflicts, `--on-conflict skip` to recover" in stream.getvalue()


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("`since=` requires `user=`", "`--since` requires `--user`"),
        ("`force=True, allow_obsolete=True`", "`--force --allow-obsolete`"),
        ('`target_database="NAME"`', "`--as NAME`"),
        ('`source_cluster="id:ab-1"` (`at="12.5"`)', "`--source-cluster id:ab-1` (`--at 12.5`)"),
        ("`class_name=` or `classes=`", "`--class` or `--class`"),
    ],
)
def test_arguments_become_options(text: str, shown: str) -> None:
    assert shown in translate_arguments(str(InvalidRequest(detail=text)))


@pytest.mark.parametrize("text", ["`user`", "`user=5`", '`name="Ada"`', '`user="Ada" AND age=3`', "since="])
def test_quoted_text_of_the_user_is_unchanged(text: str) -> None:
    assert translate_arguments(text) == text
