"""The shop's HTTP API. `POST /orders` creates an order, and `GET /` returns the number of orders."""

import json
import os

import grpc

from stores import cache

channel = grpc.insecure_channel("orders:50051")


def call(method, **request):
    return json.loads(channel.unary_unary(f"/shop.Orders/{method}")(json.dumps(request).encode()))


def create_order(item):
    created = call("Create", item=item)
    # Wake up a worker.
    cache.lpush("new-orders", created["order"])
    return created


def count():
    return call("Count") | {"visits": cache.incr("visits")}


def app(request, respond):
    match request["REQUEST_METHOD"], request["PATH_INFO"]:
        case "POST", "/orders":
            length = int(request.get("CONTENT_LENGTH") or 0)
            status, body = "200 OK", create_order(request["wsgi.input"].read(length).decode())
        case "GET", "/":
            status, body = "200 OK", count()
        case "GET", "/health":
            status, body = "200 OK", {}
        case _:
            status, body = "404 Not Found", {}
    body["release"] = os.environ["RELEASE"]
    content = json.dumps(body).encode() + b"\n"
    respond(status, [("Content-Type", "application/json"), ("Content-Length", str(len(content)))])
    return [content]
