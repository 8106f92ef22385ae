"""A gRPC server, or with the arguments ADDRESS and ROOT_CERTIFICATE a client that checks each kind of call."""
import concurrent.futures
import queue
import sys
import threading

import grpc

cancelled = threading.Event()


def unary(request, context):
    context.set_trailing_metadata([item for item in context.invocation_metadata() if item.key == "trace"])
    if request == b"fail":
        context.abort(grpc.StatusCode.NOT_FOUND, "no such order")
    if request == b"wait":
        cancelled.wait()
    return request


def both(requests, context):
    context.add_callback(cancelled.set)
    yield from requests


if len(sys.argv) == 1:
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(8), [grpc.method_handlers_generic_handler("T", {
        "unary": grpc.unary_unary_rpc_method_handler(unary),
        "down": grpc.unary_stream_rpc_method_handler(lambda request, _: iter([request] * 3)),
        "up": grpc.stream_unary_rpc_method_handler(lambda requests, _: b"".join(requests)),
        "both": grpc.stream_stream_rpc_method_handler(both),
    })])
    server.add_insecure_port("127.0.0.1:PORT")
    server.start()
    server.wait_for_termination()

options = [("grpc.ssl_target_name_override", "a.example.test"), ("grpc.enable_http_proxy", 0)]
channel = grpc.secure_channel(sys.argv[1], grpc.ssl_channel_credentials(sys.argv[2].encode()), options)
call, large = channel.unary_unary("/T/unary"), b"x" * 3_000_000
reply, status = call.with_call(large, metadata=[("trace", "1")])
assert reply == large and ("trace", "1") in status.trailing_metadata()
assert call.future(b"fail").details() == "no such order"
assert call.future(b"wait", timeout=0.2).code() == grpc.StatusCode.DEADLINE_EXCEEDED
assert all(future.result() == b"a" for future in [call.future(b"a") for _ in range(500)])
assert list(channel.unary_stream("/T/down")(large)) == [large] * 3
assert channel.stream_unary("/T/up")(iter([b"a"] * 5000)) == b"a" * 5000
requests = queue.Queue()
replies = channel.stream_stream("/T/both")(iter(requests.get, None))
for message in [b"a", b"b"]:
    requests.put(message)
    assert next(replies) == message
replies.cancel()
assert call(b"wait") == b"wait"
requests.put(None)
