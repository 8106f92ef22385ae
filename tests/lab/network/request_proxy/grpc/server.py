"""A gRPC server with default settings and messages of plain bytes. /shared is a directory of the test."""

import json
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

SLOT = os.environ["MESH_TASK_SLOT"]
TRAILERS = [("x-last", "one"), ("grpc-status-details-bin", b"\x08\x09\x12\x00")]
attempts = open("/shared/attempts", "ab", buffering=0)


def who(_request, context):
    """Returns the task's slot. The file /shared/SLOT holds a delay in milliseconds and status codes to draw from."""
    attempts.write(b".")
    fault = Path("/shared", SLOT)
    delay, *codes = fault.read_text().split() if fault.exists() else (0, "OK")
    code = random.choice(codes)
    time.sleep(int(delay) / 1000)
    if random.random() * 100 < int(os.environ.get("FAIL_PERCENT", 0)):
        code = "INTERNAL"
    if code != "OK":
        context.abort(grpc.StatusCode[code], "injected")
    return SLOT.encode()


def inspect(_request, context):
    context.send_initial_metadata([("x-first-bin", b"\xff\x00")])
    context.set_trailing_metadata(TRAILERS)
    metadata = sorted(context.invocation_metadata(), key=lambda it: it.key)
    return repr([metadata, context.peer().rpartition(":")[0], round(context.time_remaining() / 60)]).encode()


def source(request, context):
    """Sends `count` messages, and ends in the way that `end` names."""
    count, end = json.loads(request)
    ended = threading.Event()
    context.add_callback(ended.set)
    if end == "hang":
        # gRPC does not resume the generator if the cancellation arrives first.
        context.add_callback(Path("/shared/cancelled").touch)
    yield from (b"%d" % number for number in range(count))
    context.set_trailing_metadata(TRAILERS)
    if end == "fail":
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, "100% naïve")
    if end == "hang":
        ended.wait()


def chat(requests, _context):
    for request in requests:
        if request == b"die":
            os._exit(1)
        yield request


methods = {
    "Who": grpc.unary_unary_rpc_method_handler(who),
    "Echo": grpc.unary_unary_rpc_method_handler(lambda request, _: request),
    "Inspect": grpc.unary_unary_rpc_method_handler(inspect),
    "Join": grpc.stream_unary_rpc_method_handler(lambda requests, _: b"".join(requests)),
    "Source": grpc.unary_stream_rpc_method_handler(source),
    "Chat": grpc.stream_stream_rpc_method_handler(chat),
}
server = grpc.server(ThreadPoolExecutor(32), [grpc.method_handlers_generic_handler("test.Probe", methods)])
for port in 9091, 9090:
    server.add_insecure_port(f"0.0.0.0:{port}")
server.start()
server.wait_for_termination()
