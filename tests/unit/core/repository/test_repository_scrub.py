"""The scrub of a repository. tests/robustness/backup_histories covers packs and change files."""

from collections.abc import Iterator

from dev.harness.archives import publish_empty_snapshot
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.repository.storage.storage import ObjectInfo, format_manifest_name
from tests.robustness.backup_histories.world import DamageableObjects


class RottingBucket(DamageableObjects):
    """Its objects keep their ETags when their bytes change."""

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        return (info._replace(version="etag") for info in super().list_objects(prefix))


def test_scrub_finds_bit_rot_in_a_cached_manifest() -> None:
    bucket = RottingBucket("rotting")
    snapshot_id = publish_empty_snapshot(bucket.repository, "c", 1).snapshot_id
    compute_window(bucket.repository)
    name = format_manifest_name(snapshot_id)
    bucket.objects[name] = bucket.objects[name].replace(b"0", b"1", 1)
    assert not compute_window(bucket.repository).damaged_manifests
    bucket.scrub()
    assert snapshot_id in compute_window(bucket.repository).damaged_manifests
