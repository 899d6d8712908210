"""Prints one line that says which tests were skipped, and why: `python -m tests.support.skipped JUNIT_REPORT...`."""

import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from xml.etree import ElementTree as ET


def summarize_skips(reports: Iterable[Path]) -> str:
    """Return the number of skipped tests for each reason, the most frequent reason first."""
    counts = Counter(
        " ".join(skip.get("message", "").split())
        for report in reports
        for skip in ET.parse(report).iter("skipped")  # noqa: S314 - pytest wrote it
        if skip.get("type") != "pytest.xfail"
    )
    if not counts:
        return "No test was skipped."
    return f"Skipped {counts.total()}: " + "; ".join(f"{reason} ({count})" for reason, count in counts.most_common())


if __name__ == "__main__":
    print(summarize_skips(map(Path, sys.argv[1:])))
