"""Records a local site with the command and the daemons of the working tree. `__init__.py` lists its files."""

import json
import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec

from dev.harness.cli import quiesce
from dev.harness.cluster import free_port_range
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.repository.name_uses import list_name_uses, record_restore_points
from quiesce_node.levels import LEVEL
from tests.compat.upgrade.local_sites import LOCAL_SITES
from tests.compat.upgrade.site_files import EXPECTED_FILE, PASSWORD, Site, running
from tests.support.nodes import entries
from tests.support.nodes.accounts import read_accounts
from tests.support.repository.archived import ArchivedReplica


def record_cluster(root: Path) -> dict[str, Any]:
    site = Site(root, "127.0.0")

    def run(*arguments: str) -> str:
        answer = quiesce(*arguments, directory=root, environment=site.environment)
        assert answer.code == 0, f"{arguments}\n{answer.error}"
        return answer.output

    def back_up(*options: str) -> str:
        return str(json.loads(run("backup", *options, "--output=json").splitlines()[-1])["snapshot"]["id"])

    (root / "password").write_text(PASSWORD)
    options = [f"--data={site.local}", f"--repository={site.repository}", f"--first-port={free_port_range(2)}"]
    up = site.create_daemon("up", ["up", *options, "--nodes=1", "--output=json"])
    with running(up):
        run("context", "use", up.wait_for_result()["context"])
        run("console", "-c", "CREATE DATABASE shop; CREATE CLASS Item; INSERT INTO Item SET name = 'first'")
        run("users", "create", "ada", "--role=admin", "--password-file=password")
        run("policies", "create", "nightly", "--every=30d", "--continuous=7d", "--wait")
        deleted_id = back_up("--label=repeated")
        kept_id = back_up("--label=repeated", "--keep-for=30d")
        run("snapshots", "delete", deleted_id, "--yes")
        # Only the archive contains this user and this record.
        run("users", "create", "web", "--role=writer", "--database=shop", "--no-password")
        run("users", "tokens", "create", "web")
        run("console", "--database=shop", "-c", "INSERT INTO Item SET name = 'second'")
        run("restore-points", "create", "marked")
        assert up.stop() == 0

    # Retention would record the restore point in seven days.
    repository = open_repository(site.repository)
    window = compute_window(repository)
    [timeline] = window.timelines.values()
    record_restore_points(window, timeline, [timeline.id])
    accounts = read_accounts(site.local / "node-1")
    return {
        "kept_id": kept_id,
        "accounts": {name: account.SerializeToString().hex() for name, account in accounts.items()},
        "names": {name: msgspec.to_builtins(list_name_uses(repository, name)) for name in ("repeated", "marked")},
    }


def record_index_build(root: Path) -> dict[str, Any]:
    """Drive one replica step by step, because a daemon would finish so small a build before a backup starts."""
    with closing(ArchivedReplica(root, open_repository(root / "index-build", create=True))) as source:
        source.apply_ok(entries.command(raise_level=ClusterLevel(level=LEVEL, version="recorded")))
        source.apply_ok(entries.new_database(), entries.alter(entries.new_class("A")))
        source.apply_ok(entries.write(*(entries.create("A", k=key) for key in "xaabb")))
        source.apply_ok(entries.alter_in_steps(entries.new_index("A", "k", kind="DICTIONARY")))
        first_step, *later_steps = entries.sort_index(source.replica.state.store)
        # Key `a` loses its owner, and the lowest id takes `b`.
        source.apply_ok(first_step, entries.write(entries.delete(6, 2), entries.update(6, 0, entries.body("A", k="b"))))
        source.back_up("during-build")
        source.apply_ok(*later_steps)
        source.write_file()
        return {"owners": [[key.decode(), *rid] for key, *rid in source.replica.read_index("A.k")]}


def remove_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def main(name: str) -> None:
    with tempfile.TemporaryDirectory(prefix="quiesce-site-") as directory:
        root = Path(directory)
        expected = record_cluster(root) | record_index_build(root)
        (root / EXPECTED_FILE).write_text(json.dumps(expected, indent=1))
        # The mode refuses to replace a recording.
        with tarfile.open(LOCAL_SITES / f"{name}.tar.xz", "x:xz") as archive:
            for path in ("repository", "config/quiesce/accounts.key", "index-build", EXPECTED_FILE):
                archive.add(root / path, path, filter=remove_owner)


if __name__ == "__main__":
    main(*sys.argv[1:])
