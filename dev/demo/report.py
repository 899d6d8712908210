"""The terminal output of the demo, and the claims that decide its exit code."""

from dataclasses import dataclass

from rich.console import Console
from rich.markup import escape
from rich.padding import Padding
from rich.table import Table

console = Console(highlight=False, soft_wrap=True)


def print_title(text: str) -> None:
    console.print(f"\n[bold]{text}[/]")


def print_line(text: str, style: str = "") -> None:
    """Print an indented line. Square brackets in `text` have no special meaning."""
    console.print(f"  {text}", style=style, markup=False, emoji=False)


def print_table(table: Table) -> None:
    console.print(Padding(table, (1, 0, 1, 1), expand=False))


@dataclass
class Claims:
    """Counts the claims that the demo has checked."""

    checked: int = 0
    held: int = 0

    def check(self, claim: str, held: bool, evidence: str) -> None:
        self.checked += 1
        self.held += held
        if held:
            console.print(f"  [green]PASS[/]  {claim}: {escape(evidence)}")
        else:
            console.print(f"  [red]FAIL[/]  expected that {claim}, but found: {escape(evidence)}")

    @property
    def all_held(self) -> bool:
        return self.checked > 0 and self.held == self.checked
