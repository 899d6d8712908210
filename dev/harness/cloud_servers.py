"""Emulators for tests: Azurite for Azure, fake-gcs-server for Google. `make install-tools` installs them."""

import base64
import hmac
import http.client
import json
import re
import socket
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple, Protocol
from urllib.parse import parse_qs, unquote, urlencode, urlsplit

from dev.harness.cluster import set_variables
from dev.harness.paths import program
from dev.harness.s3_server import BUCKET, SECRET, BucketServer
from dev.harness.waiting import until

ACCOUNT = "quiesce"
ACCOUNT_KEY = base64.b64encode(SECRET.encode()).decode()
_AZURE_VERSION = "2019-12-12"
_GOOGLE_TOKEN = "only-tests-use-this-token"


class HttpAnswer(NamedTuple):
    """An answer to a request. The names of its headers are in lower case."""

    status: int
    body: bytes = b""
    headers: Mapping[str, str] = {}


class Responder(Protocol):
    """The function behind `serving_http`."""

    def __call__(self, method: str, path: str, headers: Mapping[str, str], body: bytes, /) -> HttpAnswer:
        """Answer a request. An OSError closes the connection instead."""


@contextmanager
def serving_http(respond: Responder) -> Iterator[str]:
    """Answer requests in threads during the block. Yield the host and the port."""

    class Handler(BaseHTTPRequestHandler):
        disable_nagle_algorithm = True

        def log_message(self, *_: object) -> None:
            """Print nothing."""

        def _answer(self) -> None:
            headers = {name.lower(): value for name, value in self.headers.items()}
            length = int(headers.get("content-length", 0))
            with suppress(OSError, http.client.HTTPException):
                if len(body := self.rfile.read(length)) < length:
                    return
                answer = respond(self.command, self.path, headers, body)
                self.send_response_only(answer.status)
                for name, value in {"content-length": str(len(answer.body)), **answer.headers}.items():
                    if name not in ("connection", "transfer-encoding"):
                        self.send_header(name, value)
                self.end_headers()
                if self.command != "HEAD":
                    self.wfile.write(answer.body)

        do_GET = do_PUT = do_HEAD = do_DELETE = do_POST = _answer  # noqa: N815

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        # A reader opens many connections at once.
        server.socket.listen(128)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


class _Emulator(BucketServer):
    """A server that keeps its objects in memory, so `kill` loses them."""

    def _wait(self) -> None:
        def is_listening() -> bool:
            self._assert_running()
            with socket.socket() as connection:
                return connection.connect_ex(("127.0.0.1", self.port)) == 0

        until(is_listening, 120, f"{self._program} starts")

    def _send(self, method: str, path: str, headers: Mapping[str, str], body: bytes = b"") -> HttpAnswer:
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request(method, path, body, headers)
            answer = connection.getresponse()
            return HttpAnswer(
                answer.status, answer.read(), {name.lower(): value for name, value in answer.getheaders()}
            )


class AzureServer(_Emulator):
    """Microsoft's emulator. It checks account keys and shared access signatures."""

    def address(self, prefix: str, endpoint: str = "", bucket: str = BUCKET) -> str:
        """Return the address of a repository on this server, or through a proxy at `endpoint`."""
        return f"az://{bucket}/{prefix}?account={ACCOUNT}&endpoint={endpoint or self.endpoint}/{ACCOUNT}"

    def start(self) -> None:
        """Start the server, and create the container."""
        options = ["--inMemoryPersistence", "--silent", "--disableTelemetry", "--skipApiVersionCheck"]
        self._launch(["--blobPort", str(self.port), *options], AZURITE_ACCOUNTS=f"{ACCOUNT}:{ACCOUNT_KEY}")
        self._wait()
        self._put(BUCKET, "restype=container", {})

    def set_tier(self, name: str, tier: str) -> None:
        """Move an object to a tier such as `Archive`, as a lifecycle rule does."""
        self._put(f"{BUCKET}/{name}", "comp=tier", {"x-ms-access-tier": tier})

    def create_sas(self, permissions: str, expiry: str = "2099-01-01T00:00:00Z") -> str:
        """Return a shared access signature for the container, with permissions such as `rl`."""
        lines = [permissions, "", expiry, f"/blob/{ACCOUNT}/{BUCKET}", "", "", "", _AZURE_VERSION, "c", *[""] * 6]
        return urlencode({"sv": _AZURE_VERSION, "sr": "c", "sp": permissions, "se": expiry, "sig": _sign(lines)})

    def _put(self, name: str, query: str, headers: dict[str, str]) -> None:
        # https://learn.microsoft.com/rest/api/storageservices/authorize-with-shared-key
        path = f"/{ACCOUNT}/{name}"
        headers = headers | {"x-ms-date": formatdate(usegmt=True), "x-ms-version": _AZURE_VERSION}
        header_lines = map(":".join, sorted(headers.items()))
        signature = _sign(["PUT", *[""] * 11, *header_lines, f"/{ACCOUNT}{path}", query.replace("=", ":")])
        answer = self._send("PUT", f"{path}?{query}", headers | {"authorization": f"SharedKey {ACCOUNT}:{signature}"})
        assert answer.status < 300, answer


def _sign(lines: list[str]) -> str:
    return base64.b64encode(hmac.digest(SECRET.encode(), "\n".join(lines).encode(), "sha256")).decode()


class GoogleServer(_Emulator):
    """fake-gcs-server behind a gateway that adds what it lacks: uploads in the XML API, `start-after`, and tokens."""

    def address(self, prefix: str, endpoint: str = "", bucket: str = BUCKET) -> str:
        """Return the address of a repository on this server, or through a proxy at `endpoint`."""
        return f"gs://{bucket}/{prefix}?endpoint={endpoint or self.endpoint}"

    def start(self, gateway: str) -> None:
        """Start the server, and create the bucket. `gateway` is the host and port that serve `respond`."""
        self.endpoint = f"http://{gateway}"
        options = ["-scheme=http", "-backend=memory", "-log-level=error", "-host=127.0.0.1"]
        self._launch([*options, f"-port={self.port}", f"-public-host=127.0.0.1:{self.port}"])
        self._wait()
        assert self._send("POST", "/storage/v1/b", {}, json.dumps({"name": BUCKET}).encode()).status == 200

    def respond(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> HttpAnswer:
        """Answer a request to the gateway."""
        if headers.get("authorization") != f"Bearer {_GOOGLE_TOKEN}":
            return HttpAnswer(401, b"<Error><Code>AuthenticationRequired</Code></Error>")
        bucket, _, name = unquote(path.partition("?")[0])[1:].partition("/")
        if bucket != BUCKET:
            return HttpAnswer(404, b"<Error><Code>NoSuchBucket</Code></Error>")
        if method == "PUT":
            return self._upload(name, headers, body)
        answer = self._send(method, path, {**headers, "host": f"127.0.0.1:{self.port}"})
        for start_key in parse_qs(urlsplit(path).query).get("start-after", ()):
            answer = _drop_keys_until(answer, start_key)
        return answer

    def put_raw_key(self, key: str) -> None:
        """Store an empty object under any key, also one that obstore refuses."""
        assert self._upload(key, {}, b"").status == 200

    def _upload(self, name: str, headers: Mapping[str, str], body: bytes) -> HttpAnswer:
        """Translate an upload into the JSON API. The server itself decides whether the condition holds."""
        path = f"/upload/storage/v1/b/{BUCKET}/o?uploadType=multipart"
        if generation := headers.get("x-goog-if-generation-match"):
            path += f"&ifGenerationMatch={generation}"
        prefix = "x-goog-meta-"
        boundary = "c3f1a7e09b5d4268"
        metadata = {key.removeprefix(prefix): value for key, value in headers.items() if key.startswith(prefix)}
        description = json.dumps({"name": name, "metadata": metadata})
        head = f"--{boundary}\r\n\r\n{description}\r\n--{boundary}\r\nContent-Type: application/octet-stream\r\n\r\n"
        parts = head.encode() + body + f"\r\n--{boundary}--\r\n".encode()
        answer = self._send("POST", path, {"content-type": f"multipart/related; boundary={boundary}"}, parts)
        return HttpAnswer(200, headers={"etag": json.loads(answer.body)["etag"]}) if answer.status == 200 else answer


def _drop_keys_until(listing: HttpAnswer, start_key: str) -> HttpAnswer:
    def keep_later_entry(entry: re.Match[bytes]) -> bytes:
        return entry[0] if entry[1].decode() > start_key else b""

    body = re.sub(rb"(?s)<Contents>\s*<Key>(.*?)</Key>.*?</Contents>", keep_later_entry, listing.body)
    return HttpAnswer(listing.status, body)


@contextmanager
def running_azure(directory: Path) -> Iterator[AzureServer]:
    """Run Azurite during the block. Its account key is in the environment."""
    server = AzureServer(program("azurite-blob", "npm's package azurite"), directory)
    with set_variables(AZURE_STORAGE_KEY=ACCOUNT_KEY):
        try:
            server.start()
            yield server
        finally:
            server.kill()


@contextmanager
def running_google(directory: Path) -> Iterator[GoogleServer]:
    """Run fake-gcs-server during the block. Its token is in the environment, and wins over a log-in of `gcloud`."""
    server = GoogleServer(program("fake-gcs-server", "the Go module github.com/fsouza/fake-gcs-server"), directory)
    with serving_http(server.respond) as gateway, set_variables(GOOGLE_BEARER_TOKEN=_GOOGLE_TOKEN):
        try:
            server.start(gateway)
            yield server
        finally:
            server.kill()
