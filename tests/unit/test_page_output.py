"""The tests of pages ignore what differs between runs, and notice other differences."""

import pytest

from tests.support.pages.output import find_missing, record
from tests.support.pages.steps import steps


@pytest.mark.parametrize(
    ("shown", "real"),
    [
        ("Snapshot 20260101T020304Z-00ab12: 900 B in 80 ms", "Snapshot 20270101T020304Z-123456: 1.2 KiB in 1 min 3 s"),
        ("1  leader    local-12345678  2 pages", "3  follower  local-abcdefab  1 page"),
        ("to 2026-01-01 02:03:04+00 [...] end", "to 2027-02-02 12:13:14-05:30 and so on, end"),
    ],
)
def test_variable_values_are_masked(shown: str, real: str) -> None:
    assert not find_missing([shown], real)


@pytest.mark.parametrize(
    ("shown", "real"),
    [
        ("0 differences", "3 differences"),
        ("|0 |20 |", "|0 |21 |"),
        ("is complete", "is complete: no"),
        ("1 up\n2 up", "1 up"),
    ],
)
def test_other_result_is_noticed(shown: str, real: str) -> None:
    assert find_missing(shown.splitlines(), real)


def test_recording_completes_drafts_and_marks_omissions() -> None:
    output = "Started.\nTook 3 s. Next: rest.\n"
    assert record(["*"], output) == output.splitlines()
    assert record(["Took …"], output) == ["Took 3 s. Next: rest.", "[...]"]
    assert record(["Took 1 s. [...]"], output) == ["Took 3 s. [...]"]
    assert record([], output) == []


def test_command_may_have_several_lines_and_a_comment() -> None:
    first, second = steps("```console\n$ a \\\n  b  # why\nout\n$ c\n```\n")
    assert (first.text, first.expected, second.text, second.expected) == ("a b", ("out",), "c", ())


def test_block_to_paste_expects_only_the_text_block_that_follows_it_directly() -> None:
    page = "```bash\na\nb\n```\n\n```text\nout\n```\n\n```bash\nc\n```\n\nA file:\n\n```text\nother\n```\n"
    assert [(step.text, step.expected) for step in steps(page)] == [("a\nb\n", ("out",)), ("c\n", ())]
