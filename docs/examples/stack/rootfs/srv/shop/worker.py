"""Reports each order, at least once, to an HTTP endpoint outside the cluster."""

import os
import time
from urllib.request import urlopen

import psycopg2
import redis

from stores import cache, orders

REPORT_URL = os.environ["REPORT_URL"]

NEXT_BATCH = "SELECT id FROM orders WHERE NOT reported ORDER BY id LIMIT 50 FOR UPDATE SKIP LOCKED"


def report_batch():
    """Reports up to 50 orders. Returns whether there were any to report."""
    with orders() as connection, connection.cursor() as cursor:
        cursor.execute(NEXT_BATCH)
        found = [order for (order,) in cursor.fetchall()]
        if found:
            urlopen(f"{REPORT_URL}?orders={','.join(map(str, found))}", timeout=5).close()
            cursor.execute("UPDATE orders SET reported = true WHERE id = ANY(%s)", [found])
            print(f"reported {len(found)} orders, the last is {found[-1]}", flush=True)
    return bool(found)


while True:
    try:
        while report_batch():
            pass
        # Wait for a new order. The list is only a wake-up signal: the orders are read from PostgreSQL.
        cache.brpop("new-orders", timeout=5)
        cache.delete("new-orders")
    except (psycopg2.Error, redis.ConnectionError):
        # The services of a stack start in any order.
        print("waiting for PostgreSQL and Redis", flush=True)
        time.sleep(1)
