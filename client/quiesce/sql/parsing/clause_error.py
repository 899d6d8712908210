"""The syntax errors that the grammar cannot express, such as a clause that occurs twice."""


class ClauseError(Exception):
    """Raised while a syntax tree is built, where positions are unknown because statements share their templates.

    It never leaves the parser, which converts it to InvalidStatement with the line on which the statement starts.
    """

    def __init__(self, *, found: str, expected: str) -> None:
        super().__init__(found, expected)
        self.found = found
        self.expected = expected
