"""Asks the user before a change that weakens the protection of backups."""

from collections.abc import Callable

from quiesce.errors import FailedAfterChange, RetentionNotConfirmed
from quiesce_cli.terminal.output import Output


def call_with_confirmation[Result](
    output: Output, change: Callable[..., Result], print_preview: Callable[[], None] | None = None
) -> Result:
    """Call `change(confirm=False)`. If it is refused because it weakens protection, ask the user and repeat it."""
    try:
        return change(confirm=False)
    except (RetentionNotConfirmed, FailedAfterChange) as error:
        # If the first response was lost, the client wraps the refusal of its retry. The question is the same.
        refusal = error.__cause__ if isinstance(error, FailedAfterChange) else error
        if not isinstance(refusal, RetentionNotConfirmed):
            raise
        loss = refusal.fields["loss"]
    if output.confirmed:
        output.print_message(f"Warning: {loss}")
    elif print_preview is not None:
        print_preview()
    output.confirm_change(lambda: loss)
    return change(confirm=True)
