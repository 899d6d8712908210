"""Checks the commands and variables in the files of deploy/."""

from typing import Any

import click
import pytest


def parse_arguments(command: click.Command, arguments: list[str], variables: dict[str, str]) -> dict[str, Any]:
    """Have a command's own parser read its arguments and the environment, and return the values."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        return dict(command.make_context(command.name, list(arguments)).params)


def list_known_variables(command: click.Command) -> set[str]:
    prefix = command.context_settings["auto_envvar_prefix"]
    return {f"{prefix}_{parameter.name}".upper() for parameter in command.params}
