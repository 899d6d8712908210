"""The search of the site finds a page from a reader's own words. New readers have typed those for the runbooks."""

import subprocess
import sys
from urllib.parse import quote

import pytest
from playwright.sync_api import sync_playwright

from dev.harness.paths import ROOT, program

_QUERIES_BY_PAGE = {
    "runbooks/disk-full": ["low disk space", "volume 97% full writes fail"],
    "runbooks/failover": ["main location lost", "promote passive copy"],
    "runbooks/key-leaked": ["recovery-kit.toml pushed to public git", "rotate recovery kit"],
    "runbooks/majority-lost": ["two of three servers destroyed", "lost quorum"],
    "runbooks/node-lost": ["replaced disk blank service won't start", "replace failed SSD"],
    "runbooks/ransomware": ["attacker root on all servers backups deleted"],
    "runbooks/repository-damaged": ["bit rot S3", "corrupt backup"],
    "runbooks/site-lost": ["server room burnt down", "lost all servers and admin workstation"],
    "runbooks/wrong-data": ["undo bad migration"],
    "guide/grpc": ["trigger snapshot grpc"],
    "guide/kubernetes": ["helm chart"],
    "guide/restore": ["point-in-time restore"],
    "guide/retention": ["retention"],
    "sql": ["sql index"],
}


# Beside other tests, a build from nothing takes minutes. So this updates the site of `make docs`, which CI runs first.
@pytest.mark.timeout(900)
@pytest.mark.long
def test_page_is_among_the_first_three_results() -> None:
    chromium = program("chromium", "Debian's package chromium")
    site = ROOT / "build" / "site"
    sphinx = [sys.executable, "-m", "sphinx", "--quiet", "--doctree-dir", "build/doctrees"]
    subprocess.run([*sphinx, "docs", site], cwd=ROOT, check=True)
    wrong_results = {}
    with sync_playwright() as playwright:
        tab = playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox"]).new_page()
        for page, queries in _QUERIES_BY_PAGE.items():
            for query in queries:
                tab.goto(f"{site.as_uri()}/search.html?q={quote(query)}")
                tab.locator("ul.search a").nth(2).wait_for()
                links = [link.get_attribute("href") or "" for link in tab.locator("ul.search a").all()[:3]]
                if not any(link.startswith(f"{page}.html") for link in links):
                    wrong_results[query] = links
    assert wrong_results == {}
