"""The exception for broken promises."""


class Violation(AssertionError):
    """A promise was broken. The message describes the observation."""


def require(holds: object, text: str) -> None:
    """Raise Violation with `text` unless `holds` is true."""
    if not holds:
        raise Violation(text)
