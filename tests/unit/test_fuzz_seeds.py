"""The fuzz targets accept their seeds. These include each input with which a target has ever failed."""

import importlib

import pytest

from tests.robustness.fuzz import TARGETS


@pytest.mark.parametrize("name", TARGETS)
def test_fuzz_target_accepts_its_seeds(name: str) -> None:
    target = importlib.import_module(f"tests.robustness.fuzz.{name}")
    for seed in (b"", *target.SEEDS):
        target.check(seed)
