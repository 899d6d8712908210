"""Records the settings, error reasons and exit codes that users rely on, and that `buf breaking` cannot see.

interface.txt is the baseline: a test fails if one of its lines is no longer true. After an intended break,
`make record-baseline` runs this module to record it again.
"""

from collections.abc import Iterator
from pathlib import Path

import click

from quiesce.errors import ExitCode, list_error_classes
from quiesce_cli.terminal.main import cli

RECORDED_INTERFACE = Path(__file__).with_suffix(".txt")


def describe_interface() -> Iterator[str]:
    """Yield one line for each fact that must stay true."""
    for code in ExitCode:
        yield f"exit code {code.value}: {code.name}"
    for error in list_error_classes():
        yield f"error {error.reason}: exit code {error.exit_code}, status {error.status.name}"
    for daemon in ("node", "coordinator"):
        command = cli.get_command(click.Context(cli), daemon)
        assert command
        yield f"{daemon} variables: {command.context_settings['auto_envvar_prefix']}_*"
        for option in command.params:
            yield from (f"{daemon} setting {option.name}: {flag}" for flag in option.opts + option.secondary_opts)


if __name__ == "__main__":
    RECORDED_INTERFACE.write_text("".join(f"{line}\n" for line in sorted(describe_interface())))
