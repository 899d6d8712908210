"""The classes that the options of an import or an export select."""

from collections.abc import Collection
from dataclasses import dataclass

from quiesce.records.schema import Schema
from quiesce.unicode import to_lower_case


class ExactNames(frozenset[str]):
    """Names that do not stand for subclasses, as in OrientDB's own options -includeClass and -excludeClass."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class ClassFilter:
    """Selects classes by name, ignoring case. A name also stands for the subclasses, and an exclusion always wins."""

    # None: all classes.
    included: Collection[str] | None = None
    excluded: Collection[str] = ()

    def select_classes(self, schema: Schema) -> set[str]:
        """Return the lower-case names of the selected classes."""
        names = set(schema.classes)
        if self.included is not None:
            names &= _expand_names(self.included, schema)
        return names - self.list_excluded_classes(schema)

    def list_excluded_classes(self, schema: Schema) -> set[str]:
        """Return the lower-case names of the classes that are excluded, as opposed to merely not included."""
        return _expand_names(self.excluded, schema)

    def check_names(self, schema: Schema) -> None:
        """Raise UnknownClass if the filter names a class that does not exist."""
        for name in sorted({*(self.included or ()), *self.excluded}):
            schema.get_class(name)


def _expand_names(names: Collection[str], schema: Schema) -> set[str]:
    lower_names = set(map(to_lower_case, names))
    return lower_names if isinstance(names, ExactNames) else lower_names | schema.collect_descendants(lower_names)
