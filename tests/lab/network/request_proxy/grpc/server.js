// The Node.js version of server.py, without the injected faults.
const fs = require("fs");
const grpc = require("@grpc/grpc-js");

const metadata = grpc.Metadata.fromHttp2Headers({ "x-last": "one", "grpc-status-details-bin": "CAkSAA==" });
const server = new grpc.Server();
server.addService(require("./probe"), {
  Who: (call, reply) => reply(null, process.env.MESH_TASK_SLOT),
  Echo: (call, reply) => reply(null, call.request),
  Inspect(call, reply) {
    call.sendMetadata(grpc.Metadata.fromHttp2Headers({ "x-first-bin": "/wA=" }));
    const minutes = Math.round((call.getDeadline() - Date.now()) / 60e3);
    const hosts = [call.getPeer(), call.getHost()].map((address) => address.split(":")[0]);
    reply(null, JSON.stringify([Object.entries(call.metadata.toJSON()).sort(), hosts, minutes]), metadata);
  },
  Join: async (call, reply) => reply(null, Buffer.concat(await call.toArray())),
  Source(call) {
    const [count, end] = JSON.parse(call.request);
    for (let number = 0; number < count; number++) call.write(`${number}`);
    if (end === "fail") call.emit("error", { code: grpc.status.FAILED_PRECONDITION, details: "100% naïve", metadata });
    else if (end === "hang") call.once("cancelled", () => fs.writeFileSync("/shared/cancelled", ""));
    else call.end(metadata);
  },
  Chat: (call) => call.on("data", (request) => request.equals(Buffer.from("die")) && process.exit(1)).pipe(call),
});
for (const port of [9091, 9090]) server.bindAsync(`0.0.0.0:${port}`, grpc.ServerCredentials.createInsecure(), () => {});
