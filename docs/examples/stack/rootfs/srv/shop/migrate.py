"""Brings the database's schema up to date."""

import time
from pathlib import Path

import psycopg2

from stores import orders

# The services of a stack start in any order.
for _ in range(300):
    try:
        orders()
        break
    except psycopg2.OperationalError as error:
        print(f"waiting for PostgreSQL: {error}", flush=True)
        time.sleep(1)

with orders() as connection, connection.cursor() as cursor:
    cursor.execute(Path("schema.sql").read_text())
