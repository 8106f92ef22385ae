"""Tells an address outside of the cluster of each order, at least once."""

import os
import time
from urllib.request import urlopen

import psycopg2
import redis

from stores import cache, orders

OUTSIDE = os.environ["OUTSIDE"]

NEXT = "SELECT id FROM orders WHERE NOT told ORDER BY id LIMIT 50 FOR UPDATE SKIP LOCKED"


def tell():
    """Tells of the next orders; whether there were any."""
    with orders() as connection, connection.cursor() as cursor:
        cursor.execute(NEXT)
        found = [order for (order,) in cursor.fetchall()]
        if found:
            urlopen(f"{OUTSIDE}?orders={','.join(map(str, found))}", timeout=5).close()
            cursor.execute("UPDATE orders SET told = true WHERE id = ANY(%s)", [found])
            print(f"told of {len(found)} orders, the last is {found[-1]}", flush=True)
    return bool(found)


while True:
    try:
        while tell():
            pass
        # What was taken from now on wakes it again.
        cache.brpop("new-orders", timeout=5)
        cache.delete("new-orders")
    except (psycopg2.OperationalError, redis.ConnectionError):
        # The services of a stack start in any order.
        print("waiting for PostgreSQL and Redis", flush=True)
        time.sleep(1)
