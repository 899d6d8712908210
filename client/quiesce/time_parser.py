"""The one parser for times that people type or paste: in options, addresses, client arguments and the status page.

It never guesses, because a misread time recovers the wrong data (docs/decisions/0125). An absolute time is read as a
day, a time of day and a time zone, in this order. Import this module only when there is a time to parse, because
compiling its patterns would slow down the start of every command.
"""

import calendar
import contextlib
import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from zoneinfo import ZoneInfo, available_timezones

from quiesce.caching import cache_once
from quiesce.text import clock_ms, parse_duration_ms

_MAX_CHARACTERS = 200
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_EXAMPLES = 'Examples: "2026-12-18 10:15:30", "yesterday 14:00", "10:15 Europe/Rome", "10 minutes ago", @1700000000'

# The names in `calendar` follow the locale.
_MONTHS = (
    "january", "february", "march", "april", "may", "june",
    "july", "august", "september", "october", "november", "december",
)  # fmt: skip
_WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_DAY_WORDS = {"yesterday": -1, "today": 0, "tomorrow": 1}
_UTC_NAMES = ("UTC", "UT", "GMT", "Z")
# Maps each spelling of a unit, without a plural `s`, to the unit of `parse_duration_ms`.
_UNITS = {
    **dict.fromkeys(("ms", "msec", "millisecond"), "ms"),
    **dict.fromkeys(("s", "sec", "second"), "s"),
    **dict.fromkeys(("m", "min", "minute"), "min"),
    **dict.fromkeys(("h", "hr", "hour"), "h"),
    **dict.fromkeys(("d", "day"), "d"),
    **dict.fromkeys(("w", "wk", "week"), "w"),
}
_UNIT_MONTHS = {"mo": 1, "month": 1, "y": 12, "yr": 12, "year": 12}

# Web pages and word processors add invisible characters, and replace hyphens with other dashes.
_PASTED_CHARACTERS = str.maketrans("\u2010\u2011\u2013\u2212", "----", "\u200b\u200e\u200f\u2060\ufeff")


def _compile(pattern: str) -> re.Pattern[str]:
    return re.compile(pattern, re.IGNORECASE | re.ASCII)


def _match_names(names: tuple[str, ...]) -> str:
    """Return a pattern for the names and their abbreviations, such as `sep` and `sept`."""
    return "|".join(name[:length] for name in names for length in range(len(name), 2, -1))


_UNIX_SECONDS = _compile(r"@\d{1,11}(?:\.\d{1,9})?")
_RELATIVE = _compile(r"(?P<past>.+) ago|in (?P<future>.+)")
_AMOUNT = _compile(r"(?:(?P<count>\d{1,15}(?:\.\d+)?) ?|an? )(?P<unit>[a-z]+),?(?: and)? ?")
# The status page prints an age after a time.
_AGE_SUFFIX = _compile(r" \((?:now|[^()]+ ago|in [^()]+)\)$")

_WEEKDAY = _compile(rf"(?P<weekday>{_match_names(_WEEKDAYS)})\.?,? ")
_MONTH = rf"(?P<month>{_match_names(_MONTHS)})\.?"
_DAY = r"(?P<day>\d\d?)(?:st|nd|rd|th)?"
_DAY_FORMS = (
    _compile(r"(?P<year>(?:19|[2-9]\d)\d\d)(?P<separator>[-/._])(?P<month>\d\d?)(?P=separator)(?P<day>\d\d?)"),
    _compile(r"(?P<year>(?:19|2\d)\d\d)(?P<month>\d\d)(?P<day>\d\d)"),
    _compile(rf"{_DAY}\.?[ /-]{_MONTH}(?:,?[ /-](?P<year>\d{{4}}))?"),
    _compile(rf"{_MONTH} {_DAY}(?:,? (?P<year>\d{{4}}))?"),
    _compile(rf"(?P<word>{'|'.join(_DAY_WORDS)})"),
)
# `date` and git print the year after the time of day.
_LATE_YEAR = _compile(r" (\d{4})(?= |$)")
_YEAR_NOT_FIRST = _compile(r"\d\d?([-/.])\d\d?\1(?:\d{4}|\d\d)(?:[ ,T_].*)?")
# Two digits after a day without a year, as in `18-Dec-23`, unless they clearly begin a time of day.
_YEAR_OR_HOUR = _compile(r"(?:[/-]|,? (?!\d\d(?:[:.]\d| ?[ap]\.?m\b))|[_:](?=\d\d(?: |$)))(\d\d)(?!\d)")

_SEPARATOR = r"(?:,? at |, |[ T_:-])"
_FRACTION = r"(?:[.,](?P<fraction>\d{1,9}))?"
_HALF = r" ?(?P<half>[ap])\.?m\.?"
_HOUR = r"(?P<hour>[01]\d|2[0-3])"
_ZONE = (
    r"(?: ?(?:UTC|GMT)?(?P<offset>[+-]\d\d?(?::?[0-5]\d(?::[0-5]\d)?)?))?"
    r"(?:(?: |(?=Z$|UTC$))(?P<zone>[a-z][\w/+-]*))?"
)
_CLOCK_FORMS = (
    _compile(rf"{_SEPARATOR}(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d){_FRACTION})?(?:{_HALF})?{_ZONE}"),
    _compile(rf"{_SEPARATOR}(?P<hour>\d\d?){_HALF}{_ZONE}"),
    # The forms of file names: `10-15`, `10.15.30` and `101530`.
    _compile(
        rf"{_SEPARATOR}(?P<hour>[01]?\d|2[0-3])(?P<separator>[-._])(?P<minute>[0-5]\d)"
        rf"(?:(?P=separator)(?P<second>[0-5]\d){_FRACTION})?(?:{_HALF})?{_ZONE}"
    ),
    _compile(rf"{_SEPARATOR}{_HOUR}(?P<minute>[0-5]\d)(?:(?P<second>[0-5]\d){_FRACTION})?{_ZONE}"),
    # `date -Ihours` prints `T10-05:00`.
    _compile(rf"T{_HOUR}(?!-\d{{1,3}}\b(?!:)){_ZONE}"),
    _compile(rf"(?:{_SEPARATOR}{_HOUR})?(?= |$){_ZONE}"),
)
# `9:00-10:00`, and `9-10` after a word such as `yesterday`.
_CLOCK_RANGE = _compile(r",?(?: at)? (\d\d?)(?::(\d\d))?-(\d\d?)(?::(\d\d))?")
# The first word before the time of day in the output of `date`, in any language.
_DATE_WORD = re.compile(r"[^\W\d_]+(?=.*\d:\d\d:\d\d)")
# In ISO 8601, `T10-05` is ten o'clock at the offset -05:00.
_HOUR_WITH_OFFSET = _compile(r"T\d\d-(?:0\d|1[0-2])")
_ISO_BASIC_WITH_OFFSET = _compile(r"\d{8}T[\d.,]+-\d\d:?(?:00|30|45)")
_OFFSET = _compile(r"([+-])(\d\d?):?(\d\d)?(?::(\d\d))?")
_ABBREVIATION = re.compile(r"[A-Z]{3,5}|[a-z]{3,5}|ChST")


class UnrecognizedTime(ValueError):
    """The string does not resemble a time, so there is no particular reason to give."""


def parse_time_ms(text: str, zone: tzinfo | None = None) -> int:
    """Parse a time into Unix milliseconds. `zone` is the user's time zone, by default that of this process.

    docs/guide/command-line.md lists the accepted forms.

    Raises:
        UnrecognizedTime: the string has no such form.
        ValueError: the time is ambiguous or impossible. The message says why.
    """
    try:
        time_ms = _parse_any_form(_normalize(text), zone)
    except OverflowError:
        time_ms = 0
    except ValueError as error:
        reason = str(error) or f"is not a time. {_EXAMPLES}"
        raise type(error)(f"`{text[:_MAX_CHARACTERS]}` {reason}") from None
    if time_ms <= 0:
        raise ValueError(f"`{text}` is not between the years 1970 and 9998")
    return time_ms


def parse_past_time_ms(text: str) -> int:
    """Like `parse_time_ms`, for an end of a period. A duration such as `2h` then means that long ago."""
    with contextlib.suppress(ValueError):
        return max(clock_ms() - parse_duration_ms(text), 1)
    return parse_time_ms(text)


def is_relative_time(text: str) -> bool:
    """Return whether a valid time counts from the moment at which it is parsed, like `now` and `5 min ago`."""
    text = _normalize(text)
    return text.lower() == "now" or _RELATIVE.fullmatch(text) is not None


def _normalize(text: str) -> str:
    if len(text) > _MAX_CHARACTERS:
        raise UnrecognizedTime
    return _AGE_SUFFIX.sub("", " ".join(text.translate(_PASTED_CHARACTERS).split()))


def _parse_any_form(text: str, zone: tzinfo | None) -> int:
    """Parse a normalized string. The message of a ValueError continues a sentence that begins with the string."""
    if _UNIX_SECONDS.fullmatch(text):
        return int(Decimal(text[1:]) * 1000)
    now = (_EPOCH + timedelta(milliseconds=clock_ms())).astimezone(zone)
    if text.lower() == "now":
        moment = now
    elif match := _RELATIVE.fullmatch(text):
        moment = _parse_relative(match["past"] or match["future"], -1 if match["past"] else 1, now, zone)
    else:
        moment = _parse_absolute(text, now, zone)
    return (moment - _EPOCH) // timedelta(milliseconds=1)


def _parse_relative(amounts: str, sign: int, now: datetime, zone: tzinfo | None) -> datetime:
    """Add amounts such as `1 month 2 days` to `now`. Months and years follow the calendar, and a day has 24 hours."""
    matches = list(_AMOUNT.finditer(amounts))
    if "".join(match[0] for match in matches) != amounts:
        raise UnrecognizedTime
    months = 0
    duration_ms = 0
    for match in matches:
        count = match["count"] or "1"
        unit = match["unit"].lower()
        if unit not in _UNITS:
            unit = unit.removesuffix("s")
        if match["unit"] == "M":
            raise ValueError("is ambiguous, because `M` can mean minutes or months. Write `min` or `months`")
        if unit in _UNITS:
            duration_ms += round(Decimal(count) * parse_duration_ms(f"1{_UNITS[unit]}"))
        elif unit in _UNIT_MONTHS and count.isdigit():
            months += int(count) * _UNIT_MONTHS[unit]
        else:
            raise UnrecognizedTime

    if months:
        year, month_index = divmod(now.year * 12 + now.month - 1 + sign * months, 12)
        _check_year(year)
        # As in PostgreSQL, one month before 31 March is the last day of February.
        _, last_day = calendar.monthrange(year, month_index + 1)
        wall_time = now.replace(year, month_index + 1, min(now.day, last_day), tzinfo=None)
        now = _localize(wall_time, zone)
    return now.astimezone(UTC) + timedelta(milliseconds=sign * duration_ms)


def _parse_absolute(text: str, now: datetime, user_zone: tzinfo | None) -> datetime:
    _check_language(text)
    day_fields, rest = _split_day(text)
    if _may_be_range(rest, has_day_word="word" in day_fields):
        raise ValueError(
            "is ambiguous, because it can be a range. Write one time as hh:mm, and a space before an offset"
        )
    if _HOUR_WITH_OFFSET.fullmatch(rest):
        raise ValueError(f"is ambiguous, because `{rest[3:]}` can be the minutes or a UTC offset. Write hh:mm")
    match = next(filter(None, (form.fullmatch(rest) for form in _CLOCK_FORMS)), None)
    if match is None:
        raise UnrecognizedTime
    if _may_be_name_suffix(match) and not _ISO_BASIC_WITH_OFFSET.fullmatch(text):
        raise ValueError(
            f"is ambiguous, because `{match['offset']}` can be a UTC offset or a part of a name. Write a space before "
            "an offset"
        )
    clock_fields = match.groupdict("")
    if day_fields.get("word") and not clock_fields["hour"]:
        raise UnrecognizedTime(f'is a whole day. Add the time of day, as in "{day_fields["word"]} 14:00"')

    zone_name = clock_fields["zone"]
    offset_zone = _parse_offset(clock_fields["offset"]) if clock_fields["offset"] else None
    is_abbreviation = _ABBREVIATION.fullmatch(zone_name) and zone_name.upper() not in _UTC_NAMES
    zone = _load_zone(zone_name) if zone_name and not is_abbreviation else user_zone
    day_zone = offset_zone or zone
    if is_abbreviation and not offset_zone:
        # The user's own day is near enough to find the offset, which then decides which day is today.
        day_zone = next(iter(_list_abbreviated_zones(now.replace(tzinfo=None), zone_name, user_zone)), user_zone)
    wall_time = datetime.combine(_build_day(day_fields, now.astimezone(day_zone).date()), _build_clock(clock_fields))

    if not (offset_zone or is_abbreviation):
        return _localize(wall_time, zone)
    if is_abbreviation:
        zones = _list_abbreviated_zones(wall_time, zone_name, user_zone)
    else:
        zones = [_get_fixed_zone(moment) for moment in _list_moments(wall_time, zone)]
    if offset_zone and zone_name and offset_zone not in zones:
        raise ValueError(f"contradicts itself, because `{zone_name}` does not have this UTC offset at that time")
    return wall_time.replace(tzinfo=offset_zone or _get_only_zone(zone_name, zones))


# --- the day and the time of day


def _split_day(text: str) -> tuple[dict[str, str], str]:
    """Return the fields of the day, and the rest, which starts with a separator. Without a day, it is today."""
    weekday = _WEEKDAY.match(text)
    text = text[weekday.end() :] if weekday else text
    if _YEAR_NOT_FIRST.fullmatch(text):
        raise ValueError("is ambiguous, because countries order the day and the month differently. Write YYYY-MM-DD")

    for form in _DAY_FORMS:
        if match := form.match(text):
            fields = match.groupdict("") | {"weekday": weekday["weekday"] if weekday else ""}
            rest = text[match.end() :]
            if fields.get("year") == "" and (number := _YEAR_OR_HOUR.match(rest)):
                raise ValueError(
                    f"is ambiguous, because `{number[1]}` can be a year or an hour. Write YYYY-MM-DD hh:mm"
                )
            if fields.get("year") == "" and (late_year := _LATE_YEAR.search(rest)):
                fields["year"] = late_year[1]
                rest = rest[: late_year.start()] + rest[late_year.end() :]
            return fields, rest

    clock, _, last_word = text.rpartition(" ")
    word, clock = (last_word, clock) if last_word.lower() in _DAY_WORDS else ("today", text)
    # Without a day, `10-15` and `1015` could be anything.
    if weekday or not re.match(r"[0-9]{1,2}(?::| ?[apAP]\.?[mM])", clock):
        raise UnrecognizedTime
    return {"word": word}, f" {clock}"


def _check_language(text: str) -> None:
    """Explain why the output of `date` in another locale is refused. Its names collide: `mar` can be Tuesday."""
    word = _DATE_WORD.search(text)
    if word is None or (word.start() and word[0].isascii()):
        return
    if not re.fullmatch(_match_names((*_WEEKDAYS, *_MONTHS, *_DAY_WORDS)), word[0].lower()):
        raise ValueError(
            f"is not a time, because `{word[0]}` is not the English name of a day or a month. Write YYYY-MM-DD hh:mm, "
            "or use `date -Iseconds`"
        )


def _may_be_range(clock: str, *, has_day_word: bool) -> bool:
    """Return whether the part after a hyphen could be a later time of day, instead of a UTC offset or the minutes."""
    match = _CLOCK_RANGE.fullmatch(clock)
    # After a date, `10-15` is the form of file names.
    if match is None or not (match[2] or has_day_word):
        return False
    hour, minute, end_hour, end_minute = map(int, match.groups("0"))
    return (hour, minute) < (end_hour, end_minute) <= (24, 0)


def _may_be_name_suffix(clock: re.Match[str]) -> bool:
    """Return whether the UTC offset of a time of day could be a counter or a process id in a file name."""
    if not (clock["offset"] or "").startswith("-"):
        return False
    before = clock.string[: clock.start("offset")]
    if before.upper().endswith((" ", "UTC", "GMT")):
        return False
    # `date -Ihours` has its only colon in the offset.
    colon_part = before[1:] if clock.groupdict().get("minute") else clock["offset"]
    return before.startswith(("_", "-")) or ":" not in colon_part


def _build_day(fields: dict[str, str], today: date) -> date:
    if word := fields.get("word"):
        day = today + timedelta(days=_DAY_WORDS[word.lower()])
    else:
        month = int(fields["month"]) if fields["month"].isdigit() else _find_name(_MONTHS, fields["month"]) + 1
        if not 1 <= month <= len(_MONTHS):
            raise ValueError(f"does not exist, because there is no month {month}. Write YYYY-MM-DD")
        day_number = int(fields["day"])
        # Backups are in the past, so a day without a year is the most recent one.
        recent_year = today.year if (month, day_number) <= (today.month, today.day) else today.year - 1
        year = int(fields["year"] or recent_year)
        _check_year(year)
        _, last_day = calendar.monthrange(year, month)
        if not 1 <= day_number <= last_day:
            raise ValueError(f"does not exist, because {_MONTHS[month - 1].title()} {year} has {last_day} days")
        day = date(year, month, day_number)

    if fields.get("weekday") and _find_name(_WEEKDAYS, fields["weekday"]) != day.weekday():
        raise ValueError(f"contradicts itself, because {day} is a {_WEEKDAYS[day.weekday()].title()}")
    return day


def _find_name(names: tuple[str, ...], abbreviation: str) -> int:
    return next(index for index, name in enumerate(names) if name.startswith(abbreviation.lower()))


def _check_year(year: int) -> None:
    # A conversion between time zones would overflow in the last year of the calendar.
    if not 1970 <= year < 9999:
        raise OverflowError


def _build_clock(fields: dict[str, str]) -> time:
    hour, minute, second = (int(fields.get(name) or 0) for name in ("hour", "minute", "second"))
    if half := fields.get("half"):
        if not 1 <= hour <= 12:
            raise ValueError("does not exist, because AM and PM follow an hour from 1 to 12")
        hour = hour % 12 + (12 if half.lower() == "p" else 0)
    if hour > 23 or minute > 59 or second > 59:
        raise ValueError("does not exist, because a time of day is between 00:00:00 and 23:59:59")
    microsecond = int(fields.get("fraction", "").ljust(6, "0")[:6])
    return time(hour, minute, second, microsecond)


# --- time zones. None stands for the zone of this process.


def _parse_offset(text: str) -> timezone:
    match = _OFFSET.fullmatch(text)
    if match is None:
        raise UnrecognizedTime
    sign, hours, minutes, seconds = match.groups("0")
    offset = timedelta(hours=int(hours), minutes=int(minutes), seconds=int(seconds)) * (-1 if sign == "-" else 1)
    if not timedelta(hours=-12) <= offset <= timedelta(hours=14):
        raise ValueError(f"does not exist, because no time zone has the UTC offset {text}")
    return timezone(offset)


def _load_zone(name: str) -> tzinfo:
    try:
        return UTC if name.upper() in _UTC_NAMES else ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise _build_unknown_zone_error(name) from None


def _build_unknown_zone_error(name: str) -> ValueError:
    # An ordinary word after a date is more likely a part of a label.
    error_type = ValueError if name.isupper() or "/" in name else UnrecognizedTime
    return error_type(
        f"is not a time, because no time zone is called `{name}` at that time. Write a UTC offset such as +01:00, or a "
        "name such as Europe/Rome"
    )


def _list_moments(wall_time: datetime, zone: tzinfo | None) -> list[datetime]:
    """Return the moments at which the clocks of a zone show a time: none if they skip it, and two if they repeat it."""
    utc_times = {wall_time.replace(tzinfo=zone, fold=fold).astimezone(UTC) for fold in (0, 1)}
    moments = (utc_time.astimezone(zone) for utc_time in sorted(utc_times))
    return [moment for moment in moments if moment.replace(tzinfo=None) == wall_time]


def _localize(wall_time: datetime, zone: tzinfo | None) -> datetime:
    moments = _list_moments(wall_time, zone)
    if not moments:
        raise ValueError("does not exist, because a clock change skipped that time. Add a UTC offset, such as +01:00")
    if len(moments) > 1:
        offsets = " or ".join(f"{moment:%:z}" for moment in moments)
        raise ValueError(f"is ambiguous, because a clock change repeated that time. Add a UTC offset: {offsets}")
    return moments[0]


def _get_fixed_zone(moment: datetime) -> timezone:
    return timezone(moment.utcoffset() or timedelta())


def _list_abbreviated_zones(wall_time: datetime, abbreviation: str, user_zone: tzinfo | None) -> list[timezone]:
    """Return the UTC offsets that an abbreviation such as `CST` can mean. Its meaning in the user's own zone wins."""
    abbreviation = abbreviation.upper()

    def list_named_moments(zone: tzinfo | None) -> list[datetime]:
        return [moment for moment in _list_moments(wall_time, zone) if (moment.tzname() or "").upper() == abbreviation]

    moments = list_named_moments(user_zone)
    if not moments:
        seasons = [wall_time.replace(month=month, day=1) for month in (1, 7)]
        for zone in _load_all_zones():
            if any((zone.tzname(moment) or "").upper() == abbreviation for moment in (wall_time, *seasons)):
                # People also write `CET` or `EST` for the summer time of such a zone.
                is_summer = (zone.dst(wall_time) or timedelta()) > timedelta()
                moments += list_named_moments(zone) or (_list_moments(wall_time, zone) if is_summer else [])
    return sorted({_get_fixed_zone(moment) for moment in moments}, key=lambda zone: zone.utcoffset(None))


@cache_once()
def _load_all_zones() -> list[ZoneInfo]:
    return [ZoneInfo(name) for name in available_timezones()]


def _get_only_zone(abbreviation: str, zones: list[timezone]) -> timezone:
    if not zones:
        raise _build_unknown_zone_error(abbreviation)
    if len(zones) > 1:
        offsets = " or ".join(f"{_EPOCH.astimezone(zone):%:z}" for zone in zones)
        raise ValueError(f"is ambiguous, because `{abbreviation}` can mean {offsets}. Write the UTC offset instead")
    return zones[0]
