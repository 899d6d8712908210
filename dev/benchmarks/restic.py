"""restic, as the peer for transfers to a bucket. It compresses and encrypts, as Quiesce does."""

import subprocess
from pathlib import Path
from unittest import SkipTest

from dev.benchmarks.measure import ProgramMissing
from dev.harness.paths import program
from dev.harness.s3_server import BUCKET

# The default is 5. More connections fill a link whose connections are limited.
_CONNECTIONS = 16


def require_restic() -> str:
    """Return the version of restic.

    Raises:
        ProgramMissing: with the command that installs it.
    """
    try:
        output = subprocess.run([_find_program(), "version"], capture_output=True, text=True, check=True).stdout
    except (SkipTest, FileNotFoundError) as error:
        raise ProgramMissing(
            "restic is not installed; run: .venv/bin/python dev/scripts/install_tools.py bench"
        ) from error
    return output.split()[1]


def build_restic_command(directory: Path, endpoint: str, prefix: str) -> list[str]:
    """Return the beginning of a command for a repository in the bucket. The password is in `directory`."""
    password_file = directory / "password"
    password_file.write_text("a password that only benchmarks use")
    return [
        _find_program(),
        f"--repo=s3:{endpoint}/{BUCKET}/{prefix}",
        f"--password-file={password_file}",
        # A restore after a disaster has no cache, and a first backup has no use for one.
        "--no-cache",
        f"--option=s3.connections={_CONNECTIONS}",
        "--option=s3.region=us-east-1",
    ]


def _find_program() -> str:
    return program("restic", "Debian's package restic")
