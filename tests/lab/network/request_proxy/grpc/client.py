"""A gRPC client with one channel and default settings. It runs in the directory that the servers know as /shared.

Each line of input is a JSON array with the name of a function and its arguments. Each line of output is a result.
"""

import json
import os
import queue
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import grpc

channel = grpc.insecure_channel(sys.argv[1])
who, echo, inspect, missing = (channel.unary_unary(f"/test.Probe/{it}") for it in ["Who", "Echo", "Inspect", "Missing"])
join = channel.stream_unary("/test.Probe/Join")
chat = channel.stream_stream("/test.Probe/Chat")
held = []


def source(count, end, timeout=60):
    return channel.unary_stream("/test.Probe/Source")(json.dumps([count, end]).encode(), timeout)


def load(count, rate):
    """Returns the responding slot or the error code, and the milliseconds, of each call."""

    def timed():
        begun = time.monotonic()
        try:
            result = who(b"", 30).decode()
        except grpc.RpcError as error:
            result = error.code().name
        return result, (time.monotonic() - begun) * 1000

    with ThreadPoolExecutor(32) as pool:
        calls = [time.sleep(1 / rate) or pool.submit(timed) for _ in range(count)]
    return [call.result() for call in calls]


def outcome(call, is_stream=False):
    messages = []
    try:
        messages.extend(call if is_stream else [call.result()])
    except grpc.RpcError:
        pass
    # Only the presence of a date is reproducible.
    lists = call.initial_metadata(), call.trailing_metadata()
    metadata = [sorted((key, key == "date" or value) for key, value in it) for it in lists]
    return f"{call.code().name} {messages} {call.details()} {metadata}"


def interrupted(timeout, action):
    call = source(1, "hang", timeout)
    next(call)
    action(call)
    code = call.code().name
    for _ in range(500):
        if os.path.exists("cancelled"):
            os.remove("cancelled")
            return code
        time.sleep(0.02)
    return "the server did not notice"


def converse(last):
    requests = queue.Queue()
    call = chat(iter(requests.get, None))
    for message in b"a", b"", b"c":
        requests.put(message)
        assert next(call) == message
    requests.put(last)
    return call


def flow_control():
    """Writes up to 128 MiB without reading the echo. The writes must block, and all data must arrive later."""
    sent, limit, seen = 0, 2048, 0

    def produce():
        nonlocal sent
        while sent < limit:
            sent += 1
            yield bytes(65536)

    call = chat(produce(), 120)
    while not sent or seen != sent:
        seen = sent
        time.sleep(1)
    is_blocked, limit = sent < limit, 0
    return is_blocked and sum(1 for _ in call) == sent


def behaviours(headers):
    large = os.urandom(4_000_000)
    return {
        "metadata": outcome(inspect.future(b"", 600, [*map(tuple, headers), ("x-bin", bytes(range(250, 256)))])),
        "client stream": outcome(join.future(iter([b"a", b"", b"c"]), 60)),
        "server stream": outcome(source(3, "ok"), True),
        "both streams": outcome(converse(None), True),
        "early error": outcome(source(0, "fail"), True),
        "late error": outcome(source(2, "fail"), True),
        "unknown method": outcome(missing.future(b"", 60)),
        "deadline": interrupted(2, lambda call: None),
        "cancellation": interrupted(60, lambda call: call.cancel()),
        "large": echo(large, 60) == large,
        "compressed": echo(bytes(9999), 60, compression=grpc.Compression.Gzip) == bytes(9999),
        "too large": outcome(echo.future(bytes(5_000_000), 60)),
        "flow control": flow_control(),
        "server dies": outcome(converse(b"die"), True).split()[0],
    }


def open_stream():
    held.append(source(1, "hang"))
    next(held[0])


def wait_stream():
    return held.pop().code().name


for name, *arguments in map(json.loads, sys.stdin):
    print(json.dumps(globals()[name](*arguments)), flush=True)
