"""Converts lark's parse tree to the syntax tree. Each rule of grammar.lark has a method of the same name."""

import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import reduce
from typing import Any, cast

from lark import Token

from quiesce.errors import StatementNotSupported, UnfitValue, WrongParameters
from quiesce.records import RID, Long
from quiesce.records.types import MAX_CLUSTER_ID, is_string
from quiesce.sql import syntax
from quiesce.sql.expressions.conversion import RoundedDouble, parse_double
from quiesce.sql.expressions.values import to_float32
from quiesce.sql.parsing.clause_error import ClauseError
from quiesce.sql.parsing.console_statements import (
    Browse,
    Connect,
    CreateDatabase,
    DatabaseAddress,
    Disconnect,
    DisplayRecord,
    DropDatabase,
    Exit,
    Help,
    ListStatement,
    LoadRecord,
    SetSetting,
    ShowInfo,
    ShowSetting,
    UtilityStatement,
    parse_database_address,
)
from quiesce.sql.parsing.parameters import Parameters
from quiesce.sql.schema_statements import (
    AlterClass,
    AlterCluster,
    AlterProperty,
    CreateClass,
    CreateCluster,
    CreateIndex,
    CreateProperty,
    DropClass,
    DropCluster,
    DropIndex,
    DropProperty,
    IndexedField,
)
from quiesce.unicode import to_lower_case

_ESCAPED = re.compile(r"\\(u[0-9a-fA-F]{4}|.)", re.DOTALL)
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", "b": "\b", "f": "\f"} | {sign: sign for sign in "\\/'\"`"}
_OPERATOR_ALIASES = {"==": "=", "!=": "<>"}
# More rows than any query can return, but small enough that SKIP + LIMIT fits in 63 bits.
_MAX_ROW_COUNT = 1 << 61
_ATTRIBUTES = ("@rid", "@class", "@version", "@this")


@dataclass(frozen=True, slots=True)
class Clause:
    """An optional part of a statement. It becomes a keyword argument of the statement's syntax node."""

    field: str
    value: Any


def _make_flag_clause_rule(field: str, value: Any = True) -> Callable[..., Clause]:
    """Return a rule method for a clause that consists only of keywords, and therefore has a fixed value."""
    return lambda _: Clause(field, value)


def _make_value_clause_rule(field: str) -> Callable[..., Clause]:
    """Return a method for a clause with one value."""
    return lambda _, value: Clause(field, value)


def _make_list_clause_rule(field: str) -> Callable[..., Clause]:
    """Return a method for a clause with a list of values."""
    return lambda _, *values: Clause(field, values)


def _build_node[Node](node_type: Callable[..., Node], *children: Any) -> Node:
    """Build a syntax node. `Clause` children become keyword arguments, and all others positional arguments."""
    named: dict[str, Any] = {}
    for child in children:
        if isinstance(child, Clause):
            if child.field in named:
                keyword = child.field.upper()
                raise ClauseError(found=keyword, expected=f"{keyword} only once")
            named[child.field] = child.value
    return node_type(*(child for child in children if not isinstance(child, Clause)), **named)


def _make_statement_rule[Node](node_type: Callable[..., Node], *leading_fields: Any) -> Callable[..., Node]:
    """Return a rule method that builds a statement. `leading_fields` are fixed arguments that precede the children."""
    return lambda _, *children: _build_node(node_type, *leading_fields, *children)


def _make_sequence_rule[Node](node_type: Callable[..., Node]) -> Callable[..., Node]:
    """Return a method that builds a node from a tuple of all children."""
    return lambda _, *children: node_type(children)


def _collect_children(_: Any, *children: Any) -> tuple[Any, ...]:
    return children


def _make_named_target_rule[Node](target_type: Callable[..., Node]) -> Callable[..., Node]:
    """Return a method for a target such as `cluster:NAME`."""
    return lambda _, token: target_type(token.partition(":")[2])


def _make_utility_rule(verb: str) -> Callable[..., UtilityStatement]:
    return lambda _, subject, arguments="": UtilityStatement(verb, subject.upper(), str(arguments))


def _make_info_rule(subject: str) -> Callable[..., ShowInfo]:
    return lambda _, *names: ShowInfo(subject, ".".join(names))


def _unquote_string(text: str) -> str:
    """Return the value of a string literal: strip the quotes, and decode the escape sequences."""

    def decode_escape(match: re.Match[str]) -> str:
        escape = match[1]
        if len(escape) == 5:  # \uXXXX
            return chr(int(escape[1:], 16))
        if escape not in _ESCAPES:
            # Dropping the backslash would silently change the meaning of a regular expression.
            raise ClauseError(found=match[0], expected="a valid escape sequence (write a backslash as `\\\\`)")
        return _ESCAPES[escape]

    unescaped = _ESCAPED.sub(decode_escape, text[1:-1])
    # As in JSON, a character above U+FFFF is written as two escapes. The UTF-16 round trip joins these pairs.
    try:
        return unescaped if unescaped.isascii() else unescaped.encode("utf-16", "surrogatepass").decode("utf-16")
    except UnicodeDecodeError:
        raise UnfitValue(detail="a string is not valid Unicode: it contains half of a surrogate pair") from None


def _parse_integer(text: str) -> int:
    """Parse an integer. It is a LONG if it ends in `L` or is too large for an INTEGER.

    As in Java, it is octal if it begins with 0.
    """
    try:
        value = int(text.rstrip("lL"), 8 if text[0] == "0" else 10)
    except ValueError:
        raise UnfitValue(
            detail=f"invalid number `{text[:100]}`: it is either too long, or starts with 0 and is not octal"
        ) from None
    return Long(value) if text[-1] in "lL" or value >= 1 << 31 else value


def _parse_row_count(number: Token | syntax.Expression) -> int:
    """Parse a count, such as the argument of SKIP or LIMIT, from a number token or a bound parameter."""
    if isinstance(number, Token):
        return min(int(_parse_integer(number)), _MAX_ROW_COUNT)
    if not isinstance(number, syntax.Literal) or type(number.value) is not int:
        raise WrongParameters(detail="the values for SKIP and LIMIT must be integers")
    return min(number.value, _MAX_ROW_COUNT)


def _parse_cluster_id(number: Token) -> int:
    if (cluster_id := int(_parse_integer(number))) > MAX_CLUSTER_ID:
        raise UnfitValue(detail=f"record cluster id `{number[:100]}` is out of range: the maximum is {MAX_CLUSTER_ID}")
    return cluster_id


def _parse_float(text: str) -> float:
    """Parse a floating-point literal.

    As in OrientDB, it is a FLOAT if that loses no digits, and otherwise a DOUBLE. An `f` or `d` suffix forces the type.
    """
    double = parse_double(text.rstrip("fFdD"))
    single = to_float32(double)
    if text[-1] in "fFdD":
        return single if text[-1] in "fF" else float(double)
    if isinstance(double, RoundedDouble):
        return double
    return single if math.isfinite(single) and float(single.format_shortest()) == double else double


def _check_attribute(token: Token) -> str:
    name = to_lower_case(token)
    if name not in _ATTRIBUTES:
        raise StatementNotSupported(what=f"The attribute {name}", instead=f": use one of {', '.join(_ATTRIBUTES)}")
    return name


def _build_subscript(_: Any, base: syntax.Expression, key: syntax.Expression) -> syntax.Subscript:
    if isinstance(key, syntax.Arithmetic) and key.operator == "-" and isinstance(key.left, syntax.Literal):
        raise StatementNotSupported(what="A range of items, such as [0-2],", instead="")
    return syntax.Subscript(base, key)


class SyntaxBuilder:
    """The rule methods that templates.py calls. Each receives the converted children of its grammar rule.

    Statements share the results, so a method must return an immutable value that depends only on its arguments. The two
    methods that bind parameters are the exception.
    """

    def __init__(self, parameters: Parameters) -> None:
        self._parameters = parameters

    def start(self, statement: Any) -> Any:
        return statement

    def name(self, token: Token) -> str:
        return token[1:-1] if token.type == "QUOTED" else str(token)

    def keyword(self, token: Token) -> str:
        return self.name(token).upper()

    def cluster_name(self, name: str) -> str:
        return str(name)

    def index_name(self, *names: str) -> str:
        return ".".join(names)

    # --- queries

    explain = syntax.Explain
    distinct = _make_flag_clause_rule("distinct")
    projection = syntax.Projection
    from_clause = _make_value_clause_rule("target")
    where = _make_value_clause_rule("where")
    group_by = _make_list_clause_rule("group_by")
    order_by = _make_list_clause_rule("order_by")
    unwind = _make_list_clause_rule("unwind")
    lets = _make_list_clause_rule("lets")
    query_target = syntax.QueryTarget
    cluster_target = _make_named_target_rule(syntax.ClusterTarget)
    index_target = _make_named_target_rule(syntax.IndexTarget)

    def select(self, *children: Any) -> syntax.Select:
        return _build_node(syntax.Select, *children)

    def query_variable(self, name: str, expression: syntax.Expression) -> syntax.QueryVariable:
        if not name.startswith("$") or to_lower_case(name) in syntax.BUILTIN_VARIABLES:
            raise ClauseError(found=name, expected="a variable name that begins with $ and is not built in")
        return syntax.QueryVariable(name, expression)

    steps = _collect_children
    while_ = _make_value_clause_rule("condition")

    def max_depth(self, number: Token) -> Clause:
        return Clause("max_depth", _parse_row_count(number))

    def traverse(self, *children: Any) -> syntax.Select:
        """Represent TRAVERSE as `SELECT * FROM <traversal>`. Only LIMIT belongs to the outer SELECT."""
        query_clauses = [child for child in children if isinstance(child, Clause) and child.field == "limit"]
        parts = [child for child in children if child not in query_clauses]
        target = _build_node(syntax.TraverseTarget, *parts)
        return _build_node(syntax.Select, *query_clauses, Clause("target", target))

    def projections(self, *columns: syntax.Projection) -> Clause:
        return Clause("projections", () if columns == (syntax.Projection(syntax.Star()),) else columns)

    def ordering(self, expression: syntax.Expression, direction: Token | None = None) -> syntax.Ordering:
        return syntax.Ordering(expression, descending=direction is not None and direction.type == "DESCENDING")

    def skip(self, number: Token | syntax.Expression) -> Clause:
        return Clause("skip", max(0, _parse_row_count(number)))

    def limit(self, *number: Token | syntax.Expression) -> Clause:
        # In OrientDB, LIMIT -1 means no limit.
        count = -1 if number[0] == "-" else _parse_row_count(number[-1])
        return Clause("limit", None if count < 0 else count)

    def page(self, limit: Clause) -> Clause:
        return limit

    def class_target(self, name: str) -> syntax.ClassTarget:
        return syntax.ClassTarget(name.partition(":")[2] if isinstance(name, Token) else name)

    def value_target(self, variable: str, *names: str) -> syntax.ValueTarget:
        if not variable.startswith("$"):
            raise ClauseError(found=f"{variable}.{names[0]}", expected="a class or a variable")
        base = cast("syntax.Expression", syntax.Field(variable))
        return syntax.ValueTarget(reduce(syntax.MemberAccess, names, base))

    def metadata_target(self, token: Token) -> syntax.MetadataTarget:
        return syntax.MetadataTarget(to_lower_case(token.partition(":")[2]))

    def record_target(self, *rids: Token) -> syntax.RecordTarget:
        return syntax.RecordTarget(tuple(RID(str(rid)) for rid in rids))

    def parameter_target(self, value: syntax.Expression) -> syntax.RecordTarget | syntax.ClassTarget:
        items = value.items if isinstance(value, syntax.ListLiteral) else (value,)
        values = [item.value for item in items if isinstance(item, syntax.Literal)]
        if len(values) == 1 and is_string(values[0]):
            return syntax.ClassTarget(values[0])
        if not all(isinstance(rid, RID) for rid in values):
            raise WrongParameters(
                detail="the target of a statement must be a record, a list of records, or a class name"
            )
        return syntax.RecordTarget(tuple(values))

    # --- statements on records

    field_path = syntax.Field
    member_path = syntax.MemberAccess
    item_path = _build_subscript
    assignments = _collect_children
    set_fields = syntax.SetFields
    remove_fields = _make_sequence_rule(syntax.RemoveFields)
    merge = syntax.MergeContent
    content = syntax.ReplaceContent
    insert_cluster = _make_value_clause_rule("cluster")
    value_row = _collect_children
    create_set = _make_value_clause_rule("assignments")
    create_content = _make_value_clause_rule("content")
    record_class = _make_value_clause_rule("class_name")
    edge_from = _make_value_clause_rule("source")
    edge_to = _make_value_clause_rule("destination")
    unsafe = _make_flag_clause_rule("unsafe")
    polymorphic = _make_flag_clause_rule("polymorphic")
    delete = _make_statement_rule(syntax.Delete, "")
    delete_vertex = _make_statement_rule(syntax.Delete, "VERTEX")
    delete_edge = _make_statement_rule(syntax.Delete, "EDGE")
    delete_any_edge = _make_statement_rule(syntax.Delete, "EDGE", syntax.ClassTarget("E"))
    delete_between = _make_statement_rule(syntax.DeleteEdgesBetween)
    create_vertex = _make_statement_rule(syntax.CreateVertex)
    create_edge = _make_statement_rule(syntax.CreateEdge)
    truncate_record = syntax.Truncate
    upsert = _make_flag_clause_rule("upsert")
    return_count = _make_flag_clause_rule("returning", None)
    return_deleted = _make_flag_clause_rule("returning", syntax.Returning(before=True))

    def return_after(self, *projections: Clause) -> Clause:
        return Clause("returning", _build_node(syntax.Returning, *projections))

    def return_before(self, *projections: Clause) -> Clause:
        return Clause("returning", _build_node(syntax.Returning, *projections, Clause("before", value=True)))

    return_new = return_after

    def assignment(self, path: syntax.Expression, *operator_and_value: Any) -> syntax.Assignment:
        *operator, value = operator_and_value
        return syntax.Assignment(path, value, str(operator[0]) if operator else "=")

    def increment(self, assignments: tuple[syntax.Assignment, ...]) -> syntax.Increment:
        for assignment in assignments:
            if assignment.operator != "=":
                raise ClauseError(found=assignment.operator, expected="= after INCREMENT")
        return syntax.Increment(assignments)

    def removal(
        self, path: syntax.Expression, value: syntax.Expression | None = None
    ) -> tuple[syntax.Expression, syntax.Expression | None]:
        return path, value

    def insert_set(self, assignments: tuple[syntax.Assignment, ...]) -> Clause:
        return Clause("rows", (assignments,))

    def insert_values(self, *children: Any) -> Clause:
        names = [child for child in children if isinstance(child, str)]
        rows = [child for child in children if isinstance(child, tuple)]
        for row in rows:
            if len(row) != len(names):
                raise ClauseError(found=f"{len(row)} values", expected=f"{len(names)}, one for each field")
        fields = [syntax.Field(name) for name in names]
        return Clause("rows", tuple(tuple(map(syntax.Assignment, fields, row, strict=True)) for row in rows))

    def insert_content(self, content: syntax.ListLiteral | syntax.MapLiteral) -> Clause:
        return Clause("content", content.items if isinstance(content, syntax.ListLiteral) else (content,))

    def insert(self, target: syntax.ClassTarget | syntax.ClusterTarget, *clauses: Clause) -> syntax.Insert:
        if isinstance(target, syntax.ClassTarget):
            return _build_node(syntax.Insert, Clause("class_name", target.name), *clauses)
        return _build_node(syntax.Insert, Clause("cluster", target.name), *clauses)

    def update(self, target: Any, *children: Any) -> syntax.Update:
        changes = tuple(child for child in children if not isinstance(child, Clause))
        clauses = (child for child in children if isinstance(child, Clause))
        return _build_node(syntax.Update, target, changes, *clauses)

    def truncate_class(self, name: str, *clauses: Clause) -> syntax.Truncate:
        return _build_node(syntax.Truncate, syntax.ClassTarget(name), *clauses)

    def truncate_cluster(self, name: str, *clauses: Clause) -> syntax.Truncate:
        return _build_node(syntax.Truncate, syntax.ClusterTarget(name), *clauses)

    # --- transactions and variables

    begin = syntax.Begin
    rollback = syntax.Rollback
    return_ = syntax.Return

    def commit(self, retries: Token | None = None) -> syntax.Commit:
        return syntax.Commit(0 if retries is None else _parse_row_count(retries))

    def let(self, name: str, source: Any) -> syntax.Let:
        return syntax.Let("$" + name.removeprefix("$"), source)

    def variable(self, token: Token) -> syntax.Field:
        return syntax.Field(str(token))

    # --- statements on the schema

    extends = _make_list_clause_rule("super_classes")
    abstract = _make_flag_clause_rule("abstract")
    not_exists = _make_flag_clause_rule("if_not_exists")
    exists = _make_flag_clause_rule("if_exists")
    force = _make_flag_clause_rule("force")
    linked = _make_value_clause_rule("linked")
    attributes = _make_list_clause_rule("attributes")
    create_class = _make_statement_rule(CreateClass)
    alter_class = _make_statement_rule(AlterClass)
    drop_class = _make_statement_rule(DropClass)
    create_property = _make_statement_rule(CreateProperty)
    alter_property = _make_statement_rule(AlterProperty)
    drop_property = _make_statement_rule(DropProperty)
    alter_cluster = AlterCluster
    drop_cluster = _make_statement_rule(DropCluster)
    drop_index = _make_statement_rule(DropIndex)

    def class_clusters(self, *numbers: Token) -> Clause:
        return Clause("clusters", tuple(map(_parse_cluster_id, numbers)))

    def attribute(self, name: str, value: str | None = "true") -> tuple[str, str | None]:
        # MANDATORY without a value means MANDATORY TRUE.
        return name, value

    def attribute_value(self, *parts: str | None) -> str | None:
        return parts[0] if len(parts) == 1 else "=".join(part or "" for part in parts)

    def word_value(self, name: str) -> str:
        return name

    def signed_word(self, sign: Token, name: str) -> str:
        return sign + name

    def null_value(self) -> None:
        return None

    def true_value(self) -> str:
        return "true"

    def false_value(self) -> str:
        return "false"

    def number_value(self, *sign_and_digits: Token) -> str:
        return "".join(sign_and_digits).rstrip("lLfFdD")

    def text_value(self, token: Token) -> str:
        return _unquote_string(token)

    def cluster_id(self, number: Token) -> Clause:
        return Clause("id", _parse_cluster_id(number))

    create_cluster = _make_statement_rule(CreateCluster)

    def index_field(self, name: str, *rest: str) -> IndexedField:
        by = [part.upper() for part in rest if isinstance(part, Token)]
        collate = [to_lower_case(part) for part in rest if not isinstance(part, Token)]
        return IndexedField(name, "".join(by), "".join(collate))

    def index_on(self, class_name: str, *fields: IndexedField) -> tuple[Clause, Clause]:
        return Clause("class_name", class_name), Clause("fields", fields)

    def key_types(self, *_: str) -> None:
        raise StatementNotSupported(
            what="CREATE INDEX with key types", instead=": omit them, because the property types are used"
        )

    def metadata(self, metadata: syntax.MapLiteral) -> Clause:
        ignore_nulls = False
        for key, value in metadata.entries:
            if (
                to_lower_case(key) != "ignorenullvalues"
                or not isinstance(value, syntax.Literal)
                or not isinstance(value.value, bool)
            ):
                raise ClauseError(found=key, expected="ignoreNullValues: true or false")
            ignore_nulls = value.value
        return Clause("ignore_nulls", ignore_nulls)

    def create_index(self, *children: Any) -> CreateIndex:
        parts: list[Any] = []
        for child in children:
            # `index_on` returns a tuple of two clauses.
            parts.extend(child if type(child) is tuple else (child,))
        return _build_node(CreateIndex, *parts)

    # --- the console

    disconnect = Disconnect
    info = ShowInfo
    info_class = _make_info_rule("CLASS")
    info_property = _make_info_rule("PROPERTY")
    info_cluster = _make_info_rule("CLUSTER")
    info_index = _make_info_rule("INDEX")
    export = _make_utility_rule("EXPORT")
    import_ = _make_utility_rule("IMPORT")
    backup = _make_utility_rule("BACKUP")
    restore = _make_utility_rule("RESTORE")
    check = _make_utility_rule("CHECK")
    exit = Exit

    def connect(self, arguments: Token) -> Connect:
        return Connect(parse_database_address("CONNECT", arguments))

    def use(self, name: str) -> Connect:
        return Connect(DatabaseAddress(name))

    def create_database(self, arguments: Token) -> CreateDatabase:
        return CreateDatabase(parse_database_address("CREATE DATABASE", arguments))

    def drop_database(self, arguments: Token | None = None) -> DropDatabase:
        return DropDatabase(parse_database_address("DROP DATABASE", arguments) if arguments else None)

    def listing(self, subject: Token) -> ListStatement:
        return ListStatement("CLUSTERS" if subject.upper() == "COLLECTIONS" else subject.upper())

    def browse_class(self, name: str, limit: Token | None = None) -> Browse:
        return Browse(syntax.ClassTarget(name), None if limit is None else _parse_row_count(limit))

    def browse_cluster(self, name: str, limit: Token | None = None) -> Browse:
        return Browse(syntax.ClusterTarget(name), None if limit is None else _parse_row_count(limit))

    def load_record(self, rid: Token) -> LoadRecord:
        return LoadRecord(RID(rid))

    def display_record(self, number: Token) -> DisplayRecord:
        return DisplayRecord(_parse_row_count(number))

    def setting(self, name: str, value: str | None) -> SetSetting:
        return SetSetting(to_lower_case(name), value or "")

    def show_setting(self, name: str) -> ShowSetting:
        return ShowSetting(to_lower_case(name))

    def help(self, topic: str = "") -> Help:
        return Help(" ".join(topic.upper().split()))

    # --- expressions

    star = syntax.Star
    not_ = syntax.Not
    between = syntax.Between
    is_null = syntax.IsNull
    is_defined = syntax.IsDefined
    member = syntax.MemberAccess
    item = _build_subscript
    field = syntax.Field
    subquery = syntax.Subquery
    arguments = _collect_children

    def or_(self, *operands: syntax.Expression) -> syntax.Expression:
        return syntax.Or(operands)

    def and_(self, *operands: syntax.Expression) -> syntax.Expression:
        return syntax.And(operands)

    def is_not_null(self, operand: syntax.Expression) -> syntax.IsNull:
        return syntax.IsNull(operand, negated=True)

    def is_not_defined(self, operand: syntax.Expression) -> syntax.IsDefined:
        return syntax.IsDefined(operand, negated=True)

    def compare(self, left: syntax.Expression, operator: Token, right: syntax.Expression) -> syntax.Comparison:
        return syntax.Comparison(syntax.Comparator(_OPERATOR_ALIASES.get(operator, str(operator))), left, right)

    def compare_word(
        self, left: syntax.Expression, operator: Token, right: syntax.Expression
    ) -> syntax.Comparison | syntax.ContainsWhere:
        comparator = syntax.Comparator(operator.upper())
        if comparator is syntax.Comparator.CONTAINS and isinstance(right, syntax.CONDITIONS):
            return syntax.ContainsWhere(left, right)
        if isinstance(right, syntax.CONDITIONS):
            raise StatementNotSupported(what=f"{comparator} with a condition", instead="")
        if comparator is syntax.Comparator.INSTANCEOF and isinstance(right, syntax.Field):
            right = syntax.Literal(right.name)
        return syntax.Comparison(comparator, left, right)

    def equal(self, left: syntax.Expression, right: syntax.Expression) -> syntax.Comparison:
        return syntax.Comparison(syntax.Comparator.EQUAL, left, right)

    def in_(self, left: syntax.Expression, right: syntax.Expression) -> syntax.Comparison:
        return syntax.Comparison(syntax.Comparator.IN, left, right)

    def not_in(self, left: syntax.Expression, right: syntax.Expression) -> syntax.Comparison:
        return syntax.Comparison(syntax.Comparator.NOT_IN, left, right)

    def arithmetic(self, left: syntax.Expression, operator: Token, right: syntax.Expression) -> syntax.Arithmetic:
        return syntax.Arithmetic(str(operator), left, right)

    def unary_sign(self, sign: Token, operand: syntax.Expression) -> syntax.Expression:
        return syntax.Negative(operand) if sign == "-" else operand

    def attribute_member(self, base: syntax.Expression, name: Token) -> syntax.MemberAccess:
        return syntax.MemberAccess(base, _check_attribute(name))

    def attribute_field(self, name: Token) -> syntax.Field:
        return syntax.Field(_check_attribute(name))

    def method(
        self, base: syntax.Expression, name: str, arguments: tuple[syntax.Expression, ...] = ()
    ) -> syntax.MethodCall:
        return syntax.MethodCall(base, name, arguments)

    def call(self, name: str, arguments: tuple[syntax.Expression, ...] = ()) -> syntax.FunctionCall:
        return syntax.FunctionCall(name, arguments)

    def text(self, token: Token) -> syntax.Literal:
        return syntax.Literal(_unquote_string(token))

    def null(self) -> syntax.Literal:
        return syntax.Literal(None)

    def true(self) -> syntax.Literal:
        return syntax.Literal(True)

    def false(self) -> syntax.Literal:
        return syntax.Literal(False)

    def integer(self, token: Token) -> syntax.Literal:
        return syntax.Literal(_parse_integer(token))

    def decimal(self, token: Token) -> syntax.Literal:
        return syntax.Literal(_parse_float(token))

    def rid(self, token: Token) -> syntax.Literal:
        return syntax.Literal(RID(str(token)))

    def named_parameter(self, token: Token) -> syntax.Expression:
        return self._parameters.bind_named(token[1:])

    def next_parameter(self) -> syntax.Expression:
        return self._parameters.bind_next_positional()

    def entry(self, key: Token, value: syntax.Expression) -> tuple[str, syntax.Expression]:
        name = _unquote_string(key) if key.type in ("STRING", "QUOTED") else str(key)
        return name, value

    list = _make_sequence_rule(syntax.ListLiteral)
    map = _make_sequence_rule(syntax.MapLiteral)
