"""No setting, error reason or exit code changes by accident."""

from tests.compat.upgrade.interface import RECORDED_INTERFACE, describe_interface


def test_settings_reasons_and_exit_codes_are_kept() -> None:
    recorded_lines = set(RECORDED_INTERFACE.read_text().splitlines())
    assert recorded_lines
    broken_lines = recorded_lines - set(describe_interface())
    assert not broken_lines, "if this is intended, say in CHANGELOG.md how to move, and run `make record-baseline`"
