"""No option accepts a rate without a unit, or a period of retention in which `m` could mean months."""

import re
from collections.abc import Iterator

import click
import pytest

from quiesce.errors import InvalidConfiguration
from quiesce_cli.terminal.main import cli
from quiesce_coordinator import config as coordinator_config
from quiesce_node import config as node_config

_RATE = re.compile(r"(^|_)rate")
_RETENTION_PERIOD = re.compile(r"keep_within|continuous|garbage.grace|^grace")
_KEYS = [*coordinator_config.KEYS, *node_config.KEYS]


def iter_options(command: click.Command) -> Iterator[click.Option]:
    yield from (option for option in command.params if isinstance(option, click.Option))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            # The options of the daemons are strings, which their configuration keys parse.
            if subcommand is not None and name not in ("node", "coordinator"):
                yield from iter_options(subcommand)


@pytest.mark.parametrize(
    ("pattern", "slip", "correct"), [(_RATE, "500000", "500k"), (_RETENTION_PERIOD, "90m", "90min")]
)
def test_slip_is_refused_wherever_it_can_be_made(pattern: re.Pattern[str], slip: str, correct: str) -> None:
    options = [option for option in iter_options(cli) if pattern.search(str(option.name)) and not option.is_flag]
    keys = [key for key in _KEYS if pattern.search(key.name)]
    assert len(options) >= 4
    assert keys
    for option in options:
        assert option.type.convert(correct, option, None)
        with pytest.raises(click.BadParameter):
            option.type.convert(slip, option, None)
    for key in keys:
        assert key.parse(key.name, correct)
        with pytest.raises(InvalidConfiguration):
            key.parse(key.name, slip)
