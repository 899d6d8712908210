"""Which texts abbreviate a snapshot id."""

import pytest

from quiesce.errors import AmbiguousId
from quiesce_core.snapshot.short_ids import expand_id, is_short_snapshot_id

FULL_ID = "20261123T104502Z-3fa9c1"


def test_each_prefix_of_at_least_four_characters_is_a_short_id() -> None:
    for text in (FULL_ID[:-1], "3fa9c1"):
        for length in range(len(text) + 1):
            prefix = text[:length]
            assert is_short_snapshot_id(prefix) == (length >= 4)
            assert expand_id(prefix, [FULL_ID]) == (FULL_ID if length >= 4 else prefix)


@pytest.mark.parametrize("text", [FULL_ID, "latest", "2026-11-23", "10:45", "1234.5", "./3fa9c1", "3fa9c1.snapshot"])
def test_times_positions_and_paths_are_not_short_ids(text: str) -> None:
    assert not is_short_snapshot_id(text)


def test_text_that_starts_one_id_and_the_random_part_of_another_is_ambiguous() -> None:
    with pytest.raises(AmbiguousId, match=f"20270101T000000Z-202611, {FULL_ID}"):
        expand_id("202611", [FULL_ID, "20270101T000000Z-202611"])


def test_exact_id_wins_over_longer_ones() -> None:
    assert expand_id("nightly-1", ["nightly-1", "nightly-10"]) == "nightly-1"
