"""A hundred snapshots of a changing store on two sites, with random retention, copies, damage and repairs."""

from pathlib import Path
from random import Random

import pytest

from quiesce.text import DAY_MS, clock_ms
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.maintenance.copying import copy_snapshot
from quiesce_core.repository.maintenance.damage import repair_repository, report_damage
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.removal import remove_snapshot
from quiesce_core.repository.storage import storage
from tests.support.nodes.snapshots import MemoryStore, build_sample_store, take_snapshot
from tests.support.repository.contents import Bodies, overwrite_object, read_live_records, read_snapshot_records
from tests.support.sampling import EXHAUSTIVE

SNAPSHOTS = 100


def change(store: MemoryStore, random: Random) -> None:
    """Change, create or delete some records."""
    for _ in range(random.randrange(5)):
        body = None if random.random() < 0.2 else b'{"n":%d}' % random.randrange(1_000)
        store.put(random.choice((1, 2)), random.choice((3, 9)), random.randrange(3_000), body)


@pytest.mark.long
@pytest.mark.usefixtures("no_power_is_lost")
@pytest.mark.parametrize("seed", range(20 if EXHAUSTIVE else 1))
def test_each_snapshot_that_remains_restores_on_both_sites(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    store = build_sample_store(pages=3, per_page=8)
    now_ms = clock_ms()
    key = generate_key()
    create_repository(str(tmp_path / "second"), {"cluster": key}, 1)
    create_repository(str(tmp_path / "first"), {}, 1, compression="lz4")
    sites = [open_repository(tmp_path / "first"), open_repository(tmp_path / "second", key=key)]
    expected_records: dict[str, Bodies] = {}
    for number in range(SNAPSHOTS):
        change(store, random)
        snapshot_id = f"s{number:03}"
        now_ms = now_ms + DAY_MS
        take_snapshot(store, sites[0], snapshot_id)
        expected_records[snapshot_id] = read_live_records(store)
        site, other = random.sample(sites, 2)
        snapshot_ids = [manifest.snapshot_id for manifest in site.list_snapshots()]
        for chosen_id in random.sample(snapshot_ids, min(len(snapshot_ids), 2)):
            copy_snapshot(site, other, site.read_manifest(chosen_id))
        for chosen_id in random.sample(snapshot_ids, max(0, len(snapshot_ids) - random.randrange(5, 30))):
            remove_snapshot(site, chosen_id, lambda _: None, now_ms=now_ms)
        if number % 4 == 0:
            collect_garbage(site, now_ms)
        if number % 10 == 9:
            lost = random.choice(sorted(sites[0].list_packs().keys() & sites[1].list_packs()))
            overwrite_object(sites[0], storage.format_pack_name(lost), random.choice((None, b"damaged")))
            assert repair_repository(*sites, 0, now_ms).remaining_damages == []
    for site in sites:
        for _ in range(3):
            now_ms += 2 * DAY_MS
            collect_garbage(site, now_ms)
        manifests = site.list_snapshots()
        assert len(manifests) > 3
        assert any(manifest.totals.delta_pages for manifest in manifests)
        for manifest in manifests:
            assert read_snapshot_records(site, manifest.snapshot_id) == expected_records[manifest.snapshot_id]
        report = report_damage(site, 1, now_ms)
        assert (report.garbage_bytes, report.damages) == (0, [])
        # Parts of packs that are in use: docs/guide/retention.md, "Free space in the repository".
        assert report.unused_bytes < 0.75 * sum(site.list_pack_sizes().values())
