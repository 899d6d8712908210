"""Example manifests."""

import msgspec

from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import (
    DatabaseSummary,
    Manifest,
    ManifestPosition,
    PackSummary,
    SourceState,
    TableSummary,
    Totals,
)

FIRST_LINEAGE = Lineage("a1", "shop")
RESTORED_LINEAGE = FIRST_LINEAGE.derive_descendant("b2", 20)
LATER_INDEX = 10**9
SOURCE = SourceState(4, 1, [], 0)
OLD_SOURCE = SourceState(0, 1, [], 0, has_full_state=False)


def build_manifest(lineage: Lineage, index: int, *, time_ms: int = 0, **changes: object) -> Manifest:
    """Return the snapshot `<cluster id>-<index>`."""
    plain = Manifest(
        snapshot_id=f"{lineage.cluster_id}-{index}",
        cluster_id=lineage.cluster_id,
        cluster_name=lineage.name,
        source=SOURCE,
        ancestors=list(lineage.ancestors),
        node_id=1,
        log_position=ManifestPosition(1, index, time_ms, 1),
        content_id="0" * 64,
        complete=True,
        databases=[],
        table=TableSummary("0" * 64, 0, 0),
        packs=[],
        totals=Totals(0, 0, 0, 0, 0, 0, 0, 0, 0),
        base=None,
        started_ms=1,
        ended_ms=2,
    )
    return msgspec.structs.replace(plain, **changes)


def build_old_manifest(index: int, time_ms: int = 0) -> Manifest:
    return build_manifest(Lineage("shop", "shop"), index, time_ms=time_ms, source=OLD_SOURCE)


MANIFEST = Manifest(
    snapshot_id="20261123T104502Z-3fa9c1",
    cluster_id="c1",
    cluster_name="c1",
    source=SOURCE,
    node_id=2,
    log_position=ManifestPosition(3, 1234, 1_700_000_000_000, 99),
    content_id="ab" * 32,
    complete=True,
    databases=[DatabaseSummary("wörld", 1, 10, 2, 300)],
    table=TableSummary("cd" * 32, 400, 2),
    packs=[PackSummary("ef" * 32, 5000)],
    totals=Totals(10, 2, 0, 0, 2, 300, 200, 300, 5000),
    base=None,
    started_ms=1,
    ended_ms=2,
    impact={"p99_ms": 4.5},
)
