"""Command output as text, JSON lines or YAML.

Results go to standard output, while progress, messages and errors go to standard error. In JSON mode, progress and
messages go to standard output instead. Each JSON line is one object, whose `type` field identifies it as a result
(`print_result`), progress (`show_progress`) or a message (`print_message`).

Every command prints through `Output`. It escapes control characters, because much of the text comes from other users.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from copy import copy
from dataclasses import KW_ONLY, dataclass
from datetime import tzinfo
from operator import attrgetter
from typing import IO, TYPE_CHECKING, Any, Protocol, Self

import click
import msgspec

from quiesce.durations import REPORT_INTERVAL_S
from quiesce.text import (
    clock_ms,
    escape_control_characters,
    escape_to_single_line,
    format_age,
    format_amount,
    format_duration,
    format_progress_details,
    format_time,
)
from quiesce_cli.option_names import translate_arguments
from quiesce_cli.terminal.encodings import accepts_utf8, escape_non_ascii
from quiesce_core.base.rates import RateEstimator

if TYPE_CHECKING:
    from rich.console import Console

    from quiesce.errors import QuiesceError


# By shell convention, 128 plus the number of the signal.
EXIT_INTERRUPTED = 130
FORMATS = ("text", "wide", "json", "yaml")
# The last column of a table is never truncated below this width.
_MIN_CELL_WIDTH = 8
_COLUMN_SEPARATOR = "  "
# Matches a word and its leading spaces. A command in backticks or at the end of a line is treated as a single word,
# because it must stay on one line to be copied and pasted.
_WORD = re.compile(r" *(?:quiesce .*|(?:`[^`]*`|\S)+)")


@dataclass(frozen=True, slots=True)
class Column[Item]:
    """A column of a table, such as `Column("free disk", "disk.free_bytes", format_size, right=True)`."""

    label: str
    # A dotted attribute path, or a function that takes the item. Defaults to the attribute named `label`.
    field: str | Callable[[Item], object] = ""
    # By default, integers are shown with thousands separators, such as 79,505. Pass `str` for ids.
    format: Callable[[Any], object] | None = None
    _: KW_ONLY
    # Aligned to the right.
    right: bool = False
    # Shown only with `--output wide`.
    wide: bool = False
    # For the last column: never truncated to fit the terminal, because the end of its text matters most.
    complete: bool = False

    def format_cell(self, item: Item) -> str:
        """Return the cell text for an item. None and empty strings are shown as `-`."""
        value = self.field(item) if callable(self.field) else attrgetter(self.field or self.label)(item)
        if self.format is not None and value is not None:
            value = self.format(value)
        return f"{value:,}" if isinstance(value, int) else escape_to_single_line(str(value or "-"))


class Output:
    """Prints the output of a command. It is the `obj` of click's context."""

    def __init__(
        self,
        *,
        output_format: str = "text",
        out: IO[str] | None = None,
        err: IO[str] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        # A value of `FORMATS`.
        self.output_format = output_format
        # Set by `--yes`: `confirm_change` does not ask.
        self.confirmed = False
        self._out_override = out
        self._err_override = err
        self._clock = clock
        self._console: Console | None = None
        self._target: dict[str, object] = {}
        self._document_count = 0

    @property
    def json(self) -> bool:
        """Whether all output, including messages and progress, is printed as JSON lines."""
        return self.output_format == "json"

    @property
    def structured(self) -> bool:
        """Whether results are printed in a machine-readable format (JSON or YAML)."""
        return self.output_format in ("json", "yaml")

    @property
    def is_terminal(self) -> bool:
        """Whether results are printed to a terminal, rather than to a file or a pipe."""
        return self._out.isatty()

    @property
    def animated(self) -> bool:
        """Whether progress is shown as a bar or as JSON, rather than as text lines between the messages."""
        return self.json or self._err.isatty()

    def announce_target(self, context: str, addresses: str) -> None:
        """Print which cluster the command will modify. JSON and YAML results include it in the `target` field."""
        self._target = {"target": {"context": context or None, "addresses": addresses}}
        if not self.json:
            first, comma, _ = addresses.partition(",")
            short_addresses = f"{first},…" if comma else first
            self.print_message(f"Cluster: {context} ({short_addresses})" if context else f"Cluster: {short_addresses}")

    def redirect_to_stderr(self) -> Output:
        """Return an output that prints everything to standard error. Standard output is then free for data."""
        redirected = copy(self)
        redirected._out_override = self._err  # noqa: SLF001 - an object of this class
        return redirected

    def print_result(self, result: object, text: str, /, **extra: object) -> None:
        """Print a command's result: `text` in text mode, or `result` plus the `extra` fields as JSON or YAML.

        `result` is a protobuf message, a dataclass or a dict, and these may be nested: see `to_json_form`.
        """
        json_form: dict[str, Any] = {}
        if self.structured:
            json_form = _convert_to_json(result) | extra | self._target
        self.print_item("result", json_form, text)

    def protect_results(self) -> None:
        """Call this before printing a secret. If results are redirected to a file, only its owner can then read it."""
        # The stream may have no descriptor, and the file may belong to another user, or be on FAT.
        with suppress(OSError):
            descriptor = self._out.fileno()
            if stat.S_ISREG(os.fstat(descriptor).st_mode):
                os.fchmod(descriptor, 0o600)

    def print_item(self, kind: str, json_form: Mapping[str, Any], text: str) -> None:
        """Print one item of a multi-part result: `text` in text mode, or else `json_form` with `kind` as its type."""
        if self.structured:
            self.print_document({"type": kind, **json_form})
        else:
            self.print_text(_wrap_for_terminal(text, self._out))

    def print_document(self, json_form: Mapping[str, Any]) -> None:
        """Print a part of a result as a line of JSON, or as a YAML document."""
        if self.json:
            self._write_json_line(self._out, json_form)
            return
        if self._document_count:
            click.echo("---", file=self._out)
        self._document_count += 1
        click.echo(_format_yaml(json_form, is_ascii=not accepts_utf8(self._out)), file=self._out, nl=False)

    def print_text(self, text: str) -> None:
        """Print a part of a result as text."""
        click.echo(escape_control_characters(text), file=self._out)

    def print_rows[Item](
        self, items: Iterable[Item], columns: Sequence[Column[Item]], result: object, /, **extra: object
    ) -> None:
        """Print a table with a row for each item, or `result` with the `extra` fields as JSON or YAML.

        Put the column with the longest values last. On a terminal, that column is truncated to fit the screen, except
        with `--output wide`.
        """
        if self.structured:
            self.print_result(result, "", **extra)
            return

        columns = [column for column in columns if self.output_format == "wide" or not column.wide]
        lines = [[column.label.upper() for column in columns]]
        lines += [[column.format_cell(item) for column in columns] for item in items]
        widths = [max(map(measure_width, cells)) for cells in zip(*lines, strict=True)]

        # A truncated id or name is useless, so only the last column is truncated.
        last_column_width = None
        if self.output_format == "text" and self._out.isatty() and not columns[-1].complete:
            used_width = sum(width + len(_COLUMN_SEPARATOR) for width in widths[:-1])
            last_column_width = max(shutil.get_terminal_size().columns - used_width, _MIN_CELL_WIDTH)

        for *cells, last_cell in lines:
            cells.append(last_cell if last_column_width is None else truncate_cell(last_cell, last_column_width, "…"))
            aligned = (
                pad_cell(cell, width, align_right=column.right)
                for cell, width, column in zip(cells, widths, columns, strict=True)
            )
            click.echo(_COLUMN_SEPARATOR.join(aligned).rstrip(), file=self._out)

    def format_past_time(self, unix_ms: int, zone: tzinfo | None = None) -> str:
        """Format a past time as an age such as `3 h ago`, or as a timestamp with `--output wide`. 0 means `never`."""
        if not unix_ms:
            return "never"
        return format_age(clock_ms() - unix_ms) if self.output_format == "text" else format_time(unix_ms, zone)

    def print_message(self, text: str, **details: object) -> None:
        """Print a message while the command runs."""
        if self.json:
            self._write_json_line(self._out, {"type": "message", "text": text, **details})
        elif self._console is not None:
            # This prints above the progress bar.
            text = _wrap_for_terminal(text, self._err)
            self._console.print(escape_control_characters(text), markup=False, highlight=False, soft_wrap=True)
        else:
            click.echo(escape_control_characters(_wrap_for_terminal(text, self._err)), file=self._err)

    def confirm_change(self, describe_change: Callable[[], str]) -> None:
        """Show what a command will destroy, and ask whether to continue. `--yes` skips the prompt.

        The prompt goes to standard error, even in JSON mode, so that it is not mixed with the result.

        Args:
            describe_change: returns a summary of the loss, such as `This deletes 12 records.`, optionally followed by
                lines with details. An empty string means that nothing will be lost, so the prompt is skipped.

        Raises:
            ConfirmationRequired: there is no terminal for the prompt.
            click.Abort: the user declined.
        """
        if self.confirmed:
            return
        text = describe_change()
        if not text:
            return
        if not (sys.stdin and sys.stdin.isatty() and self._err.isatty()):
            # Imported here, because the error classes import gRPC, and `quiesce --help` must be fast.
            from quiesce.errors import ConfirmationRequired

            raise ConfirmationRequired(loss=text.partition("\n")[0])

        click.echo(escape_control_characters(text), file=self._err)
        try:
            agreed = click.confirm("Continue?", err=True)
        except click.Abort:
            # Ctrl-C leaves the cursor on the prompt line.
            click.echo(file=self._err)
            agreed = False
        if not agreed:
            click.echo("Nothing was changed.", file=self._err)
            raise click.Abort

    @staticmethod
    def prompt_user_name() -> str:
        """Prompt for a user name.

        Raises:
            click.UsageError: there is no terminal for the prompt.
        """
        if not (sys.stdin and sys.stdin.isatty()):
            raise click.UsageError("Cannot prompt for a user name without a terminal. Specify it on the command line.")
        return str(click.prompt("User", err=True))

    @staticmethod
    def prompt_password(question: str, *, confirm: bool = False) -> str:
        """Prompt for a password without echoing it. With `confirm`, ask twice.

        Raises:
            click.UsageError: there is no terminal for the prompt.
        """
        if not can_prompt_password():
            raise click.UsageError("Cannot prompt for a password without a terminal. Use --password-file.")
        return str(click.prompt(question, hide_input=True, confirmation_prompt=confirm, err=True))

    @contextmanager
    def show_progress(self, title: str, *, total: int | None = None, unit: str = "") -> Iterator[ProgressDisplay]:
        """Show the progress of a long operation while the `with` block runs.

        Progress appears as JSON lines in JSON mode, as a bar on a terminal, and as periodic text lines otherwise.

        Args:
            title: the name of the operation, which also appears in the JSON lines.
            total: the total number of units, if it is already known.
            unit: what is counted, such as records or pages. `bytes` are shown as KiB, MiB and so on.
        """
        display: AbstractContextManager[ProgressDisplay]
        title = escape_to_single_line(title)
        if self.json:
            display = JsonProgress(title, total, unit, self._clock, lambda line: self._write_json_line(self._out, line))
        elif self._err.isatty():
            from rich.console import Console

            from quiesce_cli.terminal.progress_bar import BarProgress

            self._console = self._console or Console(file=self._err)
            display = BarProgress(title, total, unit, self._console)
        else:
            display = LineProgress(title, total, unit, self._clock, self.print_message)
        try:
            with display as progress:
                yield progress
        finally:
            self._console = None

    def print_error(self, error: QuiesceError) -> None:
        """Print an error."""
        message = translate_arguments(str(error))
        if self.json:
            self.print_json_error(error.reason, message, error.exit_code, error.fields)
        else:
            line = f"quiesce: {error.name}: {escape_to_single_line(message)}"
            click.echo(_wrap_for_terminal(line, self._err), file=self._err)

    def print_interrupt_notes(self, interrupt: BaseException) -> None:
        """Print what had been applied when Ctrl-C was pressed. The client library attaches that as notes."""
        text = " ".join(getattr(interrupt, "__notes__", ()))
        if text and self.json:
            self.print_json_error("INTERRUPTED", text, EXIT_INTERRUPTED)
        elif text:
            click.echo(_wrap_for_terminal(escape_to_single_line(text), self._err), file=self._err)

    def print_json_error(self, reason: str, text: str, exit_code: int, fields: Mapping[str, str] | None = None) -> None:
        """Print an error as JSON."""
        json_form = {"reason": reason, "message": text, "exit_code": exit_code, "fields": dict(fields or {})}
        self._write_json_line(self._err, {"type": "error", **json_form})

    @property
    def _out(self) -> IO[str]:
        return self._out_override or sys.stdout

    @property
    def _err(self) -> IO[str]:
        return self._err_override or sys.stderr

    def _write_json_line(self, stream: IO[str], json_form: Mapping[str, Any]) -> None:
        line = escape_control_characters(msgspec.json.encode(json_form, enc_hook=_convert_to_json).decode())
        click.echo(line if accepts_utf8(stream) else escape_non_ascii(line), file=stream)


# JSON progress lines are more frequent than text lines, because a program may display them live.
JSON_INTERVAL_S = 0.5


class ProgressDisplay(Protocol):
    """Receives progress updates from a long operation and displays them."""

    def update(self, done: int, total: int | None = None, **details: object) -> None:
        """Report the progress.

        Args:
            done: the number of units done since the start, not since the last call.
            total: the total number of units, once it is known.
            **details: additional values to show.
        """


def can_prompt_password() -> bool:
    """Return whether `getpass` can prompt. It prefers /dev/tty, so it works even if standard input is redirected."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return bool(sys.stdin and sys.stdin.isatty())
    return True


def _wrap_for_terminal(text: str, stream: IO[str]) -> str:
    if not stream.isatty():
        return text
    width = shutil.get_terminal_size().columns
    return "\n".join(wrap_sentences(line, width) for line in text.split("\n"))


def wrap_sentences(line: str, width: int) -> str:
    """Wrap a line of prose at word boundaries, because the terminal would break it in the middle of a word.

    A line that does not start like a sentence or an error is left unchanged, because it may be a command or data.
    """
    if measure_width(line) <= width or not (line[0].isupper() or line.startswith("quiesce: ")):
        return line
    first_word, *words = _WORD.findall(line)
    lines = [first_word]
    for word in words:
        # A word that is wider than the terminal gains nothing from a line break, so keep it next to its label.
        if measure_width(lines[-1] + word) <= width or measure_width(word) > width:
            lines[-1] += word
        else:
            lines.append(f"  {word.lstrip()}")
    return "\n".join(lines)


def measure_width(text: str) -> int:
    """Return a string's width in terminal columns. A CJK character takes two, and a combining accent takes none."""
    if text.isascii():
        return len(text)
    # Imported here, because most commands print only ASCII and should start quickly.
    from rich.cells import cell_len

    return cell_len(text)


def pad_cell(text: str, width: int, *, align_right: bool) -> str:
    """Pad a string with spaces to `width` terminal columns."""
    padding = " " * (width - measure_width(text))
    return padding + text if align_right else text + padding


def truncate_cell(text: str, width: int, ellipsis: str) -> str:
    """Truncate a string to at most `width` terminal columns, marking the truncation with `ellipsis`."""
    if measure_width(text) <= width:
        return text
    from rich.cells import set_cell_size

    return set_cell_size(text, width - len(ellipsis)) + ellipsis


def _convert_to_json(result: object) -> dict[str, Any]:
    if isinstance(result, dict):
        return result
    # Imported here, because it imports protobuf, and `quiesce --help` must be quick.
    from quiesce_cli.json_forms import to_json_form

    json_form: dict[str, Any] = to_json_form(result)
    return json_form


def _format_yaml(json_form: Mapping[str, Any], *, is_ascii: bool) -> str:
    # Imported here, because most commands do not need it.
    import yaml

    def dump_yaml(*, escaped: bool) -> str:
        values = msgspec.to_builtins(json_form, enc_hook=_convert_to_json)
        return str(yaml.safe_dump(values, sort_keys=False, allow_unicode=not escaped, width=sys.maxsize))

    text = dump_yaml(escaped=is_ascii)
    # YAML does not escape all characters that affect a terminal, for example right-to-left overrides.
    return text if text == escape_control_characters(text) else dump_yaml(escaped=True)


class _ThrottledProgress[Item]:
    """Rate-limited progress output. Emits the first update, at most one update per interval, and the final state."""

    _interval_s: float

    def __init__(
        self, title: str, total: int | None, unit: str, clock: Callable[[], float], write: Callable[[Item], None]
    ) -> None:
        self._title = title
        self._total = total
        self._unit = unit
        self._clock = clock
        self._write = write
        self._done = 0
        self._details: dict[str, object] = {}
        self._started_s = clock()
        self._rate = RateEstimator()
        self._rate.record(0, self._started_s)
        self._last_shown_s: float | None = None
        self._dirty = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._dirty:
            self._flush_progress()

    def update(self, done: int, total: int | None = None, **details: object) -> None:
        """Store the progress, and show it if the interval has passed."""
        previous_state = (self._done, self._total, dict(self._details))
        self._done = done
        self._rate.record(done, self._clock())
        self._total = total if total is not None else self._total
        self._details.update(details)
        if self._last_shown_s is not None and previous_state == (self._done, self._total, self._details):
            return
        self._dirty = True
        if self._last_shown_s is None or self._clock() - self._last_shown_s >= self._interval_s:
            self._flush_progress()

    def _flush_progress(self) -> None:
        self._last_shown_s = self._clock()
        self._dirty = False
        self._emit_progress(max(self._last_shown_s - self._started_s, 0.0))

    def _emit_progress(self, elapsed_s: float) -> None:
        raise NotImplementedError

    def _estimate_remaining_s(self, elapsed_s: float) -> float | None:
        return self._rate.estimate_remaining_s(self._total, self._started_s + elapsed_s)


class LineProgress(_ThrottledProgress[str]):
    """Prints a line of text every few seconds."""

    _interval_s = REPORT_INTERVAL_S

    def _emit_progress(self, elapsed_s: float) -> None:
        # Byte sizes repeat the unit ("1 MiB of 2 GiB"). Other units appear only once ("1 of 20 pages").
        done_unit = self._unit if self._unit == "bytes" or not self._total else ""
        summary = f"{self._title}: {format_amount(self._done, done_unit)}"
        if self._total:
            summary += f" of {format_amount(self._total, self._unit)} ({self._done / self._total:.0%})"

        parts = [summary]
        rate = self._rate.estimate_rate(self._started_s + elapsed_s) or 0.0
        # A lower rate would be shown as 0.
        if rate >= 1:
            parts.append(f"at {format_amount(rate, self._unit)}/s")
        remaining_s = self._estimate_remaining_s(elapsed_s)
        if remaining_s is not None and remaining_s > 0:
            parts.append(f"{format_duration(round(remaining_s))} left")
        parts += format_progress_details(self._details)
        self._write(", ".join(parts))


class JsonProgress(_ThrottledProgress[Mapping[str, Any]]):
    """Prints the progress as JSON lines."""

    _interval_s = JSON_INTERVAL_S

    def _emit_progress(self, elapsed_s: float) -> None:
        remaining_s = self._estimate_remaining_s(elapsed_s)
        line = {
            "type": "progress",
            "title": self._title,
            "done": self._done,
            "total": self._total,
            "unit": self._unit,
            "elapsed_s": round(elapsed_s, 3),
            "left_s": None if remaining_s is None else round(remaining_s, 3),
        }
        self._write({**line, **self._details})


class StagedProgress:
    """Shows a separate progress bar for each stage of an operation. The last bar is closed when `stack` closes."""

    def __init__(self, output: Output, stack: ExitStack) -> None:
        self._output = output
        self._bars = stack.enter_context(ExitStack())
        self._bar: ProgressDisplay | None = None
        self._total: int | None = None
        self.title = ""

    def show_stage(self, title: str, done: int, total: int | None = None, unit: str = "", **details: object) -> None:
        """Update the progress of the stage `title`. If this is a new stage, complete the previous bar first."""
        if self._bar is None or title != self.title:
            self.complete()
            progress = self._output.show_progress(title, total=total, unit=unit)
            self._bar = self._bars.enter_context(progress)
            self.title = title
        self._bar.update(done, total, **details)
        self._total = total

    def complete(self) -> None:
        """Set the current bar to 100% and close it, because a stage's final update may never have been sent."""
        if self._bar is not None and self._total:
            self._bar.update(self._total, self._total)
        self.close()

    def close(self) -> None:
        """Close the current bar."""
        self._bars.close()
        self._bar = None
        self.title = ""


pass_output = click.make_pass_decorator(Output)
