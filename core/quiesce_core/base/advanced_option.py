"""A click option class used by both the CLI commands and the daemon configuration.

It lives in its own module because `quiesce --help` must not import any daemon code.
"""

import click

# The key in click's `meta` that `--help-all` sets.
HELP_ALL_KEY = "quiesce.help_all"


class AdvancedOption(click.Option):
    """An option that is listed only by `--help-all`, so that the regular help fits on one screen."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        """Return the option's names and help text, or None to hide it."""
        return super().get_help_record(ctx) if HELP_ALL_KEY in ctx.meta else None
