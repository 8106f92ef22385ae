"""Prints the resources that a lab node holds, as a JSON object of numbers. Run it with `meshctl lab exec`."""

import json
import os
import re
import subprocess
from collections import Counter
from contextlib import suppress
from pathlib import Path


def run(*command):
    return json.loads(subprocess.check_output(command))


own = re.search("^0::(.*)", Path("/proc/self/cgroup").read_text(), re.M)[1]
node = next(it for it in (Path(f"/sys/fs/cgroup{mount}{own}") for mount in ["", "/unified"]) if it.exists()).parent
held = Counter(interfaces=len(run("ip", "-j", "link")), cgroups=sum(it.is_dir() for it in node.iterdir()))
held["mounts"] = len(Path("/proc/self/mounts").read_text().splitlines())
for directory in "netns", "bpf/links":
    held[directory] = len(os.listdir(f"/run/mesh/{directory}"))

for group in node.iterdir():
    # A process or a cgroup may end at any time.
    with suppress(FileNotFoundError, NotADirectoryError, ProcessLookupError):
        for pid in (group / "cgroup.procs").read_text().split() if group.name != "exec" else []:
            words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
            name = " ".join([Path(words[0]).name, *filter(re.compile("[a-z][a-z-]*$").match, words[1:2])])
            name += " --standby" * ("--standby" in words)
            held[f"processes {name}"] += 1
            held[f"descriptors {name}"] += len(os.listdir(f"/proc/{pid}/fd"))
            status = Path(f"/proc/{pid}/status").read_text()
            held[f"KiB {name}"] += sum(map(int, re.findall(r"RssAnon:\s*(\d+)", status)))
        # The cgroup of a shim also holds its health checks.
        held["processes shim"] += bool((group / "shim/cgroup.procs").read_text())

for pin in Path("/run/mesh/bpf/maps").iterdir():
    kind = run("bpftool", "-j", "map", "show", "pinned", pin)["type"]
    if re.search("hash|trie", kind):
        entries = len(run("bpftool", "-j", "map", "dump", "pinned", pin))
        held[f"{'cached' if 'lru' in kind else 'entries'} {pin.name}"] = entries
print(json.dumps(held))
