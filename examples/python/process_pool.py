"""Write from a pool of processes, and handle the workers' errors in the parent."""

import os
from concurrent.futures import ProcessPoolExecutor

import quiesce

# Creating a client opens no connection. Each process connects when it makes its first call.
client = quiesce.Client(os.environ["DATABASE_URL"])
newsletter = client.database("newsletter")


def subscribe(email: str) -> quiesce.RID:
    """Store a subscriber, and return the id of the record. This runs in a worker."""
    [written] = newsletter.write([quiesce.create({"email": email}, class_name="Subscriber")])
    return written.rid


def main() -> None:
    """Subscribe three addresses, one of which has subscribed before."""
    client.create_database("newsletter", exist_ok=True)
    newsletter.command("CREATE CLASS Subscriber IF NOT EXISTS")
    newsletter.command("CREATE PROPERTY Subscriber.email IF NOT EXISTS STRING")
    newsletter.command("CREATE INDEX Subscriber.email IF NOT EXISTS ON Subscriber (email) UNIQUE")
    newsletter.command("DELETE FROM Subscriber")
    subscribe("ada@example.org")

    emails = ["ada@example.org", "grace@example.org", "edsger@example.org"]
    with ProcessPoolExecutor(max_workers=2) as pool:
        futures = {email: pool.submit(subscribe, email) for email in emails}
        for email, future in futures.items():
            try:
                print(f"{email} subscribed as {future.result()}")
            except quiesce.DuplicateKey as error:
                # The error arrives with its class, its message and its fields.
                print(f"{email} is already {error.fields['rid']}")


if __name__ == "__main__":
    main()
