"""The commands of each page with a comment `test: FIXTURE` run as they stand, and print what the page shows."""

import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

import pytest

from dev.harness.paths import ROOT
from tests.support.pages.readers import Reader, open_local_reader, open_loopback_reader, open_site_reader
from tests.support.pages.steps import program

pytestmark = pytest.mark.timeout(600)
FIXTURES: dict[str, Callable[[Path], AbstractContextManager[Reader]]] = {
    "local": open_local_reader,
    "loopback": open_loopback_reader,
    "up": partial(open_local_reader, up=True),
    "s3": partial(open_local_reader, s3=True),
    "site": partial(open_site_reader, installed=False),
    "production": open_site_reader,
}
# In CI, the README and other scenarios cover the main commands of these pages.
MARKS = dict.fromkeys(("tutorial", "grpc", "membership", "monitoring"), pytest.mark.long)
PAGES = [
    pytest.param(str(page.relative_to(ROOT)), fixture, id=page.stem, marks=MARKS.get(page.stem, ()))
    for page in [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
    for fixture in re.findall(r"(?m)^<!-- test: (\w+) -->$", page.read_text())
]


@pytest.mark.parametrize(("page", "fixture"), PAGES)
def test_page(page: str, fixture: str, tmp_path: Path) -> None:
    with FIXTURES[fixture](tmp_path) as reader:
        reader.follow(page)


@pytest.mark.long
def test_client_examples_work_in_a_python_shell(tmp_path: Path) -> None:
    examples = program((ROOT / "docs/guide/client.md").read_text())
    assert examples.expected
    with open_local_reader(tmp_path, up=True) as reader:
        output = reader.type_into_python(examples.text)
    assert not examples.missing(output), output
