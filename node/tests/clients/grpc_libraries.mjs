// Uses grpc-js's built-in features with library_server.py, and prints its observations as one JSON object (C-HLT-3).
// TARGET is the address, and METADATA is a JSON object with the headers for Pontoon. The observations under `library` must not
// depend on the target. grpc-js ignores `healthCheckConfig`.
import { Buffer } from "node:buffer";
import { once } from "node:events";
import { performance } from "node:perf_hooks";
import process from "node:process";
import grpc from "@grpc/grpc-js";

const TARGET = process.env.TARGET ?? "";
const METADATA = JSON.parse(process.env.METADATA ?? "{}");
const TIMEOUT_MS = 30_000;
const ECHO = "/test.Library/Echo";
const FLAKY = "/test.Library/Flaky";
const END = "/pontoon.Session/End";

/** @param {Buffer} message */
const raw = (message) => message;
const deadline = () => ({ deadline: Date.now() + TIMEOUT_MS });
/** @param {object} policy */
const forAllMethods = (policy) => ({ methodConfig: [{ name: [{}], ...policy }] });

/** A channel with its own connection. */
class Connection {
  static count = 0;
  trailers = new grpc.Metadata();

  constructor(config = {}, options = {}) {
    Connection.count += 1;
    this.client = new grpc.Client(TARGET, grpc.credentials.createInsecure(), {
      "grpc.use_local_subchannel_pool": 1,
      "grpc.service_config": JSON.stringify(config),
      ...options,
    });
  }

  [Symbol.dispose]() {
    this.client.close();
  }

  metadata(headers = {}) {
    return grpc.Metadata.fromHttp2Headers({ ...METADATA, ...headers });
  }

  /**
   * Returns the response, or the name of the error's status.
   * @param {string} method
   * @returns {Promise<string>}
   */
  call(method, request = "served", headers = {}) {
    return new Promise((resolve) => {
      this.client
        .makeUnaryRequest(method, raw, raw, Buffer.from(request), this.metadata(headers), deadline(), (error, response) =>
          resolve(error ? grpc.status[error.code] : String(response)),
        )
        .on("status", (status) => (this.trailers = status.metadata));
    });
  }

  /** @param {string} method */
  stream(method) {
    return this.client.makeServerStreamRequest(method, raw, raw, Buffer.alloc(0), this.metadata(), deadline());
  }
}

/** @type {Record<string, unknown>} */
const library = {};

for (const [policy, settings] of Object.entries({
  round_robin: {},
  pick_first: {},
  weighted_round_robin: { enable_oob_load_report: true },
})) {
  using connection = new Connection({ loadBalancingConfig: [{ [policy]: settings }], healthCheckConfig: { serviceName: "" } });
  library[`${policy}_metadata`] = [await connection.call(ECHO), await connection.call(ECHO), await connection.call(ECHO)];
}

{
  const backoff = { initialBackoff: "0.01s", maxBackoff: "0.01s", backoffMultiplier: 1 };
  const retryPolicy = { maxAttempts: 3, retryableStatusCodes: ["UNAVAILABLE"], ...backoff };
  using connection = new Connection(forAllMethods({ retryPolicy }));
  library.retry = await connection.call(FLAKY, "");
  const start = performance.now();
  library.pushback = [await connection.call(FLAKY, "200"), performance.now() - start > 300];
  library.negative_pushback = await connection.call(FLAKY, "-1");
}

{
  // Both attempts are in flight on a connection that has no session yet.
  using connection = new Connection(forAllMethods({ hedgingPolicy: { maxAttempts: 2, hedgingDelay: "0.001s" } }));
  library.hedging = await connection.call("/test.Library/Hedged");
}

{
  using connection = new Connection(forAllMethods({ waitForReady: true }));
  library.wait_for_ready = await connection.call(ECHO);
}

{
  using connection = new Connection({}, { "grpc.keepalive_time_ms": 100 });
  library.keepalive = await connection.call("/test.Library/Slow");
}

const compression = [];
for (const algorithm of [grpc.compressionAlgorithms.gzip, grpc.compressionAlgorithms.deflate]) {
  using connection = new Connection({}, { "grpc.default_compression_algorithm": algorithm });
  const text = "compressible ".repeat(10_000);
  compression.push((await connection.call(ECHO, text)) === text);
}
library.compression = compression;

{
  using connection = new Connection();
  // These streams stay open during the other calls, which need a slot.
  const streams = [
    connection.stream("/grpc.health.v1.Health/Watch"),
    connection.stream("/xds.service.orca.v3.OpenRcaService/StreamCoreMetrics"),
  ];
  library.streams = await Promise.all(streams.map(async (stream) => (await once(stream, "data"))[0].toString("hex")));
  await connection.call(ECHO);
  library.load_report = connection.trailers.get("endpoint-load-metrics-bin")[0]?.toString("hex");
  const reflection = connection.stream("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo");
  library.reflection = await reflection.map(String).toArray();
  library.channelz = await connection.call("/grpc.channelz.v1.Channelz/GetServers", "");
  for (const stream of streams) {
    // A cancelled stream emits an error.
    stream.on("error", () => {}).cancel();
  }
}

{
  using connection = new Connection();
  const polls = [];
  for (const value of ["60", "", "soon"]) {
    polls.push(await connection.call(ECHO, "served", { "nvcf-poll-seconds": value }));
  }
  const pontoon = { poll_seconds: polls, end: [await connection.call(END, ""), await connection.call(ECHO)] };
  process.stdout.write(`${JSON.stringify({ library, pontoon, connections: Connection.count })}\n`);
}
