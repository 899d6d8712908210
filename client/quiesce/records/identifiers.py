"""The base class for string identifiers that consist of several parts, such as the record id `#6:0`."""

from typing import Any, Self

from quiesce.errors import InvalidRequest


class StructuredId[Parts: tuple[Any, ...]](str):
    """A string that is ordered by its parts, so that `#6:9` comes before `#6:10`. Subclasses parse it in `__new__`.

    It subclasses `str` because that is the only type that `json`, FastAPI, pandas and Polars all render as text.
    """

    __slots__ = ("parts",)
    parts: Parts

    def __lt__(self, other: str) -> bool:
        return self.parts < other.parts if type(other) is type(self) else NotImplemented

    def __le__(self, other: str) -> bool:
        return self.parts <= other.parts if type(other) is type(self) else NotImplemented

    def __gt__(self, other: str) -> bool:
        return self.parts > other.parts if type(other) is type(self) else NotImplemented

    def __ge__(self, other: str) -> bool:
        return self.parts >= other.parts if type(other) is type(self) else NotImplemented

    def __repr__(self) -> str:
        return f"{type(self).__name__}('{self}')"

    def __reduce__(self) -> tuple[type[Self], Parts]:
        return type(self), self.parts

    def __deepcopy__(self, _memo: object) -> Self:
        return self

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, handler: Any) -> dict[str, Any]:
        """Let pydantic and FastAPI parse fields and path parameters of this type."""

        def parse_text(text: str) -> str:
            try:
                return cls(text)
            except InvalidRequest as error:
                # pydantic reports only a ValueError as invalid input.
                raise ValueError(str(error)) from None

        validator = {"type": "no-info", "function": parse_text}
        return {"type": "function-after", "function": validator, "schema": handler(str)}
