"""Usage: differential.py SWARM_SOCKET MESHD_SOCKET MESHCTL

Sends the requests in scenario.py to a Docker Engine and to meshd, and compares the status and every field of the
responses. Fails if a difference is not in the table in docs/project/compatibility.md, or if a row of the table matches
no difference. tests/lab/clients/docker_api.rs starts both daemons.
"""

import fnmatch
import http.client
import http.server
import json
import os
import re
import shlex
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import scenario

API_VERSION = "1.41"
REQUESTS_MIN = 300
TABLE = Path(__file__).parents[2] / "docs/project/compatibility.md"

# Values that differ between any two clusters, and their placeholders.
PLACEHOLDERS = [
    (r"(?s)-----BEGIN.*", "PEM"),
    (r"SWM(TKN|KEY)-1-\S+", "TOKEN"),
    (r"\b([0-9a-f]{64}|[0-9a-z]{25})\b", "ID"),
    (r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)", "TIME"),
    (r"\b10\.(?:0|248)\.\d+\.\d+|192\.0\.2\.1[12]", "ADDRESS"),
    (r"\bn[12]\b", "NODE"),
    (r"^Up (Less than a|About a|\d+) (second|minute)s?", "Up DURATION"),
    # Swarm wraps its own messages in those of gRPC.
    (r"rpc error: code = \w+ desc = ", ""),
    # Swarm lists the services that use an object in the order of their random IDs.
    (r"(?<=following services: ).*", lambda names: ", ".join(sorted(names[0].split(", ")))),
]
VARYING_FIELDS = {"Index", "PID", "time", "timeNano", "CertIssuerSubject", "CertIssuerPublicKey"}


def normalize(value, key=""):
    """Replaces IDs, times and addresses. Drops varying fields, and empty values, which Go treats as absent."""
    if isinstance(value, dict):
        fields = {name: normalize(item, name) for name, item in value.items()}
        return {name: item for name, item in fields.items() if item}
    if isinstance(value, list):
        # Docker's CLI sends the ports of a range in random order. Version 20.10 sorts networks by their random IDs.
        items = [normalize(item) for item in value]
        return sorted(items, key=str) if key in ("Ports", "Networks") else items
    if key in VARYING_FIELDS:
        return None
    if key == "Created" and isinstance(value, int) and value > 0:
        return "UNIX_TIME"
    if isinstance(value, str):
        for pattern, placeholder in PLACEHOLDERS:
            value = re.sub(pattern, placeholder, value).strip()
    return value


def sort_key(item):
    """Returns the name by which an object in a list response is sorted. Neither daemon promises an order."""
    if not isinstance(item, dict):
        return str(item)
    return str(item.get("Spec", {}).get("Name") or item.get("Name") or item.get("Slot"))


def differences(theirs, ours, path=""):
    """Yields the path and both values of each field that differs."""
    if isinstance(theirs or {}, dict) and isinstance(ours or {}, dict):
        theirs, ours = theirs or {}, ours or {}
        for name in sorted(theirs.keys() | ours.keys()):
            yield from differences(theirs.get(name), ours.get(name), f"{path}.{name}".lstrip("."))
    elif isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        for pair in zip(theirs, ours):
            yield from differences(*pair, path)
    elif theirs != ours and (theirs or ours):
        yield path or "body", theirs, ours


class Daemon:
    """One of the two daemons, with a proxy that records the requests of Docker's CLI."""

    def __init__(self, path, proxy):
        self.path, self.proxy, self.log = path, proxy, []
        daemon = self

        class Proxy(http.server.BaseHTTPRequestHandler):
            def forward(self):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                is_ping = self.path.endswith("/_ping")
                status, headers, reply = daemon.send(self.command, self.path, body, record=not is_ping)
                self.send_response_only(status)
                for name in {"Content-Type", "Api-Version", "Ostype"} & {name.title() for name in headers}:
                    self.send_header(name, headers[name])
                self.end_headers()
                if reply:
                    self.wfile.write(reply)

            do_GET = do_HEAD = do_POST = do_DELETE = forward

        threading.Thread(target=socketserver.UnixStreamServer(proxy, Proxy).serve_forever, daemon=True).start()

    def send(self, method, path, body=b"", record=False):
        connection = http.client.HTTPConnection("docker")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(120)
        connection.sock.connect(self.path)
        connection.request(method, path, body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        reply = response.read()
        connection.close()
        if record:
            self.log.append((method, re.sub(r"^/v[\d.]+|\?.*", "", path), response.status, reply))
        return response.status, response.headers, reply

    def get(self, path):
        return json.loads(self.send("GET", f"/v{API_VERSION}{path}")[2])

    def run(self, program, line, host, stdin=""):
        environment = {**os.environ, "DOCKER_API_VERSION": API_VERSION}
        command = [program, "-H", f"unix://{host}", *shlex.split(line)]
        return subprocess.run(command, input=stdin, env=environment, capture_output=True, text=True, timeout=300)


class Comparison:
    """The steps from which scenario.py is built. Each step runs on both daemons and records the differences."""

    def __init__(self, swarm, mesh, meshctl):
        self.daemons, self.meshctl = [swarm, mesh], meshctl
        self.requests, self.commands, self.found = 0, 0, []

    def request(self, method, path, body=None, label=None, lines_with=b""):
        """Sends a request, and compares the lines of the response that contain `lines_with`.

        `path` and `body` can be functions of the daemon, to refer to its IDs and versions.
        """
        for daemon in self.daemons:
            target, content = (part(daemon) if callable(part) else part for part in (path, body))
            content = content if isinstance(content, bytes) else json.dumps(content).encode() if content else b""
            daemon.send(method, f"/v{API_VERSION}{target}", content, record=True)
            *head, reply = daemon.log.pop()
            daemon.log.append((*head, b"\n".join(line for line in reply.splitlines() if lines_with in line)))
        self.compare(label or f"{method} {path}")

    def docker(self, line, stdin=""):
        """Runs Docker's CLI, and compares the responses to all of its requests. NODE stands for the node's ID."""
        codes = []
        for daemon in self.daemons:
            own = line.replace("NODE", daemon.get("/info")["Swarm"]["NodeID"])
            codes.append(daemon.run("docker", own, daemon.proxy, stdin).returncode)
        if codes[0] != codes[1]:
            self.found.append((f"docker {line}", "", "exit", *codes))
        self.compare(f"docker {line}")

    def library(self, interpreter, script):
        """Runs a script that uses a client library, and compares the responses to all of its requests."""
        for daemon in self.daemons:
            environment = {**os.environ, "DOCKER_HOST": f"unix://{daemon.proxy}"}
            subprocess.run([interpreter, Path(__file__).with_name(script)], env=environment, check=True, timeout=300)
        self.compare(script)

    def flags(self, group):
        """Checks that meshctl has the subcommands of `docker GROUP`, and their long and short flags."""
        mesh = self.daemons[1]
        commands = mesh.run("docker", f"{group} --help", mesh.path).stdout.partition("Commands:")[2]
        verbs = re.findall(r"(?m)^  ([a-z-]+) ", commands)
        assert verbs, f"docker {group} has no subcommands"
        for verb in verbs:
            results = [mesh.run(program, f"{group} {verb} --help", mesh.path) for program in ("docker", self.meshctl)]
            theirs, ours = (set(re.findall(r"(?m)^ +((?:-\w, )?--[\w-]+)", it.stdout)) for it in results)
            ours |= {flag.split()[-1] for flag in ours}
            # Docker 23 removed this flag, together with its support for Kubernetes.
            theirs.discard("--orchestrator")
            self.commands += 1
            for flag in ["command"] if results[1].returncode else sorted(theirs - ours):
                self.found.append((f"meshctl {group} {verb}", "", flag, f"{verb} has {flag}", "missing"))

    def output(self, line):
        """Compares what Docker's CLI and meshctl print when both query meshd."""
        mesh = self.daemons[1]
        results = [mesh.run(program, line, mesh.path) for program in ("docker", self.meshctl)]
        theirs, ours = ([row.split() for row in it.stdout.splitlines()] + [it.returncode == 0] for it in results)
        self.commands += 1
        if theirs != ours:
            self.found.append((f"meshctl {line}", "", "output", theirs, ours))

    def wait(self, path, condition):
        """Waits until the response to `GET path` satisfies `condition` on both daemons."""
        for daemon in self.daemons:
            deadline = time.monotonic() + 120
            while not condition(response := daemon.get(path)):
                assert time.monotonic() < deadline, f"timed out waiting for {path} at {daemon.path}: {response}"
                time.sleep(0.05)

    def compare(self, step):
        logs = [daemon.log for daemon in self.daemons]
        for (method, path, *theirs), (_, _, *ours) in zip(*logs):
            self.requests += 1
            request = f"{method} {normalize(path)}"
            if theirs[0] != ours[0]:
                self.found.append((step, request, "status", theirs, ours))
                break
            for field, *values in differences(parse(theirs[1]), parse(ours[1])):
                self.found.append((step, request, f"message {ours[0]}" if field == "message" else field, *values))
        for log in logs:
            log.clear()


def parse(reply):
    """Decodes and normalises a response body, which is JSON, a stream of JSON lines or plain text."""
    try:
        values = [normalize(json.loads(line)) for line in reply.splitlines()]
    except ValueError:
        return normalize(reply.decode(errors="replace"))
    value = values[0] if len(values) == 1 else values
    return sorted(value, key=sort_key) if len(values) == 1 and isinstance(value, list) else value


def read_table():
    """Returns the request patterns and the field patterns of each row of the documented table."""
    rows = [line.split(" | ") for line in TABLE.read_text().splitlines() if line.startswith("| `")]
    return [tuple(tuple(re.findall("`([^`]+)`", cell)) for cell in row[:2]) for row in rows]


def matches(patterns, *texts):
    return any(fnmatch.fnmatchcase(text, pattern) for pattern in patterns for text in texts)


def main():
    with tempfile.TemporaryDirectory() as directory:
        swarm, mesh = (Daemon(path, f"{directory}/{at}.sock") for at, path in enumerate(sys.argv[1:3]))
        comparison = Comparison(swarm, mesh, sys.argv[3])
        scenario.run(comparison)
    rows, used, errors = read_table(), set(), {}
    for step, request, field, theirs, ours in comparison.found:
        listed = {row for row in rows if matches(row[0], step, request) and matches(row[1], field)}
        used |= listed
        if not listed:
            text = f"{step[:150]}: {request}: {field}\n    Docker: {str(theirs)[:400]}\n    mesh:   {str(ours)[:400]}"
            errors.setdefault((field, str(theirs), str(ours)), text)
    errors = [*errors.values(), *(f"no difference matches the row {row}" for row in rows if row not in used)]
    print(*errors, sep="\n")
    print(f"compared {comparison.requests} requests and {comparison.commands} commands: {len(errors)} errors")
    return bool(errors) or comparison.requests < REQUESTS_MIN


if __name__ == "__main__":
    sys.exit(main())
