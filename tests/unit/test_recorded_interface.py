"""Configuration files and scripts that were written for the last recorded version still work."""

from tests.compat.upgrade.interface import RECORDED_INTERFACE, describe_interface


def test_settings_reasons_and_exit_codes_are_kept() -> None:
    recorded_lines = set(RECORDED_INTERFACE.read_text().splitlines())
    assert recorded_lines
    assert recorded_lines - set(describe_interface()) == set()
