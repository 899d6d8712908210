"""Validates the inheritance between classes, and finds their ancestors."""

from collections.abc import Iterable, Mapping

from quiesce.records.schema import InheritingClass
from quiesce.unicode import to_lower_case

# The maximum number of direct and indirect superclasses, because a write to a class reads all of them.
MAX_SUPER_CLASSES = 200


def find_super_class_problem(classes: Mapping[str, InheritingClass]) -> str:
    """Describe the first missing superclass, inheritance cycle or oversized hierarchy. Return "" if there is none.

    Args:
        classes: the classes by lower-case name.
    """
    # Classes with the same superclasses have the same ancestors, so only the first of them needs to be checked.
    first_children: dict[tuple[str, ...], str] = {}
    for name, definition in classes.items():
        first_children.setdefault(tuple(definition.super_classes), name)

    for parents, name in first_children.items():
        for parent in parents:
            if to_lower_case(parent) not in classes:
                return f"class `{classes[name].name}` extends `{parent}`, which does not exist"

    ancestors_by_class: dict[str, set[str]] = {}
    for name in first_children.values():
        problem = _find_inheritance_problem(classes, name, ancestors_by_class)
        if problem:
            return problem
    return ""


def collect_ancestors(classes: Mapping[str, InheritingClass], names: Iterable[str]) -> dict[str, set[str]]:
    """Map the named classes of a valid schema to their direct and indirect superclasses, all in lower case."""
    ancestors_by_class: dict[str, set[str]] = {}
    for name in names:
        _find_inheritance_problem(classes, name, ancestors_by_class)
    return ancestors_by_class


def _find_inheritance_problem(
    classes: Mapping[str, InheritingClass], name: str, ancestors_by_class: dict[str, set[str]]
) -> str:
    """Describe an inheritance cycle or an excess of superclasses above the class `name`, or return "" if it is valid.

    This is a depth-first search. It stores all superclasses of each finished class in `ancestors_by_class`, which
    callers share between calls. All names are in lower case.
    """
    entered_classes: set[str] = set()
    # The stack is explicit, because an inheritance chain may exceed Python's recursion limit. Each class is pushed
    # twice: first to enter it, and then to finish it once its parents are done.
    stack = [(name, False)]
    while stack:
        current, parents_done = stack.pop()
        if current in ancestors_by_class:
            continue
        parents = {to_lower_case(parent) for parent in classes[current].super_classes}
        if parents_done:
            ancestors = parents.union(*(ancestors_by_class[parent] for parent in parents))
            if len(ancestors) > MAX_SUPER_CLASSES:
                return f"class `{classes[current].name}` has more than {MAX_SUPER_CLASSES} superclasses"
            ancestors_by_class[current] = ancestors
            continue

        entered_classes.add(current)
        stack.append((current, True))
        for parent in sorted(parents.difference(ancestors_by_class)):
            # A class that was entered but not finished is on the current path, so this is a cycle.
            if parent in entered_classes:
                return f"class `{classes[parent].name}` would be its own superclass"
            stack.append((parent, False))
    return ""
