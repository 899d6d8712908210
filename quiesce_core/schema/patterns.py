"""Regular expressions with OrientDB's syntax, for properties and for MATCHES.

A pattern must match the whole text, as in Java's `String.matches`. The time is linear in the length of the text for
every pattern. Look-around, back references, possessive quantifiers, and repetitions that need too large an automaton
are refused. See docs/decisions/0040-patterns.md.
"""

from __future__ import annotations

from functools import lru_cache

from quiesce_core._native import Pattern

# With this limit a pattern compiles in 4 ms at most. One log entry may contain many patterns.
PROPERTY_BYTES = 64 << 10


def compile_pattern(text: str, max_bytes: int = PROPERTY_BYTES) -> Pattern:
    """Compile a pattern whose automaton takes at most `max_bytes` bytes.

    Raises:
        ValueError: the text is not a regular expression, or needs an unsupported feature; the message says why.
    """
    pattern, problem = _compile_cached(text, max_bytes)
    if pattern is None:
        raise ValueError(problem)
    return pattern


@lru_cache(1024)
def _compile_cached(text: str, max_bytes: int) -> tuple[Pattern | None, str]:
    # Errors are cached too, because they take as long to find.
    try:
        return Pattern(text, max_bytes), ""
    except ValueError as error:
        return None, str(error)
