"""The option class that the commands share with the daemons' configuration.

It has a file of its own, because `quiesce --help` must not import the daemons' code.
"""

import click

# The key in click's `meta` that `--help-all` sets.
HELP_ALL_KEY = "quiesce.help_all"


class AdvancedOption(click.Option):
    """An option that `--help` does not list, so that the help of a command fits a screen. `--help-all` lists it."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        """Return the names and the help text of the option; None if it is not listed."""
        return super().get_help_record(ctx) if HELP_ALL_KEY in ctx.meta else None
