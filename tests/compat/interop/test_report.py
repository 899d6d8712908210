"""The page rendered by tests/compat/interop/report.py shows the round-trip results."""

from collections import Counter

from quiesce_core.records.differences import Difference
from tests.compat.interop.report import render_page
from tests.compat.interop.round_trip import RoundTripResult


def test_report_page_lists_the_results() -> None:
    # 13 and 11 are the files' exporter versions.
    good = RoundTripResult(
        "good.json", "3.2.34", 13, records=1_234, changed={"#1:1"}, limits=Counter(versions=9, policies=2)
    )
    bad = RoundTripResult("bad.json", "2.1", 11, refused="no", unexplained_count=3)
    bad.changed_by_quiesce = [Difference("class", "A", "", "{}", None)]
    text = render_page([good, bad], "3.2.49")
    assert "with OrientDB 3.2.49." in text
    assert (
        "| Quiesce | OrientDB changed | by its limits | not explained | back |\n|---|---|---|---|---|---|---|---|---|\n"
        in text
    )
    assert "| `good.json` | 3.2.34 | 13 | 1,234 | 0 | 1 | policies 2 | 0 | 0 |\n" in text
    assert "| `bad.json` | 2.1 | 11 | 0 | 1 | refused | – | 3 | 0 |\n" in text
    assert "| versions | 9 |" in text
    assert "| empty-binary | 0 |" in text
    assert (good.whole, bad.whole) == (True, False)
