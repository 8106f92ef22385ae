// A session of dockerode with the daemon at DOCKER_HOST. differential.py records and compares its requests.

const Docker = require("dockerode");

async function main() {
  const docker = new Docker({ version: "v1.41" });
  const Labels = { by: "js" };
  const filters = { label: ["by=js"] };
  const Data = Buffer.from("text").toString("base64");
  const secret = await docker.createSecret({ Name: "js", Data, Labels });
  const config = await docker.createConfig({ Name: "js", Data, Labels });
  const volume = await docker.createVolume({ Name: "js", Labels });
  const spec = {
    Name: "js",
    Labels,
    TaskTemplate: { ContainerSpec: { Image: "busybox:latest" }, Resources: { Limits: {} }, Placement: {} },
    Mode: { Replicated: { Replicas: 0 } },
  };
  const service = await docker.createService(spec);
  const { Version } = await service.inspect();
  await service.update({ ...spec, Labels: { ...Labels, updated: "yes" }, version: Version.Index });
  await docker.listServices({ filters, status: true });
  await docker.listTasks({ filters: { service: ["js"] } });
  await docker.listContainers({ all: true, limit: -1, filters });
  await docker.listNetworks({ filters });
  await docker.listSecrets({ filters });
  await docker.listConfigs({ filters });
  await docker.listVolumes({ filters });
  await docker.listNodes();
  await docker.swarmInspect();
  for (const item of [service, secret, config, volume]) {
    await item.remove();
  }
}

main();
