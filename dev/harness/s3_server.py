"""A real S3 server for tests: MinIO. `make test` installs it."""

import os
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from dev.harness.cluster import free_port_range, set_variables
from dev.harness.paths import program
from dev.harness.waiting import until
from quiesce_core.repository.storage.bucket_connection import get_api_session

KEY = "quiesce-tests"
SECRET = "a secret that only tests use"
BUCKET = "backups"
# This bucket has object lock.
LOCKED_BUCKET = "locked-backups"

# MinIO also accepts virtual-hosted addresses below this domain.
DOMAIN = "s3.test"


class BucketServer(ABC):
    """The process of an object store that has the bucket BUCKET."""

    def __init__(self, program: str, directory: Path) -> None:
        self._program = program
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None
        self.port = free_port_range(1)
        self.endpoint = f"http://127.0.0.1:{self.port}"

    @abstractmethod
    def address(self, prefix: str, endpoint: str = "", bucket: str = BUCKET) -> str:
        """Return the address of a repository on this server, or through a proxy at `endpoint`."""

    def send_signal(self, number: int) -> None:
        """Send a signal to the server. After SIGSTOP it hangs."""
        assert self._process is not None
        self._process.send_signal(number)

    def kill(self) -> None:
        """End the process at once."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def _launch(self, arguments: list[str], **variables: str) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        environment = {**os.environ, **variables, "HOME": str(self._directory)}
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen([self._program, *arguments], stdout=log, stderr=log, env=environment)

    def _assert_running(self) -> None:
        assert self._process is not None
        assert self._process.poll() is None, (self._directory / "log").read_text(errors="replace")[-2000:]


class S3Server(BucketServer):
    """One process of MinIO. After `kill`, `start` continues with the same data."""

    def __init__(self, program: str, directory: Path, credentials: tuple[str, str] = (KEY, SECRET)) -> None:
        self._key, self._secret = credentials
        super().__init__(program, directory)

    def address(self, prefix: str, endpoint: str = "", bucket: str = BUCKET) -> str:
        """Return the address of a repository on this server, or through a proxy at `endpoint`."""
        return f"s3://{bucket}/{prefix}?endpoint={endpoint or self.endpoint}&region=us-east-1"

    def client(self) -> Any:
        """Return a client of Amazon's library, which can do everything that the server allows to the writer."""
        return get_api_session().create_client(
            "s3",
            endpoint_url=self.endpoint,
            region_name="us-east-1",
            aws_access_key_id=self._key,
            aws_secret_access_key=self._secret,
        )

    def format_profile(self, name: str) -> str:
        """Return a section for ~/.aws/credentials."""
        return f"[{name}]\naws_access_key_id = {self._key}\naws_secret_access_key = {self._secret}\n"

    def start(self) -> None:
        """Start the server, and wait until it stores an object."""
        # MinIO serves each directory as a bucket.
        (self._directory / "data" / BUCKET).mkdir(parents=True, exist_ok=True)
        secrets = {
            "MINIO_ROOT_USER": self._key,
            "MINIO_ROOT_PASSWORD": self._secret,
            "MINIO_BROWSER": "off",
            "MINIO_DOMAIN": DOMAIN,
            "MINIO_UPDATE": "off",
        }
        arguments = ["server", "--address", f"127.0.0.1:{self.port}", str(self._directory / "data")]
        self._launch(arguments, **secrets, GOMEMLIMIT="384MiB")
        self._wait()

    def _wait(self) -> None:
        import obstore
        from obstore.exceptions import BaseError
        from obstore.store import S3Store

        store = S3Store(
            BUCKET,
            endpoint=self.endpoint,
            region="us-east-1",
            access_key_id=self._key,
            secret_access_key=self._secret,
            client_options={"allow_http": True, "timeout": "5s"},
            retry_config={"max_retries": 0},
        )

        def stores_object() -> bool:
            self._assert_running()
            with suppress(BaseError, FileNotFoundError):
                return bool(obstore.put(store, "ready", b"x"))
            return False

        until(stores_object, description="the S3 server starts")


def find_minio() -> str:
    """Return the path of MinIO. Skip the test without it."""
    return program("minio", "conda-forge's package minio-server")


@contextmanager
def running_s3(directory: Path, credentials: tuple[str, str] = (KEY, SECRET)) -> Iterator[S3Server]:
    """Run a server in `directory` during the block. The default credentials are in the environment."""
    server = S3Server(find_minio(), directory, credentials)
    with set_variables(AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET):
        try:
            server.start()
            server.client().create_bucket(Bucket=LOCKED_BUCKET, ObjectLockEnabledForBucket=True)
            yield server
        finally:
            server.kill()
