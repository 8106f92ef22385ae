"""A session of docker-py with the daemon at DOCKER_HOST. differential.py records and compares its requests."""

import docker
from docker import types

client = docker.from_env(version="1.41")
network = client.networks.create("py", driver="overlay", check_duplicate=True, attachable=True, labels={"by": "py"})
secret = client.secrets.create(name="py", data="text")
config = client.configs.create(name="py", data="text")
service = client.services.create(
    "busybox:latest",
    "sleep 999",
    name="py",
    env=["A=b", "UNSET"],
    labels={"by": "py"},
    mode=types.ServiceMode("replicated", 0),
    mounts=["data:/data:ro"],
    hosts={"db": "192.0.2.9"},
    preferences=[("spread", "zone")],
    resources=types.Resources(mem_limit=1 << 26, generic_resources={"gpu": 1, "fpga": "first"}),
    restart_policy=types.RestartPolicy("on-failure", max_attempts=2),
    healthcheck=types.Healthcheck(test="true", interval=10**9),
    secrets=[types.SecretReference(secret.id, "py")],
    configs=[types.ConfigReference(config.id, "py")],
)
service.tasks()
client.services.list(filters={"label": "by=py"}, status=True)
client.containers.list(filters={"label": "by=py"})
client.nodes.list(filters={"role": "manager"})
client.secrets.list(filters={"names": "py"})
client.volumes.create("py", labels={"by": "py"}).remove()
for item in [service, secret, config, network]:
    item.remove()
