"""The same records for all systems: 300 bytes each, cheap to make while the clock runs."""

import random
from functools import cache

# dev/benchmarks/go/load/calls.go has the same names and sizes.
CLASS = "Item"
INDEXED_CLASS = "Keyed"
DATABASE = "bench"
RECORD_BYTES = 300
# The texts repeat after this many records.
TEXTS = 8192


def body(number: int, class_name: str = CLASS) -> bytes:
    """Return the encoded document of a record."""
    return _encode(number, _texts()[number % TEXTS], class_name)


def build_random_body(number: int) -> bytes:
    """Return a document whose text is random, as tokens and hashes are. The store cannot compress it."""
    return _encode(number, random.Random(number).randbytes(RECORD_BYTES // 2).hex().encode())


def build_changed_body(number: int, source: random.Random) -> bytes:
    """Return a document with a new text. A delta could copy a known text from a neighbour, and would be too small."""
    return _encode(number, _compose_text(source))


def choose_changes(records: int, share: float, source: random.Random) -> dict[int, bytes]:
    """Return new bodies for a random share of the records, by number."""
    numbers = source.sample(range(records), round(records * share))
    return {number: build_changed_body(number, source) for number in numbers}


def _encode(number: int, text: bytes, class_name: str = CLASS) -> bytes:
    head = b'{"@class":"%s","number":%d,"text":"' % (class_name.encode(), number)
    return head + text[: RECORD_BYTES - len(head) - 2] + b'"}'


def key(number: int) -> bytes:
    return b"bench/%012d" % number


@cache
def _texts() -> list[bytes]:
    source = random.Random(20261123)
    return [_compose_text(source) for _ in range(TEXTS)]


def _compose_text(source: random.Random) -> bytes:
    # Words and not noise: snapshots compress what people store.
    return " ".join(source.choices(WORDS.split(), k=60)).encode()


WORDS = (
    "alder amber anchor autumn barley basin beacon birch bramble bridge canyon cedar chalk cinder clover copper coral "
    "cotton crater current delta dune ember fathom fennel ferry flint forest garnet glacier granite gravel grove "
    "harbor hazel heather hollow indigo island ivory juniper lagoon lantern larch linen maple marble marsh meadow"
)
