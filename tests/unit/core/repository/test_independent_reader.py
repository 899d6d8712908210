"""A reader of repositories that was written from docs/formats alone.

If it has to change, the format has changed, and the pages in docs/formats must say so.
"""

import base64
import json
import struct
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import lz4.frame
import msgspec
import pytest
from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESSIV
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.snapshot.containers import zstd
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.contents import Bodies, read_live_records

CHUNK = 64 * 1024 + 16


def unseal(data: bytes) -> dict[str, Any]:
    """repository.md, "Sealed JSON"."""
    assert blake3(data[:13] + b"0" * 64 + data[77:]).hexdigest().encode() == data[13:77]
    document: dict[str, Any] = json.loads(data)
    return document


def keyed(key: bytes, data: bytes, length: int = 32) -> bytes:
    return blake3(data, key=key).digest(length)


class Objects:
    """repository.md, "Layout" and "Encryption"."""

    def __init__(self, root: Path, key: str) -> None:
        self.root = root
        self.keys: dict[bytes, bytes] = {}
        repository = unseal((root / "format.json").read_bytes())
        for path in root.glob("keys/*.json"):
            slot = unseal(path.read_bytes())
            salt = base64.b64decode(slot["salt"])
            wrapped = base64.b64decode(slot["master_keys"])
            if slot["passphrase"]:
                derived = Argon2id(salt=salt, length=32, iterations=3, lanes=4, memory_cost=64 * 1024).derive(
                    key.encode()
                )
            else:
                context = "quiesce repository 2026-12 generated key"
                derived = blake3(salt + key.encode(), derive_key_context=context).digest()
            with suppress(InvalidTag):
                found = msgspec.msgpack.decode(AESGCM(derived).decrypt(bytes(12), wrapped, repository["id"].encode()))
                self.keys = {one["id"]: one["key"] for one in found}

    def get(self, folder: str, name: str, end: str) -> bytes:
        """Return an object that is named after its digest."""
        plain = stored = f"{folder}/{name[:2]}/{name}.{end}"
        if self.keys:
            names = AESSIV(keyed(next(iter(self.keys.values())), b"names", 64))
            hidden = names.encrypt(bytes.fromhex(name), [folder.encode()]).hex()
            stored = f"{folder}/{hidden[:2]}/{hidden}.{end}"
        data = self.decrypt(plain, (self.root / stored).read_bytes())
        assert blake3(data).hexdigest() == name
        return data

    def decrypt(self, name: str, data: bytes) -> bytes:
        if not self.keys:
            return data
        assert data[:4] == b"QEN\x01"
        key = self.keys[data[4:12]]
        salt = data[12:44]
        rest = data[44:]
        cipher = AESGCM(keyed(keyed(key, b"content"), salt + name.encode()))
        chunks = [rest[start : start + CHUNK] for start in range(0, len(rest), CHUNK)]
        return b"".join(
            cipher.decrypt(number.to_bytes(11, "big") + bytes([number == len(chunks) - 1]), chunk, None)
            for number, chunk in enumerate(chunks)
        )


def merkle(leaves: Sequence[bytes]) -> bytes:
    """RFC 9162, section 2.1.1, with BLAKE3."""
    if len(leaves) == 1:
        return blake3(b"\0" + leaves[0]).digest()
    half = 1 << (len(leaves) - 1).bit_length() - 1
    return blake3(b"\1" + merkle(leaves[:half]) + merkle(leaves[half:])).digest()


def segment_bodies(segment: bytes) -> dict[int, bytes]:
    """snapshot.md, "Page and segment": the bodies by position in the page."""
    magic, count = struct.unpack_from(">4sI", segment)
    assert magic == b"QSG\x01"
    positions = struct.unpack_from(f">{count}H", segment, 8)
    lengths = struct.unpack_from(f">{count}I", segment, 8 + 7 * count)
    start = 8 + 11 * count
    bodies = {}
    for position, length in zip(positions, lengths, strict=True):
        bodies[position] = segment[start : start + length]
        start += length
    assert start == len(segment)
    return bodies


def apply_delta(base: bytes, delta: bytes) -> bytes:
    """snapshot.md, "Deltas"."""
    records = {position: record for position, record in segment_records(base).items() if delta[position] == 1}
    if delta[1_024:]:
        records |= segment_records(delta[1_024:])
    columns = zip(*sorted(records.values()), strict=True)
    return b"QSG\x01" + len(records).to_bytes(4) + b"".join(map(b"".join, columns))


def segment_records(segment: bytes) -> dict[int, list[bytes]]:
    """Return the bytes that each record has in the five columns, by position in the page."""
    bodies = segment_bodies(segment)
    columns = [(segment[8 + start * len(bodies) :], width) for start, width in ((0, 2), (2, 4), (6, 1), (7, 4))]
    return {
        position: [*(column[number * width :][:width] for column, width in columns), body]
        for number, (position, body) in enumerate(bodies.items())
    }


def read_frame(
    objects: Objects, pack: bytes, offset: int, length: int, digest: bytes, raw_length: int, base: bytes
) -> bytes:
    """snapshot.md, "Pack", "Frames" and "Deltas"."""
    data = objects.get("packs", pack.hex(), "pack")
    frame = data[offset : offset + length]
    entry_digest = digest
    if base:
        assert frame[:4] == b"QDR\x01"
        segment = apply_delta(base, zstd.decompress(frame[4:]))
        entry_digest = blake3(b"QDL\x01" + blake3(base).digest() + digest).digest()
    else:
        segment = {"28b52ffd": zstd.decompress, "04224d18": lz4.frame.decompress}[frame[:4].hex()](frame)
    assert (len(segment), blake3(segment).digest()) == (raw_length, digest)
    index = data[-40 - 44 * int.from_bytes(data[-8:-4]) : -40]
    assert (entry_digest, offset, length, raw_length) in struct.iter_unpack(">32sIII", index)
    return segment


def read(objects: Objects, snapshot_id: str) -> Bodies:
    """snapshot.md: the records of a snapshot by database, record cluster and position."""
    name = f"snapshots/{snapshot_id}.manifest"
    manifest = unseal(objects.decrypt(name, (objects.root / name).read_bytes()))
    table = objects.get("tables", manifest["table"]["digest"], "table")
    assert table[:4] == b"QPT" + bytes([min(manifest["format"], 2)])
    databases, packs, rows = msgspec.msgpack.decode(lz4.frame.LZ4FrameDecompressor().decompress(table[4:]))
    leaves = []
    bodies = {}
    for number, cluster, page, index, digest, _, raw_length, pack, offset, length, *rest in rows:
        base = b""
        if len(rest) > 2 and rest[2]:
            base_digest, base_length, base_pack, base_offset, base_stored, *_ = rest[2]
            base = read_frame(objects, packs[base_pack], base_offset, base_stored, base_digest, base_length, b"")
        segment = read_frame(objects, packs[pack], offset, length, digest, raw_length, base)
        database = databases[number][0]
        leaves.append(
            struct.pack(">I", len(database)) + database.encode() + struct.pack(">iQI", cluster, page, index) + digest
        )
        if cluster == -1:
            assert json.loads(segment)["name"] == database
            continue
        for position, body in segment_bodies(segment).items():
            bodies[database, cluster, 1_024 * page + position] = body
    assert merkle(leaves).hex() == manifest["content_id"]
    # The page of each database counts, too.
    assert manifest["totals"]["pages"] == len({tuple(row[:3]) for row in rows})
    return bodies


@pytest.mark.extended
@pytest.mark.parametrize("key", ["", "a passphrase", generate_key()], ids=["plain", "passphrase", "random key"])
def test_format_documentation_suffices_to_read_repository(tmp_path: Path, key: str) -> None:
    keys = {"one": key, "other": generate_key()} if key else {}
    create_repository(str(tmp_path / "r"), keys, 1, compression="zstd" if key else "lz4")
    repository = open_repository(tmp_path / "r", key=key)
    store = build_sample_store(pages=2)
    take_snapshot(store, repository, "s1")
    store.put(1, 3, 5, b"x" * 100_000)
    store.put(1, 9, 7, b"changed")
    store.put(1, 9, 14, None)
    assert take_snapshot(store, repository, "s2")[0].totals.delta_pages
    assert read(Objects(tmp_path / "r", key), "s2") == read_live_records(store)
