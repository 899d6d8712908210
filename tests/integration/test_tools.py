"""No test is skipped in silence."""

import sys
from pathlib import Path
from unittest import SkipTest

import pytest

from dev.harness.paths import program
from dev.scripts import install_tools
from tests.support.guarantees import ALL, CI, QUICK, Proof, find_gaps
from tests.support.shards import run_shards


@pytest.mark.parametrize(("ci", "outcome"), [("", SkipTest), ("true", FileNotFoundError)])
def test_missing_tool_fails_only_in_ci(ci: str, outcome: type[BaseException], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CI", ci)
    with pytest.raises((SkipTest, FileNotFoundError), match="needs no-such-tool") as raised:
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


def test_shards_continue_after_a_failure_and_begin_again_after_success(tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    shards = {"bad": ["-c", "exit(1)"], "good": ["-c", f"open({str(runs)!r}, 'a').write('x')"]}
    assert run_shards(shards, [], tmp_path) == run_shards(shards, [], tmp_path) == ["bad"]
    shards["bad"] = ["-c", "pass"]
    assert (run_shards(shards, [], tmp_path), runs.read_text()) == ([], "x")
    assert (run_shards(shards, [], tmp_path), runs.read_text()) == ([], "xx")


def test_promise_needs_a_quick_scenario_and_a_fault_in_ci() -> None:
    quick = Proof("P3", QUICK, "e2e/promises/a.py", "", "")
    faulty = Proof("P3", CI, "e2e/b.py", "", "a kill")
    assert not list(find_gaps(["P3"], [quick, faulty]))
    for proofs in (
        [quick],
        [faulty],
        [quick, faulty._replace(command=ALL)],
        [quick, faulty._replace(path="unit/b.py")],
        [quick, faulty, quick._replace(promise="P99")],
    ):
        assert len(list(find_gaps(["P3"], proofs))) == 1
