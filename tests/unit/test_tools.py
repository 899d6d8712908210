"""No test is skipped in silence."""

import sys
from pathlib import Path

import pytest

from scripts import install_tools
from scripts.harness.paths import program
from tests.support.skipped import summarize_skips


@pytest.mark.parametrize(("ci", "outcome"), [("", pytest.skip.Exception), ("true", pytest.fail.Exception)])
def test_missing_tool_fails_only_in_ci(ci: str, outcome: type[BaseException], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception), match="needs no-such-tool") as raised:
        program("no-such-tool", "no package")
    assert raised.type is outcome


def test_failed_installation_fails_only_in_ci(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    packages = [install_tools.Package("shell", "1", ("sh",)), install_tools.Package("absent", "1", ("no-such-tool",))]
    monkeypatch.setattr(install_tools, "PACKAGES_BY_GROUP", {"test": packages})
    monkeypatch.setattr(install_tools, "TOOLS_DIRECTORY", tmp_path)
    monkeypatch.setattr(install_tools, "CHANNEL", tmp_path.as_uri())
    monkeypatch.setattr(sys, "argv", ["install_tools", "test"])
    monkeypatch.setenv("CI", "")
    install_tools.main()
    monkeypatch.setenv("CI", "true")
    # `sh` is on the PATH, and needs no channel.
    with pytest.raises(SystemExit, match=r"Missing: absent$"):
        install_tools.main()


def test_summary_counts_skips_of_all_reports_by_reason(tmp_path: Path) -> None:
    def write_report(name: str, *reasons: str) -> Path:
        cases = "".join(f'<testcase><skipped type="pytest.skip" message="{text}"/></testcase>' for text in reasons)
        (tmp_path / name).write_text(f"<testsuites><testsuite><testcase/>{cases}</testsuite></testsuites>")
        return tmp_path / name

    reports = [write_report("unit", "needs root", "needs minio"), write_report("scenarios", "needs minio")]
    assert summarize_skips(reports) == "Skipped 3: needs minio (2); needs root (1)"
    assert summarize_skips([write_report("complete")]) == "No test was skipped."
