// What the README of npm's etcd3 shows, and what it does behind it: it sends a GOAWAY whenever a watch or a client ends.
// It tells its stories as ../telling.py describes: node with_etcd3.js STORY PREFIX HOST:PORT...

"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const grpc = require("@grpc/grpc-js");
const { ConstantBackoff } = require("cockatiel");
const { Etcd3, EtcdAuthenticationFailedError, EtcdLeaseInvalidError, EtcdPermissionDeniedError } = require("etcd3");

const [story, prefix, ...hosts] = process.argv.slice(2);
const { STORY_USER: username, STORY_PASSWORD: password } = process.env;

async function endOfInput() {
  console.log("ready");
  await once(process.stdin.resume(), "end");
}

async function keys(client) {
  await client.put(`${prefix}/a`).value("1");
  await client.put(`${prefix}/b`).value("é 2");
  assert.equal(await client.get(`${prefix}/a`).string(), "1");
  assert.equal(await client.get(`${prefix}/none`).string(), null);
  assert.deepEqual(await client.getAll().prefix(`${prefix}/`).strings(), {
    [`${prefix}/a`]: "1",
    [`${prefix}/b`]: "é 2",
  });
  const changed = await client
    .if(`${prefix}/a`, "Value", "==", "1")
    .then(client.put(`${prefix}/a`).value("2"))
    .commit();
  assert.equal(changed.succeeded, true);
  await client.delete().key(`${prefix}/b`);
  assert.deepEqual(await client.getAll().prefix(`${prefix}/`).keys(), [`${prefix}/a`]);
  const large = "x".repeat(1_000_000);
  await client.put(`${prefix}/large`).value(large);
  assert.equal(await client.get(`${prefix}/large`).string(), large);
}

async function errors(client) {
  // etcd3 knows errors by their texts, so these must arrive as etcd writes them.
  await assert.rejects(client.put(`${prefix}/leased`).value("1").lease(987654321), (error) => {
    assert.match(error.message, /etcdserver: requested lease not found/);
    return error instanceof EtcdLeaseInvalidError;
  });
}

async function leases(client) {
  const lease = client.lease(10);
  await lease.put(`${prefix}/leased`).value("1");
  await lease.keepaliveOnce();
  await lease.revoke();
  assert.equal(await client.get(`${prefix}/leased`).string(), null);
}

async function locks(client) {
  let inside = 0;
  const work = () =>
    client.lock(`${prefix}/lock`).do(async () => {
      assert.equal(++inside, 1);
      await client.put(`${prefix}/locked`).value("1");
      inside--;
    });
  await work();
  await work();
}

async function watches(client) {
  const watcher = await client.watch().prefix(`${prefix}/watched`).create();
  const seen = once(watcher, "put");
  await client.put(`${prefix}/watched/1`).value("now");
  assert.equal((await seen)[0].value.toString(), "now");
  // The end of a watch must not break what is under way beside it.
  const writes = Array.from({ length: 200 }, (_, n) => client.put(`${prefix}/beside/${n}`).value("1"));
  await watcher.cancel();
  await Promise.all(writes);
  assert.equal(await client.getAll().prefix(`${prefix}/beside/`).count(), 200);
}

async function cancellation(client) {
  const kept = await client.watch().key(prefix).create();
  const stream = await client.watchClient.watch();
  stream.write({ create_request: { key: Buffer.from(prefix) } });
  assert.equal((await once(stream, "data"))[0].created, true);
  const ended = once(stream, "error");
  stream.cancel();
  assert.equal((await ended)[0].code, grpc.status.CANCELLED);
  await Promise.all([once(kept, "put"), client.put(prefix).value("still there")]);
  await kept.cancel();
}

async function largeMessages(client) {
  const large = "0123456789".repeat(140_000);
  const watcher = await client.watch().key(prefix).create();
  const [[seen]] = await Promise.all([once(watcher, "put"), client.put(prefix).value(large)]);
  assert.ok(seen.value.toString() === large);
  await watcher.cancel();
  await assert.rejects(client.put(prefix).value("x".repeat(1_600_000)).exec(), /etcdserver: request is too large/);
  await client.delete().key(prefix);
}

async function metadata(client) {
  // The headers are longer than a frame, so they take CONTINUATION frames.
  const start = (sent, listener, next) => {
    sent.set("hasleader", "true");
    sent.set("trace-bin", Buffer.from([0, 255]));
    sent.set("baggage", "~".repeat(20_000));
    next(sent, listener);
  };
  const interceptors = [(options, call) => new grpc.InterceptingCall(call(options), { start })];
  await client.put(prefix).value("v").options({ interceptors });
  assert.equal(await client.get(prefix).options({ interceptors }).string(), "v");
}

// The test stops the only node that the client knows, writes PREFIX at another one, and starts the node again.
async function shutdown(client) {
  const watcher = await client.watch().key(prefix).create();
  await Promise.all([once(watcher, "put"), client.put(prefix).value("before")]);
  const [[seen]] = await Promise.all([once(watcher, "put"), once(watcher, "disconnected"), endOfInput()]);
  assert.equal(seen.value.toString(), "meanwhile");
  await watcher.cancel();
}

// The user has rights for PREFIX alone.
async function refusals(client) {
  await assert.rejects(client.put("forbidden").value("v").exec(), EtcdPermissionDeniedError);
  const wrong = new Etcd3({ hosts, auth: { username, password: "wrong" } });
  await assert.rejects(wrong.get(prefix).exec(), EtcdAuthenticationFailedError);
  const anonymous = new Etcd3({ hosts });
  await assert.rejects(anonymous.get(prefix).exec(), /etcdserver: user name is empty/);
  wrong.close();
  anonymous.close();
}

// The test makes the token invalid while the client waits.
async function newToken(client) {
  await client.put(prefix).value("before");
  await endOfInput();
  await client.put(prefix).value("after");
  assert.equal(await client.get(prefix).string(), "after");
}

async function needlessCredentials(client) {
  await assert.rejects(client.get(prefix).exec(), /etcdserver: authentication is not enabled/);
}

const stories = {
  readme: [keys, errors, leases, locks, watches],
  cancellation: [cancellation],
  large_messages: [largeMessages],
  metadata: [metadata],
  shutdown: [shutdown],
  refusals: [refusals],
  new_token: [newToken],
  needless_credentials: [needlessCredentials],
};

async function main() {
  // With the default backoff, a timer keeps the process alive for 30 s after a watch has reconnected.
  const faultHandling = { watchBackoff: new ConstantBackoff(200) };
  const client = new Etcd3({ hosts, faultHandling, auth: username && { username, password } });
  for (const part of stories[story]) {
    await part(client);
  }
  client.close();
  console.log("told");
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
