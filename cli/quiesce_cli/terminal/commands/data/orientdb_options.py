"""Generates the flags of `quiesce import` and `quiesce export` from the fields of ImportOptions and ExportOptions."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import click

from quiesce_cli.terminal.options import ParsedValue
from quiesce_core.base.advanced_option import AdvancedOption
from quiesce_core.orientdb.options import OptionSpec, list_declared_options, parse_bool, parse_name_list


def add_option_flags[Decorated: Callable[..., Any]](options_class: type[Any]) -> Callable[[Decorated], Decorated]:
    """Add a flag for each field that declares help text, plus `--options` for options in OrientDB's syntax."""

    def decorate_command(command: Decorated) -> Decorated:
        command = click.option(
            "--options",
            default="",
            cls=AdvancedOption,
            metavar="TEXT",
            help="Options in OrientDB console syntax, such as `-includeRecords=false`.",
        )(command)
        for name, default, option in reversed([*list_declared_options(options_class)]):
            if option.help:
                command = _build_flag(name, default, option)(command)
        return command

    return decorate_command


def _build_flag[Decorated: Callable[..., Any]](
    name: str, default: object, option: OptionSpec
) -> Callable[[Decorated], Decorated]:
    """Return the click option for a field. If the user omits the flag, its value is None or an empty tuple."""
    flag = f"--{option.flag}"
    help_settings: dict[str, Any] = {"cls": AdvancedOption if option.advanced else click.Option, "help": option.help}
    if option.parse is parse_name_list:
        return click.option(flag, name, multiple=True, metavar=option.metavar, **help_settings)
    if option.parse is parse_bool and default is False:
        return click.option(flag, name, is_flag=True, default=None, **help_settings)
    if option.parse is parse_bool and default is None:
        return click.option(f"{flag}/--no-{option.flag}", name, default=None, **help_settings)
    return click.option(
        flag, name, type=ParsedValue(option.metavar, option.parse), metavar=option.metavar, **help_settings
    )


def apply_flags[Options](options: Options, flag_values: Mapping[str, Any]) -> Options:
    """Return a copy of `options`, overridden by the flags that the user specified."""
    changes: dict[str, Any] = {}
    for name, _, _ in list_declared_options(type(options)):
        value = flag_values.get(name)
        if value in (None, ()):
            continue
        changes[name] = frozenset(value) if isinstance(value, tuple) else value
    return replace(options, **changes)  # type: ignore[type-var]
