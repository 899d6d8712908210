"""Pattern matching for LIKE and MATCHES. Both run in time linear in the length of the input string."""

import re
from collections.abc import Callable
from types import ModuleType
from typing import TYPE_CHECKING

from quiesce.caching import cache_once
from quiesce.errors import CoreDistributionMissing, UnfitValue
from quiesce.limits import PATTERN_STEPS
from quiesce.records.types import is_string
from quiesce.unicode import format_short_repr, to_lower_case

if TYPE_CHECKING:
    from quiesce.constraints import CompiledPattern

_MAX_LIKE_CHARACTERS = 4_096
# OrientDB translates the wildcards to Java's `.` and `.*`, which do not match these characters.
_LINE_TERMINATORS = "\n\r\x85\u2028\u2029"
# This is higher than the limit for property patterns, because a slow pattern delays only the query that uses it.
_MAX_AUTOMATON_BYTES = 1 << 20


class LikePattern:
    """A case-insensitive LIKE pattern: `%` matches any substring and `?` any character, except line breaks.

    This is the Shift-And algorithm (Baeza-Yates and Gonnet, 1992), which never backtracks. Bit n of the state is set if
    the text so far matches the first n characters of the pattern. A `%` does not count as a character.
    """

    def __init__(self, pattern: str) -> None:
        """Compile a LIKE pattern into bit masks for the Shift-And matching algorithm.

        The matcher's state has bit n set if the text so far matches the first n pattern characters, not counting `%`.
        A matching literal or `?` advances a bit by one position, and `%` keeps it in place. The text matches if
        `_final_bit` is set at the end. Wildcards do not match line breaks.

        For `a%b`, the state starts at bit 0. Reading `a` moves it to bit 1, where `%` keeps it set. Reading `b` then
        sets bit 2, the final bit. All partial matches advance together, so matching never has to backtrack.
        """
        pattern = to_lower_case(pattern)
        # Used to reject most texts with a quick substring search.
        self._longest_literal = max(re.split("[%?]", pattern), key=len)
        literal_masks: dict[str, int] = {}
        self._percent_mask = 0
        self._question_mask = 0
        bit = 1
        for character in pattern:
            if character == "%":
                self._percent_mask |= bit
                continue
            if character == "?":
                self._question_mask |= bit
            else:
                literal_masks[character] = literal_masks.get(character, 0) | bit
            bit <<= 1
        self._final_bit = bit

        # For each input character: the state bits that it advances, and the state bits that it keeps.
        self._masks = {
            character: (mask | self._question_mask, self._percent_mask) for character, mask in literal_masks.items()
        }
        for character in _LINE_TERMINATORS:
            self._masks[character] = (literal_masks.get(character, 0), 0)

    def matches(self, text: str) -> bool:
        """Return whether the whole text matches."""
        text = to_lower_case(text)
        # This rejects most records of a scan without the slow loop.
        if self._longest_literal not in text:
            return False
        state = 1
        wildcard_masks = (self._question_mask, self._percent_mask)
        for character in text:
            advance_mask, keep_mask = self._masks.get(character, wildcard_masks)
            state = ((state & advance_mask) << 1) | (state & keep_mask)
            if not state:
                return False
        return bool(state & self._final_bit)


@cache_once(64)
def compile_like_pattern(pattern: str) -> LikePattern:
    """Compile a LIKE pattern.

    Raises:
        UnfitValue: the pattern is too long.
    """
    if len(pattern) > _MAX_LIKE_CHARACTERS:
        raise UnfitValue(
            detail=f"the LIKE pattern is too long: {len(pattern):,} characters (maximum {_MAX_LIKE_CHARACTERS:,})"
        )
    return LikePattern(pattern)


class RegexMatcher:
    """Evaluates MATCHES for one query.

    All regular expressions in the query share a compilation budget of PATTERN_STEPS, which also bounds their memory.
    """

    def __init__(self) -> None:
        self._tests: dict[str, Callable[[str], bool]] = {}
        self._remaining_steps = PATTERN_STEPS

    def matches(self, text: object, regex: object) -> bool:
        """Return whether an entire string matches a Java regular expression. Values of other types never match.

        Raises:
            CoreDistributionMissing: only the client is installed.
            UnfitValue: the regular expression is invalid, is not supported, or takes too long to compile.
        """
        if not is_string(text) or not is_string(regex):
            return False
        if regex not in self._tests:
            self._tests[regex] = self._compile(regex)
        return self._tests[regex](text)

    def _compile(self, regex: str) -> Callable[[str], bool]:
        result, steps = _import_engine().build_pattern(regex, _MAX_AUTOMATON_BYTES, self._remaining_steps)
        if steps > self._remaining_steps and self._tests:
            result = f"together with {len(self._tests):,} others in this query, it takes too long to compile"
        if isinstance(result, str):
            raise UnfitValue(detail=f"the regular expression {format_short_repr(regex, 200)} cannot be used: {result}")
        self._remaining_steps -= steps
        matches: Callable[[str], bool] = result.matches
        return matches


def compile_property_pattern(regexp: str) -> CompiledPattern:
    """Compile a property's regexp as the nodes do. Raises CoreDistributionMissing, or ValueError if it is invalid."""
    pattern: CompiledPattern = _import_engine().compile_pattern(regexp)
    return pattern


def _import_engine() -> ModuleType:
    try:
        # This is the only import from a higher layer: the regex engine is native code, and not in the client wheel.
        import quiesce_core.schema.patterns as engine
    except ModuleNotFoundError:
        raise CoreDistributionMissing from None
    return engine
