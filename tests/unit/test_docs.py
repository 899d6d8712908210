"""The pages in docs/: links lead to existing headings, and generated pages and examples are up to date."""

import re
from pathlib import Path

import pytest

from dev.harness.paths import EXAMPLES, ROOT
from dev.scripts.generate_docs import render_stale_pages
from dev.scripts.limit_pages import list_numbers, render_internal_limits, render_limits
from quiesce import limits
from quiesce_coordinator.scheduling.policies import format_suggested_policy
from tests.support.pages.output import ALL_LINES, DRAFT_GAP
from tests.support.pages.steps import steps

PAGES = sorted({ROOT / "README.md", *ROOT.glob("[a-z]*/README.md"), *ROOT.glob("docs/**/*.md")})
_LINK = re.compile(r"\]\(([^)\s]+)[^)]*\)")
_HEADING = re.compile(r"^#+ +(.+)$", re.MULTILINE)


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as they are made where the pages are read."""
    texts = (re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading) for heading in _HEADING.findall(page.read_text()))
    return {re.sub(r"[^\w\- ]", "", text.lower()).strip().replace(" ", "-") for text in texts}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    wrong = []
    for link in _LINK.findall(page.read_text()):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if "://" not in link and not (target.exists() and (not anchor or anchor in anchors(target))):
            wrong.append(link)
    assert wrong == []


def test_page_suggests_the_policy_of_init_and_status() -> None:
    [command] = re.findall(r"quiesce policies create .*", (ROOT / "docs/guide/production.md").read_text())
    assert command.removesuffix(" --copy-to offsite") == format_suggested_policy()


@pytest.mark.parametrize("page", sorted(ROOT.glob("docs/runbooks/*.md")), ids=lambda page: page.stem)
def test_runbook_is_safe_to_paste(page: Path) -> None:
    text = page.read_text()
    assert re.findall(r"(?im)^\$ .*\b(?:drop|drain|delete|kill|rm)\b(?! UNNEEDED).*", text) == []


def test_shown_output_is_recorded() -> None:
    commands = [(page.name, step) for page in PAGES for step in steps(page.read_text()) if step.span]
    drafts = {name for name, step in commands if ALL_LINES in step.expected or DRAFT_GAP in "".join(step.expected)}
    assert not drafts, "run their tests in tests/e2e/pages with RECORD=1"


def test_each_decision_is_listed_once_under_its_own_number() -> None:
    listed = re.findall(r"\[(\d{4})\]\((.+?)\)", (ROOT / "docs/decisions/README.md").read_text())
    assert sorted(listed) == sorted((page.name[:4], page.name) for page in ROOT.glob("docs/decisions/0*"))
    assert len(dict(listed)) == len(listed)


def test_code_cites_only_existing_decisions() -> None:
    names = {name for page in ROOT.glob("docs/decisions/0*") for name in (page.name[:4], page.stem)}
    folders = (
        "cli",
        "client",
        "coordinator",
        "core/native/src",
        "core/quiesce_core",
        "deploy",
        "dev",
        "nodes",
        "proto",
        "tests",
    )
    dangling = [
        f"{path}: {name}"
        for folder in folders
        for path in ROOT.glob(f"{folder}/**/*")
        if path.suffix in {".py", ".rs", ".proto", ".yaml"}
        for name in re.findall(r"docs/decisions/(\d{4}[\w-]*)", path.read_text())
        if name not in names
    ]
    assert dangling == []


@pytest.mark.parametrize("language", ["go", "java"])
def test_the_guide_shows_the_programs_that_the_tests_run(language: str) -> None:
    page = (ROOT / "docs/guide/grpc.md").read_text()
    sources = "".join(path.read_text() for path in sorted((EXAMPLES / language).rglob(f"*.{language}")))
    blocks = re.findall(rf"^```{language}\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    assert blocks
    assert [part for block in blocks for part in block.split("\n\n") if part.strip() not in sources] == []


def test_generated_pages_are_up_to_date() -> None:
    assert list(render_stale_pages()) == [], "run `make generate`"


def test_limits_page_gets_its_values_from_the_code() -> None:
    assert render_limits("up to 1,000<!--RECORD_BYTES-->.") == "up to 8 MiB<!--RECORD_BYTES-->."
    with pytest.raises(SystemExit, match="RECORD_SIZE"):
        render_limits("8 MiB<!--RECORD_SIZE-->")


def test_reference_lists_every_limit() -> None:
    page = render_internal_limits()
    assert [name for name in list_numbers(limits) if f"`{name}`: " not in page] == []


# A header or an option whose secret value the shell expands or the reader types.
_SECRET_ARGUMENT = re.compile(
    r"""(?:-H|-(?:rpc-|reflect-)?header)[ =]+\\?"authorization:|--from-literal\b|--(?:token|password)[ =]"?\$"""
    r"|\bcurl .*(?:--user|-u) \S+:",
    re.IGNORECASE,
)
_AUTHORIZATION_ARGUMENT = re.compile(r"(-expand-headers )?-H 'authorization: Bearer (\$\{)?", re.IGNORECASE)


def test_no_command_has_a_secret_in_its_arguments() -> None:
    """Other users of the machine can read a command's arguments with `ps`."""
    suffixes = {".md", ".py", ".sh", ".go", ".java", ".js", ".yaml", ".txt", ".tpl", ".service"}
    files = [path for folder in ("examples", "deploy", "dev/demo") for path in (ROOT / folder).rglob("*")]
    leaks = []
    for path in {*PAGES, *files}:
        if path.suffix in suffixes and path.is_file() and "node_modules" not in path.parts:
            for line in path.read_text().splitlines():
                is_expanded_by_grpcurl = all(all(groups) for groups in _AUTHORIZATION_ARGUMENT.findall(line))
                if _SECRET_ARGUMENT.search(line) or not is_expanded_by_grpcurl:
                    leaks.append(f"{path.relative_to(ROOT)}: {line}")
    assert leaks == []
