"""quiesce completion: prints the script with which a shell completes commands, names and ids.

The functions that find names and ids are in `quiesce_cli.terminal.completion`. They need the client, which is slow to
import. This module must be quick, because shells run the command at each start.
"""

from __future__ import annotations

import click
from click.shell_completion import BashComplete, FishComplete, get_completion_class

from quiesce_cli.terminal.output import Output, pass_output


@click.command(name="completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@pass_output
def print_completion_script(output: Output, shell: str) -> None:
    """Print the script with which a shell completes commands, names and ids.

    $ quiesce completion bash

    Add `source <(quiesce completion bash)` to ~/.bashrc. For fish, the line is `quiesce completion fish | source`.
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None  # noqa: S101 - click knows these shells
    # When a user presses Tab, the script runs `quiesce` with this variable, and click answers instead of the command.
    script = completion_class(
        click.get_current_context().find_root().command, {}, "quiesce", "_QUIESCE_COMPLETE"
    ).source()
    output.print_result({"shell": shell, "script": script}, script)


class WordJoiningBashComplete(BashComplete):
    """Joins the words that Bash passes for completion: it splits them at `:` and `=` too."""

    def get_completion_args(self) -> tuple[list[str], str]:
        """Return the complete words, and the incomplete one. `--cluster=127.0.0.1:7101` is one word."""
        words, incomplete = super().get_completion_args()
        joined: list[str] = []
        after_separator = False
        for word in [*words, incomplete]:
            is_separator = word in (":", "=")
            if joined and (is_separator or after_separator):
                joined[-1] += word
            else:
                joined.append(word)
            after_separator = is_separator
        return joined[:-1], joined[-1]


class FullDescriptionFishComplete(FishComplete):
    """Shows whole descriptions. Click's script cuts them at the first comma."""

    source_template = FishComplete.source_template.replace('string split ","', 'string split --max 1 ","')


# They replace click's classes for these shells.
COMPLETION_CLASSES = (WordJoiningBashComplete, FullDescriptionFishComplete)
