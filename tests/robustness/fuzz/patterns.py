"""Regular expressions: the parser, the automaton, and the count of the work to build it."""

from quiesce.limits import PATTERN_STEPS
from quiesce_core._native import build_pattern
from tests.support.core.patterns import COSTLY_PATTERNS, JAVA_MATCHES

# A pattern and a text, with a zero between them.
SEEDS = [f"{pattern}\0{texts[0]}".encode() for pattern, texts, _ in JAVA_MATCHES] + [
    pattern[:100].encode() for pattern in COSTLY_PATTERNS.values()
]
# Less than in production. A construct whose work is not counted then stands out, and more inputs are tried.
_MAX_STEPS = PATTERN_STEPS // 50


def check(data: bytes) -> None:
    """Compile a pattern, and match a text."""
    regex, _, text = data.decode(errors="replace").partition("\0")
    result, steps = build_pattern(regex, 64 << 10, _MAX_STEPS)
    if not isinstance(result, str):
        assert steps <= _MAX_STEPS
        result.matches(text)
        result.matches(regex)
