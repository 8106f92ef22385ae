"""Connections to PostgreSQL, which stores the orders, and to Redis, which stores data that may be lost."""

import threading
from pathlib import Path

import psycopg2
from redis import Redis
from redis.backoff import ExponentialBackoff
from redis.exceptions import ConnectionError
from redis.retry import Retry

PASSWORD = Path("/run/secrets/db-password")

# Reconnect when the Redis task is replaced, for example because its node is drained.
cache = Redis("cache", retry=Retry(ExponentialBackoff(cap=1, base=0.05), 5), retry_on_error=[ConnectionError])

_thread = threading.local()


def orders():
    """Returns the calling thread's PostgreSQL connection. A `with` block on the connection is one transaction."""
    if getattr(_thread, "connection", None) is None or _thread.connection.closed:
        _thread.connection = psycopg2.connect(host="db", user="postgres", password=PASSWORD.read_text().strip())
    return _thread.connection
