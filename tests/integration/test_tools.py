"""No test is skipped in silence."""

import subprocess
import sys
from pathlib import Path
from unittest import SkipTest

import pytest

from dev.harness.paths import ROOT, program
from dev.scripts import install_tools
from tests.support.guarantees import CI, LONG, QUICK, Proof, find_gaps
from tests.support.long_parts import list_parts, run_parts, select_parts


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


def test_long_parts_continue_after_a_failure_and_name_it(tmp_path: Path) -> None:
    parts = {"bad": ["-c", "exit(1)"], "good": ["-c", f"open({str(tmp_path / 'ran')!r}, 'x')"]}
    assert run_parts(parts) == ["bad"]
    assert (tmp_path / "ran").exists()


def test_long_parts_are_selected_by_name_or_area() -> None:
    parts = ["backup", "cluster-1", "cluster-2"]
    assert select_parts(parts, []) == parts
    assert select_parts(parts, ["cluster"]) == ["cluster-1", "cluster-2"]
    assert select_parts(parts, ["cluster-2", "backup"]) == ["backup", "cluster-2"]
    with pytest.raises(LookupError, match="no part `clu`"):
        select_parts(parts, ["backup", "clu"])


@pytest.mark.long
def test_long_parts_of_an_area_contain_each_of_its_long_tests_once() -> None:
    def collect(arguments: list[str]) -> list[str]:
        output = subprocess.check_output([sys.executable, *arguments, "--collect-only"], cwd=ROOT, text=True)
        return [line for line in output.splitlines() if "::" in line]

    parts = list_parts()
    sliced_tests = [test for name in select_parts(parts, ["floods"]) for test in collect(parts[name])]
    assert sliced_tests
    assert sliced_tests == collect(["-m", "pytest", "-m", "long", "tests/e2e/floods"])


def test_promise_needs_a_quick_scenario_and_a_fault_in_ci() -> None:
    quick = Proof("P3", QUICK, "e2e/promises/a.py", "", "")
    faulty = Proof("P3", CI, "e2e/b.py", "", "a kill")
    assert not list(find_gaps(["P3"], [quick, faulty]))
    for proofs in (
        [quick],
        [faulty],
        [quick, faulty._replace(command=LONG)],
        [quick, faulty._replace(path="unit/b.py")],
        [quick, faulty, quick._replace(promise="P99")],
    ):
        assert len(list(find_gaps(["P3"], proofs))) == 1
