"""quiesce completion: prints the shell completion script.

Shells run this command on every start, so this module must import quickly. The functions that look up names and ids
are in `quiesce_cli.terminal.completion`, because they need the client, which is slow to import.
"""

import click
from click.shell_completion import BashComplete, FishComplete, add_completion_class, get_completion_class

from quiesce_cli.terminal.output import Output, pass_output


@click.command(name="completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@pass_output
def print_completion_script(output: Output, shell: str) -> None:
    """Print the shell completion script for bash, zsh or fish.

    $ quiesce completion bash

    To enable completion of commands, names and ids in bash, add `source <(quiesce completion bash)` to ~/.bashrc. For
    fish, use `quiesce completion fish | source`.
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None  # noqa: S101 - click knows these shells
    root_command = click.get_current_context().find_root().command
    # On Tab, the script runs `quiesce` with this variable set, and click prints completions instead of running it.
    script = completion_class(root_command, ctx_args={}, prog_name="quiesce", complete_var="_QUIESCE_COMPLETE").source()
    output.print_result({"shell": shell, "script": script}, script)


@add_completion_class
class WordJoiningBashComplete(BashComplete):
    """Rejoins the arguments that Bash splits at `:` and `=` before it requests completions."""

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


@add_completion_class
class FullDescriptionFishComplete(FishComplete):
    """Shows full descriptions, which click's own script truncates at the first comma."""

    source_template = FishComplete.source_template.replace('string split ","', 'string split --max 1 ","')
