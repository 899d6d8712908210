"""A database with OrientDB's security classes."""

from dev.harness.paths import EXAMPLES

# A real export with three users, three roles, four policies and three other records.
TEMPLATE = EXAMPLES / "orient-3.2-template.json"
# The start of its password hashes.
HASH = "PBKDF2"


def list_extra_statements(open_marker: str, secret: str) -> list[str]:
    """Return SQL that adds to a database with OUser: a subclass of it, a link to it, and an index that it shares."""
    return [
        "CREATE CLASS Staff EXTENDS OUser, V",
        "CREATE CLASS Note EXTENDS V",
        "CREATE PROPERTY Note.owner LINK OUser",
        "CREATE PROPERTY V.tag STRING",
        "CREATE INDEX V.tag NOTUNIQUE",
        f"CREATE VERTEX Staff SET name = 'eve', password = '{secret}', status = 'ACTIVE', tag = '{secret}'",
        f"CREATE VERTEX Note SET tag = '{open_marker}', owner = first((SELECT FROM Staff))",
    ]
