"""The requests that differential.py sends. Most come from Docker's CLI, docker-py and dockerode."""

import json
import sys
import time
from urllib.parse import quote

CREATE = "service create -d --no-resolve-image"

NETWORK_OPTIONS = [
    "",
    "--attachable --label a=b",
    "--internal",
    "--subnet 10.7.0.0/24 --gateway 10.7.0.9",
    "--subnet 10.8.0.1/24",
    "--subnet 10.9.0.0/16 --ip-range 10.9.5.0/24",
    "--opt encrypted",
    "--opt com.docker.network.driver.mtu=1300 --opt custom=1",
]

SERVICE_OPTIONS = [
    "",
    "--env A=b --env EMPTY= --label a=b --container-label c=d",
    "--entrypoint sh --workdir /tmp --user 1:2 --group 3 --hostname box --tty --read-only --init",
    "--stop-signal SIGINT --stop-grace-period 3s",
    "--limit-cpu 0.5 --limit-memory 64M --limit-pids 9 --reserve-cpu 1 --reserve-memory 128M",
    "--generic-resource gpu=2",
    "--restart-condition on-failure --restart-delay 1s --restart-max-attempts 3 --restart-window 1m",
    "--update-parallelism 2 --update-delay 1s --update-order start-first --update-failure-action rollback",
    "--rollback-parallelism 0 --rollback-monitor 9s --rollback-max-failure-ratio 0.5",
    "--constraint node.role==manager --placement-pref spread=node.labels.zone --replicas-max-per-node 2",
    "--publish 8080:80 --publish 8053:53/udp",
    "--publish mode=host,published=8081,target=80",
    "--publish 9000-9299:9000-9299",
    "--network net0 --network name=net1,alias=other",
    "--network name=net0,driver-opt=a=b",
    "--network net0 --endpoint-mode dnsrr",
    "--mount type=volume,source=data,target=/data,readonly,volume-nocopy,volume-label=a=b",
    "--mount type=bind,source=/tmp,target=/host,bind-propagation=rslave --mount type=tmpfs,target=/t,tmpfs-size=1M",
    "--secret source=one,target=key,uid=1,mode=0400 --config source=one,target=/etc/one",
    "--health-cmd true --health-interval 2s --health-retries 2 --health-timeout 1s --health-start-period 3s",
    "--no-healthcheck",
    "--dns 192.0.2.53 --dns-search example.test --dns-option ndots:2 --host db:192.0.2.9",
    "--cap-add NET_ADMIN --cap-drop MKNOD --sysctl net.core.somaxconn=77 --ulimit nofile=10:20",
    "--ulimit memlock=-1:-1",
    "--log-driver json-file --log-opt max-size=1m",
]

SERVICE_UPDATES = [
    "--env-add B=c --label-add d=e",
    "--image busybox:other --args 'sleep 1'",
    "--publish-add 8090:90",
    "--publish-rm 90",
    "--network-add net1",
    "--network-rm net1",
    "--secret-add one --config-add one",
    "--limit-memory 32M --constraint-add node.labels.a==b",
    "--force",
]

STACK = """
version: "3.8"
services:
  web:
    image: busybox:latest
    environment: [A=b, NOT_SET_IN_THE_SHELL]
    ports: ["8070:80"]
    volumes: ["data:/data"]
    deploy: {replicas: 0, labels: [tier=front]}
volumes: {data: {}}
"""


def filtered(path, **filters):
    return f"{path}?filters={quote(json.dumps(filters))}"


def spec(name, container=(), task=(), **fields):
    """Returns a service spec without replicas that omits all defaults, as docker-py and dockerode do."""
    template = {"ContainerSpec": {"Image": "busybox:latest", **dict(container)}, **dict(task)}
    return {"Name": name, "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 0}}, **fields}


def outside_a_swarm(both):
    for path in ["swarm", "nodes", "services", "tasks", "secrets", "configs", "swarm/unlockkey", "containers/json"]:
        both.request("GET", f"/{path}")
    both.request("POST", "/swarm/leave")
    both.docker("network ls")
    both.docker("network inspect missing")


def cluster(both):
    both.request("POST", "/swarm/init", {"ListenAddr": "0.0.0.0:2377"})
    both.wait("/nodes", lambda nodes: isinstance(nodes, list) and nodes and nodes[0]["Status"]["State"] == "ready")
    both.request("POST", "/swarm/init", {"ListenAddr": "0.0.0.0:2377"}, "second init")
    both.request("POST", "/swarm/leave")
    for line in [
        "swarm update --task-history-limit 3 --cert-expiry 48h --snapshot-interval 500 --dispatcher-heartbeat 4s",
        "swarm join-token -q --rotate worker",
        "swarm unlock-key -q",
        "node update --label-add zone=a NODE",
        "node update --availability pause NODE",
        "node update --availability active NODE",
        "node demote NODE",
        "node rm NODE",
        "node inspect missing",
        "version",
    ]:
        both.docker(line)
    for name in ["role=manager", "role=worker", "node.label=zone=a", "membership=accepted", "role=x", "x=y"]:
        both.docker(f"node ls -q --filter {name}")


def networks(both):
    for number, options in enumerate(NETWORK_OPTIONS):
        both.docker(f"network create -d overlay {options} net{number}")
        both.wait(f"/networks/net{number}", lambda network: network.get("Driver") == "overlay")
        both.docker(f"network inspect net{number}")
    for line in ["create -d overlay net0", "create -d overlay --ingress second", "rm missing", "rm net2"]:
        both.docker(f"network {line}")
    for name in ["name=net", "label=a=b", "driver=overlay", "scope=swarm", "type=builtin", "type=x", "x=y"]:
        both.docker(f"network ls --filter {name}")


def secrets_and_configs(both):
    for kind in ["secret", "config"]:
        for line in [
            "create --label a=b one -",
            "create --template-driver golang two -",
            "create one -",
            "create 'not valid' -",
            "inspect one two missing",
            "ls",
            "ls --filter name=o",
            "ls --filter label=a",
            "ls --filter x=y",
            "rm two missing",
        ]:
            both.docker(f"{kind} {line}", stdin="text")
        both.request("POST", f"/{kind}s/create", {"Name": "empty"})
        for change in [{"Labels": {"c": "d"}}, {"Name": "renamed"}]:
            path = f"/{kind}s/one"
            update = lambda daemon: f"{path}/update?version={daemon.get(path)['Version']['Index']}"
            both.request("POST", update, {"Name": "one", **change}, f"update {kind} with {change}")
            both.request("GET", path)


def volumes(both):
    for line in ["create --label a=b kept", "create kept", "inspect kept missing", "ls --filter label=a", "rm kept"]:
        both.docker(f"volume {line}")
    for line in ["rm kept", "rm --force kept", "ls --filter x=y"]:
        both.docker(f"volume {line}")


def services(both):
    for number, options in enumerate(SERVICE_OPTIONS):
        both.docker(f"{CREATE} --replicas 0 --name s{number} {options} busybox:latest")
        wait_until_allocated(both, f"s{number}")
        both.docker(f"service inspect s{number}")
        both.request("GET", f"/services/s{number}")
    for mode in ["global", "replicated-job", "global-job"]:
        both.docker(f"{CREATE} --mode {mode} --constraint node.labels.a==b --name {mode} busybox:latest")
        both.request("GET", f"/services/{mode}")
        both.docker(f"service rm {mode}")
    for options in SERVICE_UPDATES:
        both.docker(f"service update -d --no-resolve-image {options} s0")
        wait_until_allocated(both, "s0")
    for line in ["rollback -d s1", "inspect missing", "rm missing", "ps missing", "logs missing"]:
        both.docker(f"service {line}")
    for name in ["name=s2", "label=a=b", "mode=global", "mode=x", "x=y"]:
        both.docker(f"service ls --filter {name}")
    for line in ["secret rm one", "config rm one", "network rm net0"]:
        both.docker(line)
    both.docker(f"{CREATE} --name s0 busybox:latest")
    both.docker(f"{CREATE} --name taken --publish 8080:80 busybox:latest")


def wait_until_allocated(both, name):
    """Waits for Swarm's allocator, which assigns ports and virtual IPs after the request has returned."""

    def is_allocated(service):
        wanted, endpoint = service["Spec"].get("EndpointSpec", {}), service["Endpoint"]
        ports = wanted.get("Ports", [])
        vips = len(service["Spec"]["TaskTemplate"].get("Networks", [])) * (wanted.get("Mode") != "dnsrr")
        vips += any(port["PublishMode"] == "ingress" for port in ports)
        return len(endpoint.get("Ports", [])) == len(ports) and len(endpoint.get("VirtualIPs", [])) == vips

    both.wait(f"/services/{name}", is_allocated)


def library_requests(both):
    accepted = {
        "minimal": spec("minimal"),
        "unset": spec("unset", {"Env": ["FOO"]}),
        "nulls": spec("nulls", {"Env": None, "Mounts": None}, {"Resources": None}, Labels=None),
        "pids": spec("pids", task={"Resources": {"Limits": {"Pids": -1}}}),
        "untyped": spec("untyped", {"Mounts": [{"Source": "/tmp", "Target": "/tmp"}]}),
        "lowercase": json.loads(json.dumps(spec("lowercase")).lower()),
    }
    for name, body in accepted.items():
        both.request("POST", "/services/create", body, f"create {name}")
        both.request("GET", f"/services/{name}")
    rejected = {
        "bad name": spec("a b"),
        "no image": spec("x", {"Image": ""}),
        "bad image": spec("x", {"Image": "UPPER"}),
        "little memory": spec("x", task={"Resources": {"Limits": {"MemoryBytes": 1}}}),
        "bad constraint": spec("x", task={"Placement": {"Constraints": ["x"]}}),
        "negative delay": spec("x", task={"RestartPolicy": {"Delay": -1}}),
        "missing network": spec("x", task={"Networks": [{"Target": "missing"}]}),
        "ingress network": spec("x", task={"Networks": [{"Target": "ingress"}]}),
        "dnsrr with port": spec("x", EndpointSpec={"Mode": "dnsrr", "Ports": [{"TargetPort": 80}]}),
        "bad ratio": spec("x", UpdateConfig={"MaxFailureRatio": 2}),
        "bad JSON": b"{",
    }
    for name, body in rejected.items():
        both.request("POST", "/services/create", body, f"create with {name}")
    current = lambda daemon: f"/services/minimal/update?version={daemon.get('/services/minimal')['Version']['Index']}"
    both.request("POST", current, spec("renamed"), "rename service")
    both.request("POST", current, spec("minimal", Mode={"Global": {}}), "change mode")
    for query in ["version=1", "version=x", ""]:
        both.request("POST", f"/services/minimal/update?{query}", spec("minimal"))
    for query in ["limit=-1&all=0&size=0&trunc_cmd=0", "limit=0&all=False", "filters=", "filters={}", "filters=null"]:
        both.request("GET", f"/containers/json?{query}")
    for path in ["/tasks/missing", "/containers/missing/json", "/exec/missing/json", "/images/missing/json"]:
        both.request("GET", path)


def libraries(both):
    both.library(sys.executable, "client.py")
    both.library("node", "client.js")


def tasks(both):
    both.docker(f"{CREATE} --name run --stop-grace-period 0s busybox:latest sh -c 'echo hello; sleep 999'")
    path = filtered("/tasks", service=["run"])
    both.wait(path, lambda found: found and found[0]["Status"]["State"] == "running")
    both.request("GET", path)
    both.request("GET", lambda daemon: f"/tasks/{daemon.get(path)[0]['ID']}", label="inspect task")
    for name in ["desired-state=running", "desired-state=shutdown", "name=run", "desired-state=x"]:
        both.docker(f"service ps -q --filter {name} run")
    both.request("GET", "/containers/json?limit=-1", label="list containers")
    both.request("GET", "/services/run/logs?stdout=1&tail=all&since=-62135596800", label="service logs")


def stacks(both):
    both.docker("stack deploy --resolve-image never -c - shop", stdin=STACK)
    wait_until_allocated(both, "shop_web")
    for line in ["ls", "services shop", "ps shop"]:
        both.docker(f"stack {line}")


def meshctl_output(both):
    for kind in ["service", "network", "secret", "config", "volume", "node"]:
        both.output(f"{kind} ls -q")
        both.output(f"{kind} inspect missing")
    for line in ["service ls", "network ls", "stack services shop", "service ps -q run"]:
        both.output(line)
    both.output("stack ls --format '{{.Name}} {{.Services}}'")
    for kind, name in [("service", "s1"), ("secret", "one"), ("config", "one")]:
        both.output(f"{kind} inspect --format '{{{{.Spec.Name}}}} {{{{json .Spec.Labels}}}}' {name}")


def meshctl_flags(both):
    for group in ["service", "network", "secret", "config", "volume", "node", "swarm", "stack"]:
        both.flags(group)


def prune(both):
    both.docker("network create -d overlay --label unused=yes unused")
    both.docker("volume create --label unused=yes unused")
    for line in ["network prune -f --filter label=unused", "network prune -f --filter x=y", "volume rm unused"]:
        both.docker(line)
    for verb in ["connect", "disconnect"]:
        both.docker(f"network {verb} net0 missing")


def events(both):
    since = time.time()
    for line in ["create brief -", "rm brief"]:
        both.docker(f"config {line}", stdin="text")
    query = filtered("/events", config=["brief"]) + f"&since={since:.9f}&until={time.time() + 2:.9f}"
    both.request("GET", query, label="past events")
    both.docker("service update -d --no-resolve-image --force --update-monitor 1s run")
    both.wait("/services/run", lambda service: service.get("UpdateStatus", {}).get("State") == "completed")
    both.request("GET", "/services/run")
    query = filtered("/events", service=["run"], type=["service"]) + f"&since={since:.9f}&until={time.time() + 1:.9f}"
    # Swarm also reports the change of the spec as an event of its own, which mesh merges with the first state change.
    both.request("GET", query, label="events of an update", lines_with=b"updatestate")


def run(both):
    for part in [outside_a_swarm, cluster, networks, secrets_and_configs, volumes, services, library_requests]:
        part(both)
    for part in [libraries, tasks, stacks, meshctl_output, meshctl_flags, prune, events]:
        part(both)
    both.docker("swarm leave --force")
