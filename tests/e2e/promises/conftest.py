"""One scenario for each promise of docs/promises.md. `make test` runs this folder, and no other scenario.

They run on the production fixture, with the shipped client options. The tests of a file share one site, in any order.
So each test has a database of its own, and none may rely on which node leads.
"""

import itertools
from collections.abc import Iterator

import pytest

from quiesce import Client
from tests.support.e2e.people import make_database
from tests.support.e2e.production import Production, open_empty_site

_DATABASE_NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def patient_connections() -> None:
    """Overrides the fixture of the other scenarios, which changes the options of clients."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Production]:
    with open_empty_site(tmp_path_factory.mktemp("site")) as site:
        site.create()
        yield site


@pytest.fixture
def application(site: Production) -> Iterator[Client]:
    with site.connect_application() as client:
        yield client


@pytest.fixture
def database(application: Client) -> str:
    """The name of a new database with 20 people."""
    name = f"database{next(_DATABASE_NUMBERS)}"
    make_database(application, 20, database=name)
    return name
