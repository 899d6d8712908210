"""A FastAPI service that keeps the stock of a shop.

gunicorn --preload --workers 2 --worker-class uvicorn_worker.UvicornWorker web_service:app
"""

import os

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel

import quiesce

# With --preload, gunicorn imports this module once, and then forks. Each worker opens its own connections.
client = quiesce.Client(os.environ["DATABASE_URL"])

shop = client.create_database(exist_ok=True)
shop.command("CREATE CLASS Product IF NOT EXISTS")
shop.command("CREATE PROPERTY Product.name IF NOT EXISTS STRING")
shop.command("CREATE INDEX Product.name IF NOT EXISTS ON Product (name) UNIQUE")

app = FastAPI()


class Product(BaseModel):
    """A product, and how many items of it are in stock."""

    name: str
    stock: int


# The handlers are not `async`, because this client blocks. FastAPI runs them in threads, which share the client.
@app.post("/products", status_code=201)
def add_product(product: Product) -> dict[str, str]:
    """Store a new product, and return its record id."""
    try:
        [written] = shop.write([quiesce.create(product.model_dump(), class_name="Product")])
    except quiesce.DuplicateKey:
        raise HTTPException(409, f"{product.name} already exists") from None
    return {"id": str(written.rid)}


@app.get("/products", response_model=list[Product])
def list_products(min_stock: int = 0) -> list[quiesce.Row]:
    """Return the products that have at least this stock. Rows are mappings, so FastAPI needs no conversion."""
    return list(shop.query("SELECT FROM Product WHERE stock >= ? ORDER BY name", [min_stock]))


@app.post("/products/{name}/sales")
def sell_product(name: str) -> Product:
    """Take one item from the stock. If another request sells the same product meanwhile, the transaction is retried."""

    def take_item(transaction: quiesce.Transaction) -> Product:
        rows = list(transaction.query("SELECT FROM Product WHERE name = ?", [name]))
        if not rows:
            raise HTTPException(404, f"There is no {name}")
        product = Product.model_validate(rows[0])
        if product.stock == 0:
            raise HTTPException(409, f"{name} is sold out")
        product.stock -= 1
        transaction.command("UPDATE Product SET stock = :stock WHERE name = :name", product.model_dump())
        return product

    return shop.run_transaction(take_item)
