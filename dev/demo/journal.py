"""The journal of the demo's clients: the outcome of every request, and every write that was acknowledged."""

from collections.abc import Iterator
from pathlib import Path
from types import TracebackType

import msgspec


class RequestError(msgspec.Struct, frozen=True, array_like=True):
    """The error of a request. `name` is the name of its class."""

    name: str
    message: str


class Request(msgspec.Struct, frozen=True, tag="r", array_like=True):
    """One request. It was due at the Unix time `due`, and ended `latency` seconds later."""

    kind: str
    due: float
    latency: float
    error: RequestError | None


class Acknowledged(msgspec.Struct, frozen=True, tag="a", array_like=True):
    """The state of one record after an acknowledged write. A deleted record has no body.

    `index` is the log index of the write, and `at` is the Unix time at which the client received the response.
    """

    at: float
    index: int
    cluster: int
    position: int
    version: int
    body: bytes | None


class Journal:
    """Writes the journal as a file with one line of JSON for each entry."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("wb")
        self._encoder = msgspec.json.Encoder()

    def request(self, request: Request) -> None:
        self._file.write(self._encoder.encode(request) + b"\n")

    def acknowledged(self, acknowledged: Acknowledged) -> None:
        self._file.write(self._encoder.encode(acknowledged) + b"\n")

    def flush(self) -> None:
        self._file.flush()

    def __enter__(self) -> Journal:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._file.close()


def read_journal(path: Path) -> Iterator[Request | Acknowledged]:
    """Yield what was written, in order. The last line may not be complete yet."""
    decoder: msgspec.json.Decoder[Request | Acknowledged] = msgspec.json.Decoder(Request | Acknowledged)
    with path.open("rb") as file:
        for line in file:
            if line.endswith(b"\n"):
                yield decoder.decode(line)
