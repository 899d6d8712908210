"""Records the data directory of a node, and a repository with a snapshot of it.

Commit 0c82c39b has run this file with its own code, in its own directory. Later versions refuse that data directory.

    PYTHONPATH=. .venv/bin/python ../../tests/compat/upgrade/record_data_directory.py
"""

from __future__ import annotations

import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from scripts.harness.cluster import Cluster, use_test_certificate

ARCHIVE = Path(__file__).resolve().with_name("data-directory-0c82c39b.tar.xz")
NAMES = ["Ada", "Grace"]


def main() -> None:
    """Fill a node, back it up, stop it, and write the archive."""
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch)
        use_test_certificate(directory / "certificates")
        with Cluster(directory, size=1) as cluster, cluster.client() as client:
            client.create_database("shop")
            client.command("shop", "CREATE CLASS Person")
            for name in NAMES:
                client.command("shop", f"INSERT INTO Person SET name = '{name}'")
            backup = ["backup", "--coordinator", cluster.coordinator_address]
            subprocess.run([Path(sys.executable).with_name("quiesce"), *backup], check=True, timeout=120)
        data = next(directory.rglob("identity.json")).parent
        # It only reserves disk space.
        (data / "ballast").unlink(missing_ok=True)
        with tarfile.open(ARCHIVE, "w:xz") as archive:
            archive.add(data, "node")
            archive.add(cluster.repository, "repository")


if __name__ == "__main__":
    main()
