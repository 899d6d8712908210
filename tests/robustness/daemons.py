"""What a suite needs before it starts real daemons, which the fixtures provide under pytest."""

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from dev.harness.cluster import set_variables, use_test_certificate
from dev.harness.daemon import Daemon
from dev.harness.launcher import Launcher

# `prepare_daemons` points TMPDIR to a directory that it deletes.
_TEMPORARY_ROOT = tempfile.gettempdir()


@contextlib.contextmanager
def prepare_daemons(**variables: str) -> Iterator[Path]:
    """Provide a certificate, a launcher and these environment variables. Yields a temporary directory."""
    with tempfile.TemporaryDirectory() as directory:
        certificates = Path(directory) / "certificates"
        use_test_certificate(certificates)
        environment = set_variables(
            # A context of the user would lead the commands to another cluster.
            XDG_CONFIG_HOME=directory,
            # A coordinator that is killed leaves its temporary files.
            TMPDIR=directory,
            # Each client of a bucket would parse all certificate authorities of the machine, although it uses HTTP.
            SSL_CERT_FILE=str(certificates / "ca.crt"),
            SSL_CERT_DIR=None,
            AWS_CA_BUNDLE=None,
            **variables,
        )
        with environment, contextlib.closing(Launcher()) as Daemon.launcher:
            yield Path(directory)


@contextlib.contextmanager
def keep_directory_on_failure(name: str) -> Iterator[Path]:
    """Yield a new directory for a cluster. If the block fails, the directory stays, and the exception names it."""
    directory = Path(tempfile.mkdtemp(prefix=f"quiesce-{name}-", dir=_TEMPORARY_ROOT))
    try:
        yield directory
    except Exception as error:
        error.add_note(f"The data and the logs are in {directory}.")
        raise
    except KeyboardInterrupt:
        shutil.rmtree(directory, ignore_errors=True)
        raise
    shutil.rmtree(directory)
