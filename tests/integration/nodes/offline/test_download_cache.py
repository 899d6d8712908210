"""The restore's download cache returns the repository's bytes, and is evicted when the store needs the space."""

import os
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from dev.harness.s3_server import S3Server
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.storage import storage
from quiesce_node.offline import download_cache
from quiesce_node.offline.download_cache import DownloadCache

pytestmark = pytest.mark.xdist_group("s3")
PACK = storage.format_pack_name("ab" * 32)


@pytest.fixture
def repository(s3: S3Server) -> Repository:
    return open_repository(s3.address(os.urandom(8).hex()), create=True)


def test_any_range_is_right_after_attempts_with_other_ranges(repository: Repository, tmp_path: Path) -> None:
    random = Random(1)
    data = random.randbytes(1_000)
    repository.objects.put_if_absent(PACK, data)
    for _ in range(20):
        with closing(DownloadCache(tmp_path / "downloads")) as cache:
            objects = cache.attach(repository).objects
            for _ in range(4):
                offset = random.randrange(1_000)
                length = random.randrange(1, 200)
                assert objects.get_range(PACK, offset, length) == data[offset : offset + length]
        piece = random.choice(sorted(tmp_path.glob("downloads/*/*")))
        piece.write_bytes(bytes(piece.stat().st_size))


def test_replaced_change_file_is_downloaded_again(repository: Repository, tmp_path: Path) -> None:
    name = f"{storage.CHANGES}/c1/000000000/1.changes"
    for content in (b"first", b"other"):
        repository.objects.replace(name, content)
        with closing(DownloadCache(tmp_path / "downloads")) as cache:
            objects = cache.attach(repository).objects
            assert list(objects.list_objects(storage.CHANGES))
            assert objects.get(name) == content
    assert len(list(tmp_path.glob("downloads/*/*"))) == 2


def test_cache_is_evicted_on_a_full_disk(
    repository: Repository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository.objects.put_if_absent(PACK, b"content")
    with closing(DownloadCache(tmp_path / "downloads")) as cache:
        objects = cache.attach(repository).objects
        objects.get_range(PACK, 0, 3)
        assert list(tmp_path.glob("downloads/*/*"))
        monkeypatch.setattr(download_cache, "MIN_FREE_BYTES", 1 << 60)
        cache.evict_for_space()
        assert objects.get_range(PACK, 3, 4) == b"tent"
    assert not list(tmp_path.glob("downloads/*/*"))
