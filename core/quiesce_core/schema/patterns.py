"""Regular expressions with OrientDB's syntax, for properties and for MATCHES.

A pattern must match the whole text, as in Java's `String.matches`. The time is linear in the length of the text for
every pattern. Look-around, back references, possessive quantifiers, and repetitions that need too large an automaton
are refused. With backtracking, one log entry could stop every replica for hours.

The work of compiling is counted in steps, which depend on the text alone. All patterns of a database share one limit.
A deadline would not do, because replicas would decide differently.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache

from quiesce.errors import InvalidSchemaChange
from quiesce.limits import PATTERN_STEPS
from quiesce.unicode import format_short_repr
from quiesce.v1.databases_pb2 import ClassDefinition, PropertyDefinition, SchemaChange
from quiesce_core._native import Pattern, build_pattern

__all__ = ["build_pattern", "check_pattern_steps", "compile_pattern", "list_class_patterns", "list_new_patterns"]

_AUTOMATON_BYTES = 64 << 10
_CACHED_PATTERNS = 1_024
# So the patterns of one request, or of one database, always fit into the cache.
_MIN_STEPS = PATTERN_STEPS // _CACHED_PATTERNS


def compile_pattern(text: str) -> Pattern:
    """Compile the pattern of a property.

    Raises:
        ValueError: the text is not a regular expression, or needs an unsupported feature; the message says why.
    """
    result, steps = _compile_cached(text, PATTERN_STEPS)
    if steps > PATTERN_STEPS:
        # Only older versions have stored such a pattern. It keeps its meaning.
        result, _ = _compile_cached(text, None)
    if isinstance(result, str):
        raise ValueError(result)  # noqa: TRY004 - the text is wrong, not its type
    return result


def check_pattern_steps(database: str, patterns: Iterable[str]) -> None:
    """Check that patterns compile within PATTERN_STEPS together. This takes twice as many steps at most.

    Equal patterns count once. Unsupported ones count too, because an import keeps them.

    Raises:
        InvalidSchemaChange: they take more.
    """
    total_steps = 0
    costliest = (0, "")
    for text in dict.fromkeys(patterns):
        _, steps = _compile_cached(text, PATTERN_STEPS)
        total_steps += max(steps, _MIN_STEPS)
        costliest = max(costliest, (steps, text))
        if total_steps > PATTERN_STEPS:
            raise InvalidSchemaChange(
                database=database,
                detail=f"its regular expressions would take more than {PATTERN_STEPS:,} steps to compile, of which "
                f"{format_short_repr(costliest[1], 60)} takes {costliest[0]:,}. Use fewer or simpler ones",
            )


def list_class_patterns(classes: Iterable[ClassDefinition]) -> list[str]:
    """Return the patterns of the properties of classes."""
    return _list_patterns(declared for owner in classes for declared in owner.properties)


def list_new_patterns(changes: Iterable[SchemaChange]) -> list[str]:
    """Return the patterns that schema changes set."""
    return _list_patterns(
        declared
        for change in changes
        for declared in (
            *change.create_class.properties,
            change.create_property.property,
            change.alter_property.property,
        )
    )


def _list_patterns(properties: Iterable[PropertyDefinition]) -> list[str]:
    return [declared.regexp for declared in properties if declared.HasField("regexp")]


@lru_cache(_CACHED_PATTERNS)
def _compile_cached(text: str, max_steps: int | None) -> tuple[Pattern | str, int]:
    # Errors are cached too, because they take as long to find.
    return build_pattern(text, _AUTOMATON_BYTES, max_steps)
