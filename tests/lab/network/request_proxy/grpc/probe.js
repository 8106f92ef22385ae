// The definition of the service that server.py implements.
const same = (bytes) => Buffer.from(bytes);
for (const name of ["Who", "Echo", "Inspect", "Join", "Source", "Chat", "Missing"]) {
  exports[name] = {
    path: `/test.Probe/${name}`,
    requestStream: ["Join", "Chat"].includes(name),
    responseStream: ["Source", "Chat"].includes(name),
    requestSerialize: same,
    requestDeserialize: same,
    responseSerialize: same,
    responseDeserialize: same,
  };
}
