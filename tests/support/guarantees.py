"""Lists the tests of each promise in docs/promises.md, from their markers. With `--check`, it changes nothing.

Both fail if a promise has no scenario in `make test`, or concerns a fault that no scenario of `.ci/run` causes.
"""

from __future__ import annotations

import contextlib
import io
import re
import sys
from collections.abc import Collection, Iterator
from typing import NamedTuple

import pytest

from scripts.harness.paths import ROOT

PAGE = ROOT / "docs" / "promises.md"
_GENERATED = "<!-- `make generate` writes the rest of this page. -->\n"
# All other promises say what holds after a fault or an attack.
_WITHOUT_FAULT = ("P2", "P6", "P7", "P10", "P18")
_COMMANDS = QUICK, CI, ALL = "make test", ".ci/run", "make test-all"


class Proof(NamedTuple):
    """A test of a promise. `command` is the quickest one that runs it."""

    promise: str
    command: str
    path: str
    name: str
    fault: str


class _Collector:
    def __init__(self) -> None:
        self.proofs: set[Proof] = set()

    def pytest_itemcollected(self, item: pytest.Function) -> None:
        if any(item.get_closest_marker(name) for name in ("skip", "xfail")):
            return
        path = str(item.path.relative_to(ROOT / "tests"))
        command = QUICK if path.startswith(("unit/", "integration/", "e2e/promises/")) else CI
        if item.get_closest_marker("long"):
            command = ALL
        for node, mark in item.iter_markers_with_node("promise"):
            name, fault = item.originalname if node is item else "", mark.kwargs.get("fault", "")
            self.proofs |= {Proof(promise, command, path, name, fault) for promise in mark.args}


def collect_proofs() -> set[Proof]:
    """Ask pytest for the markers, because a parameter or a module may have one, too."""
    files = [str(path) for path in (ROOT / "tests").rglob("test_*.py") if "mark.promise" in path.read_text()]
    collector = _Collector()
    with contextlib.redirect_stdout(io.StringIO()) as output:
        code = pytest.main(["--collect-only", *files], plugins=[collector])
    if code:
        sys.exit(output.getvalue())
    return collector.proofs


def find_gaps(promises: Collection[str], proofs: Collection[Proof]) -> Iterator[str]:
    """Yield a message for each promise that lacks a scenario, and for each marker with an unknown id."""
    yield from (
        f"{proof.path}: there is no promise {proof.promise}" for proof in proofs if proof.promise not in promises
    )
    for promise in promises:
        scenarios = [proof for proof in proofs if proof.promise == promise and proof.path.startswith("e2e/")]
        if not any(proof.command == QUICK for proof in scenarios):
            yield f"{promise} has no scenario in `{QUICK}`: add one to tests/e2e/promises"
        if promise not in _WITHOUT_FAULT and not any(proof.fault and proof.command != ALL for proof in scenarios):
            yield f"{promise} has no scenario with a fault in `{CI}`: add one with `fault=`, and without `long`"


def render_tests(promise: str, proofs: Collection[Proof]) -> str:
    rows: dict[tuple[str, str], str] = {}
    for proof in sorted(proofs, key=lambda proof: (_COMMANDS.index(proof.command), proof)):
        if proof.promise == promise:
            link = f"[{proof.name.removeprefix('test_').replace('_', ' ') or proof.path}](../tests/{proof.path})"
            rows.setdefault((proof.path, proof.name), f"| {link} | {proof.fault} | `{proof.command}` |\n")
    return f"\n### {promise}\n\n| test | fault | runs in |\n|---|---|---|\n{''.join(rows.values())}"


def main() -> None:
    text, marker, old_lists = PAGE.read_text().partition(_GENERATED)
    promises, proofs = re.findall(r"(?m)^\| \[(P\d+)\]", text), collect_proofs()
    if gaps := list(find_gaps(promises, proofs)):
        sys.exit("\n".join(gaps))
    lists = "".join(render_tests(promise, proofs) for promise in promises)
    if "--check" not in sys.argv:
        PAGE.write_text(text + marker + lists)
    elif lists != old_lists:
        sys.exit("docs/promises.md is stale: run `make generate`")


if __name__ == "__main__":
    main()
