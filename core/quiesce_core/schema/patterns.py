"""Regular expressions with OrientDB's syntax, for properties and for MATCHES.

A pattern must match the whole string, as in Java's `String.matches`. Matching always takes linear time, because with
backtracking a single log entry could stall every replica for hours. Lookaround, backreferences, possessive quantifiers
and repetitions that need too large an automaton are therefore rejected.

Compilation cost is measured in "steps", which depend only on the pattern, and all patterns of a database share one
limit. A timeout would not work, because replicas could reach different decisions.
"""

from collections.abc import Iterable

from quiesce.caching import cache_once
from quiesce.errors import InvalidSchemaChange
from quiesce.limits import PATTERN_STEPS
from quiesce.unicode import format_short_repr
from quiesce.v1.databases_pb2 import ClassDefinition, PropertyDefinition, SchemaChange
from quiesce_core._native import Pattern, build_pattern

__all__ = ["build_pattern", "check_pattern_steps", "compile_pattern", "list_class_patterns", "list_new_patterns"]

_AUTOMATON_BYTES = 64 << 10
_CACHED_PATTERNS = 1_024
# The minimum charge per pattern. It ensures that all patterns of a request or a database fit into the cache.
_MIN_STEPS = PATTERN_STEPS // _CACHED_PATTERNS


def compile_pattern(text: str) -> Pattern:
    """Compile the pattern of a property.

    Raises:
        ValueError: the text is not a regular expression, or needs an unsupported feature; the message says why.
    """
    result, steps = _compile_cached(text, PATTERN_STEPS)
    if steps > PATTERN_STEPS:
        # A stored schema may have a pattern that is too costly for a new one. It must keep working, so lift the limit.
        result, _ = _compile_cached(text, None)
    if isinstance(result, str):
        raise ValueError(result)  # noqa: TRY004 - the text is wrong, not its type
    return result


def check_pattern_steps(database: str, patterns: Iterable[str]) -> None:
    """Check that compiling all the patterns takes at most PATTERN_STEPS steps. The check takes at most twice that.

    Duplicate patterns count once. Unsupported patterns count too, because an import keeps them.

    Raises:
        InvalidSchemaChange: the limit is exceeded. The error shows the costliest pattern seen so far.
    """
    total_steps = 0
    costliest = (0, "")
    for text in dict.fromkeys(patterns):
        _, steps = _compile_cached(text, PATTERN_STEPS)
        total_steps += max(steps, _MIN_STEPS)
        costliest = max(costliest, (steps, text))
        if total_steps > PATTERN_STEPS:
            costliest_steps, costliest_text = costliest
            raise InvalidSchemaChange(
                database=database,
                detail=f"its regular expressions would take more than {PATTERN_STEPS:,} steps to compile, of which "
                f"{format_short_repr(costliest_text, 60)} takes {costliest_steps:,}. Use fewer or simpler ones",
            )


def list_class_patterns(classes: Iterable[ClassDefinition]) -> list[str]:
    """Return the patterns of all properties in the given classes."""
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


@cache_once(_CACHED_PATTERNS)
def _compile_cached(text: str, max_steps: int | None) -> tuple[Pattern | str, int]:
    """Return the compiled pattern or an error message, and the number of steps that compiling took."""
    # Errors are returned rather than raised so that they are cached too, because they are just as costly to find.
    return build_pattern(text, _AUTOMATON_BYTES, max_steps)
