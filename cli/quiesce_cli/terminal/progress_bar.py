"""A progress bar on a terminal, for long operations."""

import time
from dataclasses import dataclass
from datetime import timedelta
from typing import Self

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.measure import Measurement
from rich.progress import BarColumn, ProgressColumn, Task, TextColumn
from rich.progress import Progress as Bars
from rich.table import Column
from rich.text import Text

from quiesce.text import escape_to_single_line, format_amount, format_progress_details
from quiesce_core.base.rates import RateEstimator


class _AmountColumn(ProgressColumn):
    """The units done, the total and the rate."""

    def __init__(self, unit: str) -> None:
        super().__init__(Column(no_wrap=True))
        self._unit = unit

    def render(self, task: Task) -> Text:
        # Byte sizes repeat the unit ("1 MiB/2 GiB"). Other units appear only once ("1/20 pages").
        unit = self._unit if self._unit == "bytes" else ""
        text = f"{format_amount(task.completed, unit)}/" if task.total else ""
        text += format_amount(task.total or task.completed, self._unit)
        rate = task.fields["rate"] or 0.0
        if rate >= 1:
            text += f", {format_amount(rate, unit)}/s"
        return Text(text)


class _TimeColumn(ProgressColumn):
    """The remaining time, or the elapsed time once the task has finished."""

    def render(self, task: Task) -> Text:
        seconds = task.finished_time if task.finished else task.fields["remaining_s"]
        if seconds is None:
            return Text("-:--:--" if task.total else "", style="progress.remaining")
        return Text(str(timedelta(seconds=int(seconds))), style="progress.remaining")


@dataclass(frozen=True, slots=True)
class _FittingDetails:
    """Renders as many complete values as fit on the line, because a truncated number would be misleading."""

    values: list[str]

    def __rich_measure__(self, console: Console, options: ConsoleOptions) -> Measurement:
        return Measurement(0, cell_len("  ".join(self.values)))

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        lines = ("  ".join(self.values[:count]) for count in range(len(self.values), 0, -1))
        yield Text(next((line for line in lines if cell_len(line) <= options.max_width), ""), no_wrap=True)


class _DetailsColumn(ProgressColumn):
    """Additional values. Trailing values that do not fit are omitted, so that the bar never wraps."""

    def render(self, task: Task) -> _FittingDetails:
        return _FittingDetails(task.fields["facts"])


class BarProgress:
    """A progress bar with its title, rate and remaining time, on one line."""

    def __init__(self, title: str, total: int | None, unit: str, console: Console) -> None:
        self._bars = Bars(
            TextColumn("{task.description}", markup=False, table_column=Column(no_wrap=True)),
            BarColumn(bar_width=20),
            _AmountColumn(unit),
            _TimeColumn(Column(no_wrap=True)),
            _DetailsColumn(),
            console=console,
        )
        self._task = self._bars.add_task(title, total=total, facts=[], rate=None, remaining_s=None)
        self._total = total
        self._rate = RateEstimator()
        self._details: dict[str, object] = {}

    def __enter__(self) -> Self:
        self._bars.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bars.stop()

    def update(self, done: int, total: int | None = None, **details: object) -> None:
        """Move the bar to `done` units, and show `details` beside it."""
        self._details.update(details)
        self._total = total or self._total
        now_s = time.monotonic()
        self._rate.record(done, now_s)
        self._bars.update(
            self._task,
            completed=done,
            total=total,
            rate=self._rate.estimate_rate(now_s),
            remaining_s=self._rate.estimate_remaining_s(self._total, now_s),
            facts=list(map(escape_to_single_line, format_progress_details(self._details))),
        )
