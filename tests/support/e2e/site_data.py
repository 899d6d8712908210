"""Writes and reads the data of the production fixture."""

import urllib.error
import urllib.request
from typing import Any

from quiesce import RID, Client
from quiesce.records import create
from tests.support.e2e.people import contents, person
from tests.support.e2e.production import DATABASES, Production


def read_databases(client: Client) -> dict[str, object]:
    return {database: contents(client, database) for database in DATABASES}


def write_person(client: Client, number: int) -> None:
    for database in DATABASES:
        client.database(database).write([create(person(number), class_name="Person")])


def write_and_back_up(production: Production, number: int, *host_numbers: int) -> dict[str, object]:
    """Write as the application, run the policy, and return the data of its snapshot."""
    with production.connect_application(*host_numbers) as client:
        write_person(client, number)
        production.back_up()
        return read_databases(client)


def probe(url: str) -> int:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


DATABASE = "orders"


def read_documents(client: Client, class_name: str) -> dict[RID, Any]:
    return {record.rid: record.document() for record in client.database(DATABASE).scan(class_name=class_name)}


def create_token(site: Production, user: str, *roles: str) -> dict[str, str]:
    site.run("users", "create", user, "--no-password", *(f"--role={role}" for role in roles))
    return {"QUIESCE_TOKEN": site.run("users", "tokens", "create", user).strip()}
