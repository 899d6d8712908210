"""Daemon configuration. One list of `ConfigKey`s defines the file's keys, the flags and the environment variables.

Flags override the environment, which overrides the file. Each setting has a parser, which receives the key name and
the raw value from any of these sources. Parsers raise InvalidConfiguration with a message that starts with the key.
"""

import os
import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from quiesce.addresses import is_loopback
from quiesce.errors import InvalidConfiguration, UnsupportedAddress
from quiesce.text import DAY_MS, parse_rate_bytes, parse_size_bytes
from quiesce.text import parse_boolean as parse_boolean_text
from quiesce.text import parse_duration_ms as parse_milliseconds
from quiesce_core.base import event_log
from quiesce_core.base.advanced_option import AdvancedOption
from quiesce_core.base.paths import is_relative_path, resolve_local_path

# Metavars: the placeholders that the help shows for option values.
DURATION = "DURATION"
RATE = "RATE"
SIZE = "SIZE"
FLAG = ""

# Far more than any configuration needs. The limit matters if the path is a device with endless output.
_MAX_FILE_BYTES = 1 << 20
# These files are kept next to the configuration file, and are copied along with it.
_KEYS_RELATIVE_TO_FILE = ("certificates", "key_file")


@dataclass(frozen=True, slots=True)
class ConfigKey:
    """A setting with its parser, default and help text. If `default` is None, the setting is required.

    docs/reference/settings.md is generated from the keys.
    """

    name: str
    parse: Callable[[str, object], Any]
    default: object
    help: str
    # The value's placeholder in the help. A `FLAG` option takes no value, and has a `--no-` form instead.
    metavar: str = "NUMBER"
    # Only `--help-all` lists the option.
    rare: bool = False


def read_toml(path: Path, keys: Sequence[ConfigKey]) -> dict[str, object]:
    """Read the raw values from a configuration file, resolving certificate and key paths relative to its directory.

    Raises:
        InvalidConfiguration: the file is unreadable, is not valid TOML, or contains an unknown key.
    """
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_FILE_BYTES + 1)
        if len(content) > _MAX_FILE_BYTES:
            raise InvalidConfiguration(detail=f"{path}: the file is larger than {_MAX_FILE_BYTES} bytes")
        values = tomllib.loads(content.decode())
    except OSError as error:
        raise InvalidConfiguration(detail=f"{path}: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise InvalidConfiguration(detail=f"{path}: {error}") from error

    unknown_keys = sorted(set(values) - {key.name for key in keys})
    if unknown_keys:
        known_keys = ", ".join(key.name for key in keys)
        raise InvalidConfiguration(detail=f"{path}: unknown key `{unknown_keys[0]}`. Valid keys: {known_keys}")

    for name in _KEYS_RELATIVE_TO_FILE:
        value = values.get(name)
        if isinstance(value, str) and is_relative_path(value):
            values[name] = str(path.absolute().parent / value.strip())
    return values


def parse_values(keys: Sequence[ConfigKey], values: Mapping[str, object]) -> dict[str, Any]:
    """Return the parsed value of each key. If a value is missing or None, the default is used.

    Raises:
        InvalidConfiguration: a required key is missing, or a value is invalid.
    """
    parsed: dict[str, Any] = {}
    for key in keys:
        value = values.get(key.name)
        if value is None:
            if key.default is None:
                raise InvalidConfiguration(
                    detail=f"{key.name}: this setting is required. Specify --{key.name.replace('_', '-')}, or a "
                    "configuration file with --config. To generate such files, see `quiesce init --help`. To try a "
                    "whole cluster on this machine, run `quiesce up`"
                )
            value = key.default
        parsed[key.name] = key.parse(key.name, value)
    return parsed


def parse_text(key: str, value: object) -> str:
    """Check that a value is a string, and return it."""
    if not isinstance(value, str):
        raise InvalidConfiguration(detail=f"{key}: `{value}` is not a string")
    return value


def parse_directory(key: str, value: str) -> Path:
    """Parse a local path or `file://` URL into an absolute path."""
    try:
        return resolve_local_path(value)
    except UnsupportedAddress as error:
        raise InvalidConfiguration(detail=f"{key}: {error.message().rstrip('.')}") from None


def parse_boolean(key: str, value: object) -> bool:
    """Parse a boolean, accepting the spellings that are common in environment variables, such as `yes` and `off`."""
    try:
        return parse_boolean_text(str(value))
    except ValueError as error:
        raise InvalidConfiguration(detail=f"{key}: {error}") from None


def make_integer_parser(minimum: int, maximum: int) -> Callable[[str, object], int]:
    """Return a parser for integers from `minimum` to `maximum`, inclusive."""

    def parse_integer(key: str, value: object) -> int:
        try:
            # Going through `str` rejects booleans, which `int` would accept.
            number = int(str(value))
        except ValueError:
            raise InvalidConfiguration(detail=f"{key}: `{value}` is not an integer") from None
        if not minimum <= number <= maximum:
            raise InvalidConfiguration(detail=f"{key}: {number} is not between {minimum} and {maximum}")
        return number

    return parse_integer


def make_duration_parser(
    min_ms: int, max_ms: int, parse: Callable[[str, int, int], int] = parse_milliseconds
) -> Callable[[str, object], int]:
    """Return a parser that converts a duration to milliseconds, and requires it to be from `min_ms` to `max_ms`."""

    def parse_duration_ms(key: str, value: object) -> int:
        try:
            return parse(str(value), min_ms, max_ms)
        except ValueError as error:
            raise InvalidConfiguration(detail=f"{key}: {error}") from None

    return parse_duration_ms


def parse_size_setting(key: str, value: object) -> int:
    """Parse a size such as 512MiB into bytes."""
    try:
        return parse_size_bytes(str(value))
    except ValueError as error:
        raise InvalidConfiguration(detail=f"{key}: {error}") from None


def parse_rate_setting(key: str, value: object) -> int:
    """Parse a rate such as 50M into bytes per second. 0 means unlimited."""
    try:
        return parse_rate_bytes(str(value))
    except ValueError as error:
        raise InvalidConfiguration(detail=f"{key}: {error}") from None


def parse_seconds(key: str, value: object) -> float:
    """Parse a duration of at most one day into seconds."""
    return make_duration_parser(0, DAY_MS)(key, value) / 1000


def make_choice_parser(*choices: str) -> Callable[[str, object], str]:
    """Return a parser that accepts only the given words."""

    def parse_choice(key: str, value: object) -> str:
        if value not in choices:
            raise InvalidConfiguration(detail=f"{key}: `{value}` is not one of {', '.join(choices)}")
        return str(value)

    return parse_choice


def parse_optional_directory(key: str, value: object) -> Path | None:
    """Like `parse_directory`, but return None for an empty value."""
    if not isinstance(value, str | Path):
        raise InvalidConfiguration(detail=f"{key}: `{value}` is not a path")
    return parse_directory(key, str(value)) if str(value) else None


SECURITY_KEYS = (
    ConfigKey(
        "certificates",
        parse_optional_directory,
        default="",
        help="Directory containing ca.crt, tls.crt and tls.key (default: QUIESCE_CERTIFICATES).",
        metavar="DIR",
    ),
    ConfigKey(
        "key_file",
        parse_optional_directory,
        default="",
        help="File containing the repository encryption keys (default: QUIESCE_KEY_FILE).",
        metavar="FILE",
        rare=True,
    ),
    ConfigKey(
        "insecure",
        parse_boolean,
        default=False,
        help="Allow remote connections without TLS. Anyone who connects gets full access.",
        metavar=FLAG,
    ),
)


def resolve_certificates_directory(values: Mapping[str, Any]) -> Path | None:
    """Return a daemon's certificate directory from its parsed settings, or None to run without TLS and users.

    Raises:
        InvalidConfiguration: the daemon would accept remote connections without TLS, and `insecure` is not set.
    """
    certificates: Path | None = values["certificates"]
    if certificates is None and (from_environment := os.environ.get("QUIESCE_CERTIFICATES")):
        certificates = Path(from_environment)
    if certificates is None and not is_loopback(values["listen"].partition("@")[0]) and not values["insecure"]:
        raise InvalidConfiguration(
            detail=f"certificates: this setting is required because {values['listen']} is not a loopback address. "
            "See `quiesce certs --help`, or set `insecure` to run without TLS and authentication"
        )
    return certificates


LOG_KEYS = (
    ConfigKey(
        "log_format",
        make_choice_parser("console", "json"),
        default="console",
        help="Log format: console or json.",
        metavar="FORMAT",
    ),
    ConfigKey(
        "log_level",
        make_choice_parser("debug", "info", "warning", "error"),
        default="info",
        help="Log level: debug, info, warning or error.",
        metavar="LEVEL",
    ),
)


def add_config_options(keys: Sequence[ConfigKey]) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that adds `--config` and one option per key to a click command.

    The configuration file supplies the options' defaults. The command receives each value unparsed, or None if unset.
    """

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
            help="Read settings from this TOML file.",
        )(command)

    return add_options


def warn_of_unknown_variables() -> None:
    """Warn about environment variables that start with this daemon's prefix but match none of its settings.

    Unlike an unknown key in a file, this is not an error. The Helm values in an old recovery kit may contain a setting
    that has since been removed, and the cluster must still start from that kit.
    """
    context = click.get_current_context(silent=True)
    if context is None:
        return
    prefix = f"{context.auto_envvar_prefix}_"
    known_variables = {prefix + parameter.name.upper() for parameter in context.command.params}
    for variable in sorted(os.environ.keys() - known_variables):
        if variable.startswith(prefix):
            remedy = "See docs/reference/settings.md for valid settings, and CHANGELOG.md if this one was removed."
            event_log.warning("ignoring an unknown setting", variable=variable, remedy=remedy)


class _FlagOption(click.Option):
    """A flag whose `--no-` form is hidden from the help, since only scripts that override a config file need it."""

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
