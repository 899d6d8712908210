"""The page about benchmarks shows the stored results."""

from benchmarks import page


def test_the_page_shows_the_stored_results() -> None:
    results = page.stored()
    text = page.PAGE.read_text()
    assert page.rendered(text, results) == text, "run: .venv/bin/python -m benchmarks.page"
    assert {name: (page.FOLDER / name).read_text() for name in page.drawings(results)} == page.drawings(results)


def test_other_results_change_the_page() -> None:
    text = page.PAGE.read_text()
    results = dict(page.stored())
    results["backup-latency"] = results["backup-latency"] | {"p99_ratio": {"median": 77, "min": 7, "max": 777}}
    changed = page.rendered(text, results)
    assert "**77.00**" in changed
    assert len(changed.splitlines()) == len(text.splitlines())
