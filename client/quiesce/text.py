"""Parses and formats amounts, sizes and times for users, and makes untrusted text safe to print.

Drain reasons, names in manifests and records may contain terminal escape sequences, which could clear the screen,
rename the window or hide a line. `Output` and the daemons' logs pass all text through `escape_control_characters` or
`escape_to_single_line`, so individual commands do not need to escape it.
"""

import re
import shlex
import time
from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, datetime, timedelta, tzinfo

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
# The largest values that the parsers accept. Larger values would not fit into the protocol's fields.
MAX_DURATION_MS = 365_000 * DAY_MS
MAX_SIZE_BYTES = (1 << 63) - 1
MAX_COUNT = 999_999_999
_UNITS_MS = {"ms": 1, "s": 1_000, "min": MINUTE_MS, "m": MINUTE_MS, "h": HOUR_MS, "d": DAY_MS, "w": 7 * DAY_MS}
_DURATION_PART = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*(ms|s|min|m|h|d|w)\s*")
# Maps plural suffixes to singular suffixes. The first match wins.
_SINGULAR = {"ies": "y", "sses": "ss", "xes": "x", "s": ""}
_SIZE = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([kmgt]?)(i?)b?", re.IGNORECASE)
_EXACT_SIZE_UNITS = {"GiB": 1 << 30, "GB": 10**9, "MiB": 1 << 20, "MB": 10**6, "KiB": 1 << 10, "kB": 10**3}


def parse_boolean(text: str) -> bool:
    """Parse `true` or `false`, or another spelling that is common in environment variables, such as `1` and `off`.

    Raises:
        ValueError: the string is not a boolean.
    """
    if text.lower() in ("true", "1", "yes", "on"):
        return True
    if text.lower() in ("false", "0", "no", "off"):
        return False
    raise ValueError(f"`{text}` is not a boolean; use true or false")


def parse_duration_ms(text: str, minimum: int = 0, maximum: int = MAX_DURATION_MS) -> int:
    """Parse a duration such as `500ms`, `1h30m`, `1w` or `3 min 20 s` into milliseconds.

    A number without a unit is rejected, because users would assume different units.

    Raises:
        ValueError: the string is not a duration, or the duration is out of range.
    """
    matches = list(_DURATION_PART.finditer(text.strip()))
    if not matches or "".join(match[0] for match in matches) != text.strip():
        raise ValueError(f"`{text}` is not a duration. Examples: 500ms, 30s, 1h30m, 7d")
    value = sum(float(match[1]) * _UNITS_MS[match[2]] for match in matches)
    if not minimum <= value <= maximum:
        limits = f"{format_exact_duration(minimum)} and {format_exact_duration(maximum)}"
        raise ValueError(f"`{text}` is not between {limits}")
    return round(value)


def parse_retention_ms(text: str, minimum: int = 0, maximum: int = MAX_DURATION_MS) -> int:
    """Parse a period for which backups are kept. It is a duration, except that minutes must be written as `min`.

    Raises:
        ValueError: as in `parse_duration_ms`, or the unit is `m`, which means months in restic and borg.
    """
    if re.search(r"[0-9]\s*(m|M|mo|months?)(?![a-zA-Z])", text):
        raise ValueError(
            f"`{text}` is ambiguous, because `m` can mean minutes or months, and months differ in length. "
            "Specify days or minutes, for example 90d or 3min"
        )
    return parse_duration_ms(text, minimum, maximum)


def parse_rate_bytes(text: str) -> int:
    """Parse a rate such as `50M` or `50MiB/s` into bytes per second. `0` means no limit.

    Raises:
        ValueError: the string is not a rate. Any other number needs a unit, because users would assume different ones.
    """
    size = text.strip().removesuffix("/s")
    if _SIZE.fullmatch(size) is None:
        raise ValueError(f"`{text}` is not a rate. Examples: 50M, 64MiB/s")
    if size[-1].isdigit() and float(size):
        raise ValueError(f"`{text}` has no unit. For megabytes per second, write {size}M")
    rate = parse_size_bytes(size)
    if not rate and re.search("[1-9]", size):
        raise ValueError(f"`{text}` is less than one byte per second")
    return rate


def parse_size_bytes(text: str) -> int:
    """Parse a size such as `800`, `50M` (10^6) or `50MiB` (2^20) into bytes. Raise ValueError if it is invalid."""
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"`{text}` is not a size. Examples: 50M, 64MiB")
    number, prefix, binary_marker = match.groups()
    base = 1024 if binary_marker else 1000
    exponent = ("", "k", "m", "g", "t").index(prefix.lower())
    value = float(number) * float(base**exponent)
    if value > MAX_SIZE_BYTES:
        raise ValueError(f"`{text}` is too large. The size must be less than 8 EiB")
    return round(value)


def format_duration(seconds: float) -> str:
    """Format a measured duration to about three significant digits: `4.5 ms`, `1.64 s`, `3 min 20 s` or `2 d 5 h`."""
    if seconds < 0.9995:
        return f"{round(seconds * 1000, 3):.3g} ms" if seconds > 0 else "0 s"
    if seconds < 59.95:
        return f"{seconds:.3g} s"
    # Keep the two largest units, which are the first four words.
    return " ".join(format_exact_duration(round(seconds) * 1000).split()[:4])


def format_exact_duration(value_ms: int) -> str:
    """Format a configured duration without rounding, such as `1 h 30 min`. `parse_duration_ms` accepts the result."""
    parts = []
    for unit in ("d", "h", "min", "s", "ms"):
        count, value_ms = divmod(value_ms, _UNITS_MS[unit])
        if count:
            parts.append(f"{count} {unit}")
    return " ".join(parts) or "0 s"


def format_age(age_ms: int) -> str:
    """Format an age using only its largest unit, such as `3 h ago`."""
    count, unit, *_ = format_exact_duration(max(age_ms, 0) // 1000 * 1000).split()
    return f"{count} {unit} ago"


def format_size(size_bytes: float) -> str:
    """Format a size in bytes, such as `512 B` or `4.5 MiB`."""
    if size_bytes < 1023.5:
        return f"{size_bytes:.0f} B"
    for unit in ("KiB", "MiB", "GiB"):
        size_bytes /= 1024
        if size_bytes < 1023.95:
            return f"{size_bytes:.1f} {unit}"
    return f"{size_bytes / 1024:,.1f} TiB"


def format_exact_size(size_bytes: int) -> str:
    """Format a configured size without rounding, such as `50MB` or `64MiB`. `parse_size_bytes` accepts the result."""
    for unit, unit_bytes in _EXACT_SIZE_UNITS.items():
        if size_bytes and size_bytes % unit_bytes == 0:
            return f"{size_bytes // unit_bytes}{unit}"
    return f"{size_bytes}B"


def format_amount(value: float, unit: str = "") -> str:
    """Format an amount with its unit, such as `12,345 records` or `1 record`.

    Pass `unit` in the plural. The unit "bytes" is scaled to KiB, MiB and so on.
    """
    if unit == "bytes":
        return format_size(value)
    number = f"{value:,.0f}"
    if number == "1":
        for plural_suffix, singular_suffix in _SINGULAR.items():
            if unit.endswith(plural_suffix):
                unit = unit.removesuffix(plural_suffix) + singular_suffix
                break
    return f"{number} {unit}".rstrip()


def format_node_ids(ids: Collection[int]) -> str:
    """Format node ids, such as `node 2` or `nodes 1, 3`."""
    noun = "nodes" if len(ids) > 1 else "node"
    id_list = ", ".join(map(str, sorted(ids)))
    return f"{noun} {id_list}"


def clock_ms() -> int:
    """Return the current time in Unix milliseconds."""
    return time.time_ns() // 1_000_000


def format_time(unix_ms: int, zone: tzinfo | None = None) -> str:
    """Format a timestamp as psql does, such as `2026-12-18 19:30:00+01`. Return `-` for 0.

    The default is this process's local time zone. Daemons must pass a zone, because their users may be elsewhere.
    """
    return _format_datetime(unix_ms, zone, "seconds") if unix_ms else "-"


def format_exact_time(unix_ms: int, zone: tzinfo | None = None) -> str:
    """Format a timestamp like `format_time`, but with milliseconds. `--at` parses the result back exactly."""
    return _format_datetime(unix_ms, zone, "milliseconds")


def format_time_of_day(unix_ms: int) -> str:
    """Return the local time of day, such as `19:30:00.125+01`."""
    return _format_datetime(unix_ms, None, "milliseconds").rpartition(" ")[2]


def format_rfc3339(unix_ms: int) -> str | None:
    """Format a machine-readable timestamp, such as `2026-12-18T18:30:00.125Z`. Return None for 0."""
    if not unix_ms or (timestamp := _to_datetime(unix_ms)) is None:
        return None
    return timestamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _format_datetime(unix_ms: int, zone: tzinfo | None, precision: str) -> str:
    timestamp = _to_datetime(unix_ms, zone)
    return timestamp.isoformat(" ", precision).removesuffix(":00") if timestamp else f"{unix_ms} ms"


def _to_datetime(unix_ms: int, zone: tzinfo | None = UTC) -> datetime | None:
    """Convert to a datetime in `zone`. Return None for an out-of-range value, which another machine may have sent."""
    try:
        # Adding to the epoch supports a wider range than `fromtimestamp`.
        return (datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=unix_ms)).astimezone(zone)
    except OverflowError:
        return None


# C0 and C1 controls, line and paragraph separators, characters that change the direction of text, and surrogates, which
# cannot be encoded. Newlines and tabs are left to the caller.
_UNSAFE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def escape_control_characters(text: str) -> str:
    r"""Replace control characters, except newlines and tabs, with escapes such as `\u001b`.

    These are JSON escapes, so a JSON document keeps its meaning.
    """
    return _UNSAFE.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def escape_to_single_line(text: str) -> str:
    """Escape text for a table cell or a log line. Newlines and tabs are escaped as well."""
    return escape_control_characters(text).replace("\n", "\\n").replace("\t", "\\t")


def join_shell_words(words: Iterable[str]) -> str:
    """Like `shlex.join`, but the result keeps its meaning when an error prints it on one line, between backticks."""

    def quote(word: str) -> str:
        if "`" not in word and escape_to_single_line(word) == word:
            return shlex.quote(word)
        raw = word.encode(errors="surrogateescape")
        escaped = (chr(byte) if 32 <= byte < 127 and chr(byte) not in "\\'`" else f"\\{byte:03o}" for byte in raw)
        return f"$'{''.join(escaped)}'"

    return " ".join(map(quote, words))


def format_protection(encrypted: bool, lock_days: int) -> str:
    """Describe a repository's protection, such as `encrypted, locked for 30 days`."""
    encryption = "encrypted" if encrypted else "not encrypted"
    locks = f"locked for {format_amount(lock_days, 'days')}" if lock_days else "not locked"
    return f"{encryption}, {locks}"


def format_progress_details(details: Mapping[str, object]) -> list[str]:
    """Format each detail of a progress update, such as `records 79,505`."""
    return [f"{name} {value:,}" if isinstance(value, int) else f"{name} {value}" for name, value in details.items()]
