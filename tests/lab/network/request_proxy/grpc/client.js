// The Node.js version of `load` and `behaviours` in client.py.
const assert = require("assert");
const fs = require("fs");
const { once } = require("events");
const { setTimeout: sleep } = require("timers/promises");
const grpc = require("@grpc/grpc-js");

const Probe = grpc.makeClientConstructor(require("./probe"));
const client = new Probe(process.argv[2], grpc.credentials.createInsecure());
const within = (seconds) => ({ deadline: Date.now() + seconds * 1000 });
const source = (count, end, seconds = 60) => client.Source(JSON.stringify([count, end]), within(seconds));
const unary = (method, request) =>
  new Promise((done) => client[method](request, within(60), (error, reply) => done(reply ?? grpc.status[error.code])));

async function load(count, rate) {
  const calls = [];
  while (calls.length < count) {
    const begun = performance.now();
    calls.push(unary("Who", "").then((result) => [`${result}`, performance.now() - begun]));
    await sleep(1000 / rate);
  }
  return Promise.all(calls);
}

// Describes the call that `start` makes. `start` receives the callback for a single response.
async function outcome(start) {
  const [messages, headers] = [[], []];
  const record = (metadata) =>
    headers.push(Object.entries(metadata.toJSON()).map(([key, value]) => [key, key === "date" || value]).sort());
  const call = start((error, reply) => messages.push(reply));
  call.on("data", (message) => messages.push(message)).on("metadata", record).on("error", () => {});
  const status = await new Promise((done) => call.on("status", done));
  await sleep(0);
  record(status.metadata);
  return `${grpc.status[status.code]} ${messages} ${status.details} ${JSON.stringify(headers)}`;
}

async function interrupted(seconds, action) {
  const call = source(1, "hang", seconds).on("data", () => action(call));
  const [error] = await once(call, "error");
  for (let turn = 0; turn < 500; turn++) {
    if (fs.existsSync("cancelled")) return fs.rmSync("cancelled") ?? grpc.status[error.code];
    await sleep(20);
  }
  return "the server did not notice";
}

async function converse(finish) {
  const call = client.Chat(within(60));
  for (const message of ["a", "", "c"]) {
    call.write(message);
    assert.equal(`${await once(call, "data")}`, message);
  }
  finish(call);
  return outcome(() => call);
}

async function flowControl() {
  const call = client.Chat(within(120));
  const write = () => new Promise((done) => call.write(Buffer.alloc(65536), () => done(true)));
  // The library applies backpressure only after the first read.
  call.read(0);
  let sent = 1;
  while ((await Promise.race([write(), sleep(1000)])) && sent < 2048) sent++;
  return (await call.end().toArray()).length === sent && sent < 2048;
}

async function behaviours(headers) {
  const [large, metadata] = [require("crypto").randomBytes(4e6), new grpc.Metadata()];
  for (const header of [...headers, ["x-bin", Buffer.from([255, 0, 254, 1])]]) metadata.add(...header);
  return {
    metadata: await outcome((done) => client.Inspect("", metadata, within(600), done)),
    "client stream": await outcome((done) => require("stream").Readable.from(["a", "", "c"]).pipe(client.Join(done))),
    "server stream": await outcome(() => source(3, "ok")),
    "both streams": await converse((call) => call.end()),
    "early error": await outcome(() => source(0, "fail")),
    "late error": await outcome(() => source(2, "fail")),
    "unknown method": await outcome((done) => client.Missing("", within(60), done)),
    deadline: await interrupted(2, () => {}),
    cancellation: await interrupted(60, (call) => call.cancel()),
    large: large.equals(await unary("Echo", large)),
    "too large": await outcome((done) => client.Echo(Buffer.alloc(5e6), within(60), done)),
    "flow control": await flowControl(),
    "server dies": (await converse((call) => call.write("die"))).split(" ")[0],
  };
}

require("readline").createInterface(process.stdin).on("line", async (line) => {
  const [name, ...values] = JSON.parse(line);
  console.log(JSON.stringify(await { load, behaviours }[name](...values)));
});
