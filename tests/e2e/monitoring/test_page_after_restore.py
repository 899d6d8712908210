"""The status page of a restored cluster, whose policy is still paused, in a browser."""

import contextlib
from pathlib import Path

import pytest
from playwright.sync_api import expect

from dev.harness.archiving import CONTINUOUS_POLICY
from dev.harness.cluster import Cluster, free_ports, without_test_certificate
from tests.support.e2e.shop import Shop, open_shop
from tests.support.e2e.web import open_browser, running_web


@pytest.mark.timeout(400)
@pytest.mark.long
def test_page_offers_the_archive_of_the_lost_cluster(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        stack.enter_context(without_test_certificate())
        with open_shop(tmp_path / "lost") as lost:
            lost.insert("a")
        options = {"repository": lost.address}
        cluster = Cluster(tmp_path, size=1, await_restore=True, repositories=["offsite"], coordinator_options=options)
        shop = Shop(stack.enter_context(cluster))
        cluster.wait_until_awaiting_restore()
        shop.run("restore", "--at", "end", "--member", f"1={cluster.members[1]}")
        shop.wait_for_status(lambda status: status["archive"] and status["archive"]["earlier"])

        address = f"127.0.0.1:{free_ports(1)[0]}"
        daemons = ["--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address]
        stack.enter_context(running_web(address, tmp_path / "web.log", *daemons))
        browser = stack.enter_context(open_browser())
        # The shell has another zone than the browser.
        page = browser.new_page(timezone_id="America/St_Johns")
        expect.set_options(timeout=90_000)
        page.goto(f"http://{address}/")
        headline = page.locator(".headline")
        expect(headline).to_contain_text("Yes, to any second from")
        page.screenshot(path=tmp_path / "paused.png", full_page=True)
        expect(headline).to_have_attribute("data-level", "warn")
        assert "1 record," in shop.run_offered_restore(headline.locator(".next code").inner_text())
        printed_times = set(page.locator("time.target").all_inner_texts())
        assert printed_times
        for text in printed_times:
            shop.read_tags("--at", text, "--repository", lost.address)

        shop.run("policies", "update", CONTINUOUS_POLICY, "--copy-to", "offsite")
        shop.run("policies", "update", CONTINUOUS_POLICY, "--resume")
        expect(headline).to_have_attribute("data-level", "good")
        for name in ("offsite", "default, earlier timeline"):
            expect(page.get_by_role("row", name=name).locator("time")).to_have_count(2)
        page.screenshot(path=tmp_path / "resumed.png", full_page=True)
