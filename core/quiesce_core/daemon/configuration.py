"""The configuration of a daemon: one list of keys for the file, the flags and the environment.

A parser gets the name of a key and a value from any of the three. It raises InvalidConfiguration, which names the key.
Flags override the environment, which overrides the file.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from quiesce.addresses import is_loopback
from quiesce.errors import InvalidConfiguration, UnsupportedAddress
from quiesce.text import DAY_MS, parse_size_bytes
from quiesce.text import parse_duration_ms as parse_milliseconds
from quiesce_core.base import event_log
from quiesce_core.base.advanced_option import AdvancedOption
from quiesce_core.base.paths import is_relative_path, resolve_local_path

# Values of keys, as the help shows them.
DURATION = "DURATION"
SIZE = "SIZE"
FLAG = ""

# More than any configuration needs. The path may name a device, which could be endless.
_MAX_FILE_BYTES = 1 << 20
# These files lie beside the configuration file, and are copied together with it.
_KEYS_RELATIVE_TO_FILE = ("certificates", "key_file")


@dataclass(frozen=True, slots=True)
class ConfigKey:
    """One key: how to parse it, its default, and its help text. If `default` is None, a value is required.

    docs/reference/settings.md is generated from the keys.
    """

    name: str
    parse: Callable[[str, object], Any]
    default: object
    help: str
    # What the help shows as the value. An option with `FLAG` has no value, but a `--no-` form.
    metavar: str = "NUMBER"
    # Only `--help-all` lists the option.
    rare: bool = False


def read_toml(path: Path, keys: Sequence[ConfigKey]) -> dict[str, object]:
    """Return the values in a configuration file. Relative paths of certificates and keys start at its directory.

    Raises:
        InvalidConfiguration: the file cannot be read, is not TOML, or has an unknown key.
    """
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_FILE_BYTES + 1)
        if len(content) > _MAX_FILE_BYTES:
            raise InvalidConfiguration(detail=f"{path}: it is longer than {_MAX_FILE_BYTES} bytes")
        values = tomllib.loads(content.decode())
    except OSError as error:
        raise InvalidConfiguration(detail=f"{path}: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise InvalidConfiguration(detail=f"{path}: {error}") from error
    unknown_keys = sorted(set(values) - {key.name for key in keys})
    if unknown_keys:
        known_keys = ", ".join(key.name for key in keys)
        raise InvalidConfiguration(detail=f"{path}: there is no key `{unknown_keys[0]}`; there are {known_keys}")
    for name in _KEYS_RELATIVE_TO_FILE:
        value = values.get(name)
        if isinstance(value, str) and is_relative_path(value):
            values[name] = str(path.absolute().parent / value.strip())
    return values


def parse_values(keys: Sequence[ConfigKey], values: Mapping[str, object]) -> dict[str, Any]:
    """Return the parsed value of each key. If a value is missing or None, the default is used.

    Raises:
        InvalidConfiguration: a required key is missing, or a value is invalid. The error names the key.
    """
    parsed: dict[str, Any] = {}
    for key in keys:
        value = values.get(key.name)
        if value is None:
            if key.default is None:
                raise InvalidConfiguration(detail=f"{key.name}: it is missing, and has no default")
            value = key.default
        parsed[key.name] = key.parse(key.name, value)
    return parsed


def parse_text(key: str, value: object) -> str:
    """Parse a text."""
    if not isinstance(value, str):
        raise InvalidConfiguration(detail=f"{key}: `{value}` is not text")
    return value


def parse_directory(key: str, value: str) -> Path:
    """Parse the address of a directory on this machine."""
    try:
        return resolve_local_path(value)
    except UnsupportedAddress as error:
        raise InvalidConfiguration(detail=f"{key}: {error.message().rstrip('.')}") from None


def parse_boolean(key: str, value: object) -> bool:
    """Parse true or false. Words that are usual in environment variables, such as `yes` and `off`, are accepted."""
    if isinstance(value, bool):
        return value
    if str(value).lower() in ("true", "1", "yes", "on"):
        return True
    if str(value).lower() in ("false", "0", "no", "off"):
        return False
    raise InvalidConfiguration(detail=f"{key}: `{value}` is neither true nor false")


def make_integer_parser(minimum: int, maximum: int) -> Callable[[str, object], int]:
    """Return a parser of whole numbers from `minimum` to `maximum`."""

    def parse_integer(key: str, value: object) -> int:
        try:
            # `str` turns True into a text that is not a number, so booleans are refused.
            number = int(str(value))
        except ValueError:
            raise InvalidConfiguration(detail=f"{key}: `{value}` is not a whole number") from None
        if not minimum <= number <= maximum:
            raise InvalidConfiguration(detail=f"{key}: {number} is not between {minimum} and {maximum}")
        return number

    return parse_integer


def make_duration_parser(min_ms: int, max_ms: int) -> Callable[[str, object], int]:
    """Return a parser of durations from `min_ms` to `max_ms` milliseconds. It returns milliseconds."""

    def parse_duration_ms(key: str, value: object) -> int:
        try:
            return parse_milliseconds(str(value), min_ms, max_ms)
        except ValueError as error:
            raise InvalidConfiguration(detail=f"{key}: {error}") from None

    return parse_duration_ms


def parse_size_setting(key: str, value: object) -> int:
    """Parse a size such as 512MiB, and return its bytes."""
    try:
        return parse_size_bytes(str(value))
    except ValueError as error:
        raise InvalidConfiguration(detail=f"{key}: {error}") from None


def parse_seconds(key: str, value: object) -> float:
    """Parse a duration of at most one day, and return its seconds."""
    return make_duration_parser(0, DAY_MS)(key, value) / 1000


def make_choice_parser(*choices: str) -> Callable[[str, object], str]:
    """Return a parser that accepts only the given words."""

    def parse_choice(key: str, value: object) -> str:
        if value not in choices:
            raise InvalidConfiguration(detail=f"{key}: `{value}` is not one of {', '.join(choices)}")
        return str(value)

    return parse_choice


def parse_optional_directory(key: str, value: object) -> Path | None:
    """Parse the address of a directory on this machine. Empty: None."""
    if not isinstance(value, str | Path):
        raise InvalidConfiguration(detail=f"{key}: `{value}` is not a path")
    return parse_directory(key, str(value)) if str(value) else None


SECURITY_KEYS = (
    ConfigKey(
        "certificates", parse_optional_directory, "",
        "Directory with ca.crt, tls.crt and tls.key (default: QUIESCE_CERTIFICATES).", "DIR",
    ),
    ConfigKey(
        "key_file", parse_optional_directory, "", "File with the keys of repositories (default: QUIESCE_KEY_FILE).",
        "FILE", rare=True,
    ),
    ConfigKey("insecure", parse_boolean, False,
        "Without certificates, talk to other machines. They have all rights.", FLAG),
)  # fmt: skip


def resolve_certificates_directory(values: Mapping[str, Any]) -> Path | None:
    """Return the directory with the certificates of a daemon, given its parsed values. None: no TLS and no users.

    Raises:
        InvalidConfiguration: other machines could connect to a daemon without certificates.
    """
    certificates: Path | None = values["certificates"]
    if certificates is None and (from_environment := os.environ.get("QUIESCE_CERTIFICATES")):
        certificates = Path(from_environment)
    if certificates is None and not is_loopback(values["listen"].partition("@")[0]) and not values["insecure"]:
        detail = f"certificates: it is missing, and {values['listen']} is not an address of this machine alone"
        raise InvalidConfiguration(detail=f"{detail}. See `quiesce certs --help`, or set `insecure`")
    return certificates


LOG_KEYS = (
    ConfigKey("log_format", make_choice_parser("console", "json"), "console", "console or json.", "FORMAT"),
    ConfigKey(
        "log_level",
        make_choice_parser("debug", "info", "warning", "error"),
        "info",
        "debug, info, warning or error.",
        "LEVEL",
    ),
)


def add_config_options(keys: Sequence[ConfigKey]) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add `--config` and one option per key to a command. The command gets each value unparsed, or None."""

    def load_config_file(context: click.Context, _parameter: click.Parameter, path: Path | None) -> None:
        if path is not None:
            context.default_map = {**(context.default_map or {}), **read_toml(path, keys)}

    def add_options(command: Callable[..., None]) -> Callable[..., None]:
        for key in reversed(keys):
            command = _build_click_option(key)(command)
        return click.option(
            "--config",
            type=click.Path(path_type=Path),
            is_eager=True,
            expose_value=False,
            callback=load_config_file,
            metavar="FILE",
            help="TOML file with these options as keys.",
        )(command)

    return add_options


def warn_of_unknown_variables() -> None:
    """Log each environment variable that has the prefix of the running daemon, but names none of its settings.

    Unlike an unknown key in a file, this is not an error. The Helm values in an old recovery kit may name a setting
    that was removed, and the cluster must still start from that kit.
    """
    context = click.get_current_context()
    prefix = f"{context.auto_envvar_prefix}_"
    known_variables = {prefix + parameter.name.upper() for parameter in context.command.params}
    for variable in sorted(os.environ.keys() - known_variables):
        if variable.startswith(prefix):
            remedy = "See docs/reference/settings.md, and CHANGELOG.md for the successors of removed settings."
            event_log.warning("ignoring an unknown setting", variable=variable, remedy=remedy)


class _FlagOption(click.Option):
    """A flag. Its `--no-` form is not in the help: only a script that overrides a file needs it."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:  # noqa: ARG002
        """Return the flag and its help text."""
        return self.opts[0], self.help or ""


def _build_click_option(key: ConfigKey) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    flag = f"--{key.name.replace('_', '-')}"
    if key.metavar == FLAG:
        option_class = AdvancedOption if key.rare else _FlagOption
        return click.option(f"{flag}/--no-{flag[2:]}", key.name, cls=option_class, default=None, help=key.help)
    default_help = "" if key.default in (None, "", "0s") else f"  [default: {key.default}]"
    return click.option(
        flag,
        key.name,
        cls=AdvancedOption if key.rare else click.Option,
        type=click.UNPROCESSED,
        default=None,
        metavar=key.metavar,
        help=f"{key.help}{default_help}",
    )
