"""The pages in docs/: links lead to existing headings, and the reader of console examples finds each command."""

import re
from pathlib import Path

import pytest

from tests.paths import EXAMPLES, ROOT
from tests.scenarios.console import Step, program, steps, with_ports

PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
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


@pytest.mark.parametrize("language", ["go", "java"])
def test_the_guide_shows_the_programs_that_the_tests_run(language: str) -> None:
    page = (ROOT / "docs/guide/other-languages.md").read_text()
    sources = "".join(path.read_text() for path in sorted((EXAMPLES / language).rglob(f"*.{language}")))
    blocks = re.findall(rf"^```{language}\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    assert blocks
    assert [part for block in blocks for part in block.split("\n\n") if part.strip() not in sources] == []


def test_the_first_program_in_go_is_short() -> None:
    assert len((EXAMPLES / "go/first/main.go").read_text().splitlines()) <= 60


GUIDE = """
```sh
make demo
```

```console
$ quiesce up
It … serves
$ quiesce nodes
```

```python
print(1)
```
"""


def test_commands_and_programs_are_extracted_in_order() -> None:
    assert list(steps(GUIDE)) == [
        Step("console", "quiesce up", ("It … serves",)),
        Step("console", "quiesce nodes"),
        Step("python", "print(1)\n"),
    ]


def test_expected_output_matching_ignores_spacing() -> None:
    step = Step("console", "x", ("ID  ADDRESS … ROLE", "exit code 20"))
    assert step.missing("ID   ADDRESS          ROLE  LAG\nexit code 20\n") == []
    assert step.missing("ID   ADDRESS\nexit code 2\n") == ["ID  ADDRESS … ROLE", "exit code 20"]
    assert Step("console", "x", ("a.c",)).missing("abc") == ["a.c"]


def test_the_examples_of_a_page_are_one_program() -> None:
    page = "```python\na = 1\n```\ntext\n```python\nprint(a, '…')  # 1 …\n```\n"
    assert program(page) == Step("python", "a = 1\n\nprint(a, '…')  # 1 …\n", ("1 …",))


def test_the_first_program_is_short() -> None:
    assert len(program((ROOT / "README.md").read_text()).text.splitlines()) <= 15


def test_ports_are_replaced() -> None:
    ports = {"71": 25100, "72": 25200}
    assert with_ports("quiesce up", ports) == "quiesce up --first-port 25100"
    assert with_ports("quiesce up --data restored", ports) == "quiesce up --data restored"
    assert with_ports("x --cluster 127.0.0.1:7101,127.0.0.1:7203", ports) == (
        "x --cluster 127.0.0.1:25101,127.0.0.1:25203"
    )
