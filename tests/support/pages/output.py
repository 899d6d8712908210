"""Compares the output that a page shows with real output, and records it.

A page shows real ids, times, sizes and counters. The comparison masks them, because they differ in each run.
"""

import re
from collections.abc import Sequence

# Stands for lines, or for a part of a line, that the page leaves out.
OMISSION = "[...]"
# Only in drafts: recording replaces the first with all output, and the second with the rest of a line.
ALL_LINES = "*"
DRAFT_GAP = "…"

_NUMBER = r"\d+(?:[,.]\d+)*"
_TIME_OF_DAY = r"\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:Z|[+-]\d\d(?::\d\d)?)?"
_DURATION = rf"{_NUMBER} (?:ms|s|min|h|d)\b"
# What may differ between runs. The first pattern that fits a text decides what may stand in its place.
_MASKS = {
    "timed_id": r"\d{8}T[\d.]+Z(?:-[0-9a-f]+)?",
    "time": rf"(?:\d{{4}}-\d\d-\d\d(?:[ T]{_TIME_OF_DAY})?|\b{_TIME_OF_DAY})",
    "id": r"(?<![^\W_])[0-9a-f]{6,}(?![^\W_])",
    "duration": rf"{_DURATION}(?: {_DURATION})*",
    "size": rf"{_NUMBER} (?:[KMGT]i)?B\b",
    "role": r"\b(?:leader|follower)\b",
    "rule": r"-{3,}",
    "number": _NUMBER,
}
# Numbers that are the result of a command: counts of records, exit codes, and cells of the console's tables.
_RESULT = rf"{_NUMBER} (?:equal|record|difference|conflict)|exit code \d+|(?<=\|) ?{_NUMBER}(?= ?\|)"
_TOKEN = re.compile("|".join([_RESULT, *(f"(?P<{name}>{mask})" for name, mask in _MASKS.items()), r"s\b", "."]))


def _to_pattern(text: str) -> str:
    # Columns vary in width, and a masked number may need the singular.
    special = {" ": r"\s*", "|": r"\s*\|\s*", "s": "s?", DRAFT_GAP: ".*"}
    tokens = _TOKEN.finditer(" ".join(text.split()))
    return "".join(
        _MASKS[token.lastgroup] if token.lastgroup else special.get(token[0]) or re.escape(token[0]) for token in tokens
    )


def _match_line(shown: str, line: str) -> str | None:
    """Return a real line with the omissions of the shown line; None if they differ."""
    pattern = ".*?".join(f"({_to_pattern(part)})" for part in shown.split(OMISSION))
    if not line.strip() or not (match := re.fullmatch(rf"\s*{pattern}\s*", line)):
        return None
    return f" {OMISSION} ".join(match.groups()).strip() if OMISSION in shown else line.rstrip()


def _assign_lines(shown: Sequence[str], lines: list[str]) -> tuple[dict[int, str], list[str]]:
    """Give each shown line a real line of its own. Return these by their numbers, and the shown lines without one."""
    assigned: dict[int, str] = {}
    missing = []
    for shown_line in shown:
        if shown_line.strip() in ("", OMISSION, ALL_LINES):
            continue
        matches = {
            n: text for n, line in enumerate(lines) if n not in assigned and (text := _match_line(shown_line, line))
        }
        if matches:
            assigned[min(matches)] = matches[min(matches)]
        else:
            missing.append(shown_line)
    return assigned, missing


def find_missing(shown: Sequence[str], output: str) -> list[str]:
    """Return the shown lines that the output lacks. Their order is free, because any node may be the leader."""
    return _assign_lines(shown, output.splitlines())[1]


def record(shown: Sequence[str], output: str) -> list[str]:
    """Return the real lines for the shown ones."""
    lines = [line.rstrip() for line in output.strip("\n").splitlines()]
    if ALL_LINES in shown:
        return lines
    assigned, _ = _assign_lines(shown, lines)
    recorded = [assigned[number] for number in sorted(assigned)]
    is_excerpt = 0 < len(recorded) < sum(map(bool, lines))
    return [*recorded, OMISSION] if is_excerpt and not recorded[-1].endswith(OMISSION) else recorded
