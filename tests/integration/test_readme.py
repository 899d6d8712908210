"""The README has no command that CI leaves out, and no figure that the benchmarks did not measure.

tests/e2e/pages/test_pages.py runs its `bash` and `python` blocks. A test cannot run `make test` inside `make test`, so
the `make` commands stand in `sh` blocks, and `.ci/run` must run them.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

from dev.harness.paths import ROOT
from tests.support.pages.steps import section, steps

README = (ROOT / "README.md").read_text()
_BLOCK = re.compile(r"^ *(?:```|~~~)(?P<language>.*?)\n(?P<content>.*?)^ *(?:```|~~~)$", re.MULTILINE | re.DOTALL)
_FIGURE = re.compile(r"[\d,.]+(?: m?s| [kM]B|/s)")


def list_blocks(*languages: str) -> list[str]:
    return [block["content"] for block in _BLOCK.finditer(README) if block["language"] in languages]


def list_make_targets_of_ci(directory: Path) -> set[str]:
    """Run a copy of `.ci/run` with a `make` that only records its arguments, and return them."""
    shutil.copytree(ROOT / ".ci", directory / ".ci")
    log = directory / "make.log"
    (directory / ".venv" / "bin").mkdir(parents=True)
    stubs = {"make": f'echo "$@" >> "{log}"', "apt-get": "", ".venv/bin/python": ""}
    for name, script in stubs.items():
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)
    environment = {"PATH": f"{directory}{os.pathsep}{os.environ['PATH']}"}
    subprocess.run([directory / ".ci" / "run"], env=environment, check=True, timeout=60)
    return set(log.read_text().split())


def test_page_test_covers_every_block_except_the_make_commands() -> None:
    assert "\n<!-- test: loopback -->\n" in README
    programs = {step.text for step in steps(README)}
    outputs = {README[slice(*step.span)] for step in steps(README) if step.span}
    covered = {*programs, *outputs, *list_blocks("sh")}
    assert [block[0] for block in _BLOCK.finditer(README) if block["content"] not in covered] == []


def test_ci_runs_the_make_commands(tmp_path: Path) -> None:
    commands = {line.partition("#")[0].strip() for block in list_blocks("sh") for line in block.splitlines()}
    assert commands >= {"make demo", "make test"}
    assert commands - {f"make {target}" for target in list_make_targets_of_ci(tmp_path)} == set()


def test_prose_names_only_commands_of_the_blocks() -> None:
    prose = _BLOCK.sub("", README)
    commands = re.findall(r"`((?:make|quiesce|grpcurl|python|pip|uv) [^`]+)`", prose)
    blocks = "".join(list_blocks("sh", "bash"))
    assert [command for command in commands if command not in blocks] == []


def test_figures_agree_with_the_benchmark_results() -> None:
    def list_figures(page: str) -> list[list[str]]:
        """Return the figures of Quiesce and of its competitor, for each row of a table."""
        rows = [line.split("|") for line in page.splitlines() if line.startswith("|")]
        return [figures for cells in rows if (figures := _FIGURE.findall("|".join(cells[2:4])))]

    shown = list_figures(section(README, "performance"))
    measured = list_figures((ROOT / "docs/benchmarks/results.md").read_text())
    assert shown
    assert [figures for figures in shown if figures not in measured] == []
