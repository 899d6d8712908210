"""Records the data directory of a node, and a repository with a snapshot of it.

Each version runs this file with its own code. Later versions must open the directory, or refuse it untouched.

    .venv/bin/python -m tests.compat.upgrade.record_data_directory VERSION_OR_COMMIT
"""

import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from dev.harness.cluster import Cluster, use_test_certificate

NAMES = ["Ada", "Grace"]


def get_archive_path(version: str) -> Path:
    """Return the file with the data directory that a version has recorded."""
    return Path(__file__).resolve().with_name(f"data-directory-{version}.tar.xz")


def main(version: str) -> None:
    """Fill a node, back it up, stop it, and write the archive."""
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch)
        use_test_certificate(directory / "certificates")
        with Cluster(directory, size=1) as cluster, cluster.client() as client:
            client.create_database("shop")
            client.database("shop").command("CREATE CLASS Person")
            for name in NAMES:
                client.database("shop").command(f"INSERT INTO Person SET name = '{name}'")
            backup = ["backup", "--coordinator", cluster.coordinator_address]
            subprocess.run([Path(sys.executable).with_name("quiesce"), *backup], check=True, timeout=120)
        data = next(directory.rglob("identity.json")).parent
        # It only reserves disk space.
        (data / "ballast").unlink(missing_ok=True)
        with tarfile.open(get_archive_path(version), "w:xz") as archive:
            archive.add(data, "node")
            archive.add(cluster.repository, "repository")


if __name__ == "__main__":
    main(sys.argv[1])
