"""What a suite declares to the entry point, and the options that all suites share."""

import argparse
import math
import secrets
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from random import Random
from typing import Any

COMMAND = ".venv/bin/python -m tests.robustness"


class ExitCode(IntEnum):
    PASSED = 0
    FAILED = 1
    # argparse exits with this code.
    WRONG_OPTIONS = 2
    INCONCLUSIVE = 3
    # automake and other tools treat this code as "skipped".
    CANNOT_RUN = 77


class WrongOptions(Exception):
    """The options select nothing, or contradict each other."""


class Options(argparse.Namespace):
    """The options of one run. It has only those that its suite accepts."""

    seed: int
    count: Any
    minutes: float
    jobs: int
    only: list[str] | None
    max_failures: int | None

    def __init__(self, suite_name: str, defaults: Mapping[str, object], arguments: Sequence[str]) -> None:
        self.suite_name = suite_name
        self._defaults = defaults
        self._given_flags = {argument.partition("=")[0] for argument in arguments}

    def refuse(self, name: str, *, unless: str) -> None:
        """Raise WrongOptions if the user has given this option, which would have no effect."""
        if _format_flag(name) in self._given_flags:
            raise WrongOptions(f"{_format_flag(name)} has no effect unless {unless}")

    @property
    def seeds(self) -> range:
        return range(self.seed, self.seed + self.count)

    def select(self, names: Iterable[str]) -> list[str]:
        """Return the names that `--only` selects, in their order.

        A whole name does not select the longer names that contain it, so that each case can be repeated alone.
        """
        names = list(names)
        selected = set() if self.only else set(names)
        for text in self.only or ():
            matches = [text] if text in names else [name for name in names if text in name]
            if not matches:
                examples = ", ".join(map(repr, names[:30]))
                raise WrongOptions(f"--only {text!r} selects nothing. The names include {examples}")
            selected.update(matches)
        return [name for name in names if name in selected]

    def select_sample(self, names: Iterable[str]) -> list[str]:
        """Return the names that `--only` selects, or with `--count` a sample of them that `--seed` determines."""
        selected = self.select(names)
        if self.count is None:
            self.refuse("seed", unless="--count asks for a sample")
            return selected
        print(f"The sample has the seed {self.seed}.")
        return Random(self.seed).sample(selected, min(self.count, len(selected)))

    def format_arguments(self, **changes: object) -> list[str]:
        """Return the arguments of this run, with some options changed. None removes an option."""
        arguments = [self.suite_name]
        for name, default in self._defaults.items():
            value = changes.get(name, getattr(self, name))
            if value == default and name not in changes:
                continue
            for element in value if isinstance(value, list) else [value]:
                if element is True:
                    arguments.append(_format_flag(name))
                elif element is not None and element is not False:
                    arguments += [_format_flag(name), str(element)]
        return arguments

    def format_advice(self, **changes: object) -> str:
        """Return the line that tells how to repeat this run, with some options changed."""
        return f"To repeat it: {COMMAND} {shlex.join(self.format_arguments(**changes))}"


@dataclass(frozen=True)
class Suite:
    """The `SUITE` in the module `runner` of a suite's package.

    `defaults` has a key for each shared option that the suite accepts. `add_options` adds the suite's own options.
    """

    run: Callable[[Options], ExitCode]
    defaults: Mapping[str, object]
    add_options: Callable[[argparse.ArgumentParser], None] | None = None

    def build_parser(self, name: str, description: str) -> argparse.ArgumentParser:
        parser = argparse.ArgumentParser(
            prog=f"{COMMAND} {name}",
            description=description,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
        )
        for option_name, default in self.defaults.items():
            option = SHARED_OPTIONS[option_name]
            parser.add_argument(
                _format_flag(option_name),
                action=option.action,
                type=option.parse,
                metavar=option.metavar,
                default=default,
                help=f"{option.meaning} (default: {option.without_value if default is None else default})",
            )
        if self.add_options:
            self.add_options(parser)
        return parser


def parse_options(parser: argparse.ArgumentParser, suite_name: str, arguments: Sequence[str]) -> Options:
    """Return the options, with a random seed if there is none. Exits if an argument is wrong."""
    options = parser.parse_args(arguments, Options(suite_name, vars(parser.parse_args([])), arguments))
    if getattr(options, "seed", 0) is None:
        options.seed = secrets.randbits(32)
    return options


def positive_integer(text: str) -> int:
    if (number := int(text)) < 1:
        raise ValueError(text)
    return number


def positive_number(text: str) -> float:
    if not 0 < (number := float(text)) < math.inf:
        raise ValueError(text)
    return number


def _format_flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


@dataclass(frozen=True)
class SharedOption:
    metavar: str
    parse: Callable[[str], object]
    meaning: str
    # What a default of None stands for.
    without_value: str = "see above"
    action: str = "store"


SHARED_OPTIONS = {
    "seed": SharedOption("N", int, "the first seed", without_value="a random one"),
    "count": SharedOption("N", positive_integer, "how many seeds or cases to run"),
    "minutes": SharedOption("M", positive_number, "how long to run"),
    "jobs": SharedOption("N", positive_integer, "how many seeds or cases run at the same time"),
    "only": SharedOption("TEXT", str, "select by a name, or by a part of it; can be repeated", "all", "append"),
    "max_failures": SharedOption("N", positive_integer, "stop after N failures", without_value="no limit"),
}
