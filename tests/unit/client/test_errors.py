"""Requirements that every error class and reason must meet."""

import builtins
import copy
import pickle
import re
import string
from pathlib import Path

import pytest

import quiesce
from quiesce import errors, reasons
from quiesce.errors import (
    ErrorKind,
    ExitCode,
    NotApplied,
    QuiesceError,
    Scope,
    StaleVersion,
    Unavailable,
    is_error,
    suppress_errors,
)
from quiesce.reasons import list_error_kinds
from tests.support.errors import raises_error


def field_names(error: ErrorKind) -> list[str]:
    return [name for _, name, _, _ in string.Formatter().parse(error.template) if name]


def test_each_class_catches_the_error_of_its_name() -> None:
    for name, value in vars(errors).items():
        if isinstance(value, type) and issubclass(value, QuiesceError):
            received = reasons.build_error_from_reason(value.reason, {})
            assert type(received) is value, name
            assert str(value()) == str(received)


def test_documented_errors_can_be_caught_by_name() -> None:
    package = Path(quiesce.__file__).parent
    sources = [path.read_text() for folder in ("client", "records") for path in (package / folder).rglob("*.py")]
    sections = "\n".join(re.findall(r'Raises:\n(.*?)(?:\n\n|""")', "".join(sources), re.DOTALL))
    listed = re.findall(r"^ +((?:[A-Z]\w+,\s+)*[A-Z]\w+):", sections, re.MULTILINE)
    names = set(re.findall(r"\w+", " ".join(listed)))
    names |= set(re.findall(r"\w+", sections)) & {kind.name for kind in list_error_kinds()}
    assert "SnapshotPinned" in names
    # ViewNeeded never leaves the client.
    assert names - vars(errors).keys() - vars(builtins).keys() == {"ViewNeeded"}


def test_the_exit_code_follows_from_the_status_unless_stated() -> None:
    assert reasons.unknown_node.exit_code == ExitCode.NOT_FOUND
    assert reasons.nodes_diverged.exit_code == ExitCode.ATTENTION
    # It inherits from an error with another code.
    assert reasons.no_space_on_device.exit_code == ExitCode.LIMIT


def test_no_exit_code_looks_like_a_signal() -> None:
    assert max(ExitCode) < 126


def test_every_reason_has_a_remedy() -> None:
    definitions = [kind for kind in list_error_kinds() if isinstance(kind, errors.Reason)]
    assert definitions
    for definition in definitions:
        # `{detail}` is no remedy, because nothing makes each caller put one there.
        words = re.sub(r"\{.*?\}", "", definition.remedy).strip(" .")
        assert words or "{remedy}" in definition.remedy, f"{definition.name} needs a remedy that says what to do"
        assert definition.template.endswith(definition.remedy)


def test_error_round_trips_over_the_wire() -> None:
    for error in list_error_kinds():
        sent = error(**{name: f"the {name}" for name in field_names(error)})
        arrived = reasons.build_error_from_reason(sent.reason, sent.fields)
        assert arrived.kind is error
        assert arrived.fields == sent.fields
        assert str(arrived) == str(sent)
        assert not re.search(r"[{}<>]", str(arrived)), "a field was left unfilled"


def test_reason_is_the_name_in_capitals() -> None:
    assert StaleVersion.reason == "STALE_VERSION"
    assert QuiesceError.reason == "QUIESCE_ERROR"


def test_a_missing_field_is_shown_and_does_not_hide_the_error() -> None:
    assert "at version unknown" in str(StaleVersion(rid="#9:1", expected=3))


def test_unknown_reason_keeps_its_text() -> None:
    error = reasons.build_error_from_reason("MOON_IN_THE_WAY", {"phase": "full"})
    assert type(error) is QuiesceError
    assert "MOON_IN_THE_WAY" in str(error)
    assert "full" in str(error)


def test_only_unapplied_errors_are_retryable() -> None:
    retryable = {error.name for error in list_error_kinds() if error.retryable}
    assert Unavailable.__name__ in retryable
    assert not retryable & {"DeadlineExceeded", "OutcomeUnknown", "StaleVersion", "LeaseLost", "QuiesceError"}


def test_only_node_scoped_errors_stop_node() -> None:
    about_nodes = {error.name for error in list_error_kinds() if error.scope is Scope.NODE}
    assert {"DamagedStore", "DamagedLog", "DiskFailed", "NoSpaceOnDevice"} <= about_nodes
    assert not about_nodes & {"InvalidRequest", "StaleVersion", "UnknownDatabase", "DuplicateKey"}


def test_reasons_of_one_class_are_told_apart() -> None:
    error = reasons.unknown_user(user="ada").replace_in_fields("ada", "bob")
    assert (error.name, error.reason) == ("UnknownUser", "UNKNOWN_USER")
    assert is_error(error, NotApplied)
    with suppress_errors(reasons.unknown_user):
        raise error
    with raises_error(reasons.unknown_user), suppress_errors(reasons.user_exists):
        raise error


class OutOfStock(NotApplied):
    """An application's own error, with its own constructor."""

    def __init__(self, product: str) -> None:
        super().__init__(detail=f"{product} is out of stock")


def build_all_errors() -> list[QuiesceError]:
    return [kind(**{name: f"the {name}" for name in field_names(kind)}) for kind in list_error_kinds()]


def pickle_and_load(error: QuiesceError) -> object:
    return pickle.loads(pickle.dumps(error))  # noqa: S301


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, pickle_and_load])
def test_every_error_can_be_copied_and_pickled(duplicate) -> None:
    from_newer_server = reasons.build_error_from_reason("MOON_IN_THE_WAY", {}, retryable=True)
    for error in [*build_all_errors(), from_newer_server, OutOfStock("tea")]:
        error.add_note("while loading line 7")
        copied = duplicate(error)
        assert type(copied) is type(error)
        assert copied.kind is error.kind
        assert (copied.reason, copied.fields, copied.retryable) == (error.reason, error.fields, error.retryable)
        assert (str(copied), copied.__notes__) == (str(error), ["while loading line 7"])


def test_every_error_has_its_own_message() -> None:
    assert [kind.name for kind in list_error_kinds() if "template" not in vars(kind)] == []
