"""The gRPC service that stores the orders. Its messages are JSON, so that the example needs no generated code."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import grpc

from stores import orders


def create(request, _context):
    with orders() as connection, connection.cursor() as cursor:
        cursor.execute("INSERT INTO orders (item) VALUES (%s) RETURNING id", [request["item"]])
        return {"order": cursor.fetchone()[0]}


def count(_request, _context):
    with orders() as connection, connection.cursor() as cursor:
        cursor.execute("SELECT count(*), count(*) FILTER (WHERE reported) FROM orders")
        return dict(zip(["orders", "reported"], cursor.fetchone()))


def method(function):
    return grpc.unary_unary_rpc_method_handler(function, json.loads, lambda reply: json.dumps(reply).encode())


if "GRACEFUL" in os.environ:
    server = grpc.server(ThreadPoolExecutor(8), options=[("grpc.max_connection_age_ms", 5000)])
    signal.signal(signal.SIGTERM, lambda *_: server.stop(grace=8))
else:
    server = grpc.server(ThreadPoolExecutor(8))

methods = {"Create": method(create), "Count": method(count)}
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop.Orders", methods)])
server.add_insecure_port("0.0.0.0:50051")
server.start()
server.wait_for_termination()
