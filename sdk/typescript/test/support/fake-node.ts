/** A server that imitates a node on a Unix socket, and misbehaves as a test tells it to. */

import { EventEmitter, once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import type { TestContext } from "node:test";
import type { HaltgateOptions } from "../../src/client-options.js";
import { Haltgate } from "../../src/client.js";

/** A request that the server received. `kind` is the last word of its path, such as `calls`. */
export interface Received {
  kind: string;
  path: string;
  id: string;
  raw: string;
  body: Record<string, any>;
}

export type Handler = (request: Received, response: ServerResponse) => unknown;

/** Returns the body of a well-formed ALLOW, with some fields replaced. */
export function verdict(request: Received, fields: object = {}) {
  return {
    ...{ verdict: "ALLOW", reason: "within_thresholds", message: "ok", model_message: null },
    ...{ session: "ses_1", request_id: request.id, replayed: false, warnings: [] },
    ...{ approval: null, successor: null, budget: null, retry_after_ms: 0, ...fields },
  };
}

/** Sends a string as it is, and any other value as JSON. */
export function reply(response: ServerResponse, body: unknown, status = 200): void {
  response.writeHead(status, { "content-type": "application/json" });
  response.end(typeof body === "string" || body instanceof Buffer ? body : JSON.stringify(body));
}

export class FakeNode {
  readonly requests: Received[] = [];
  /** The handler for each kind of request. A test replaces the ones that it wants to break. */
  readonly on: Record<string, Handler> = {
    sessions: (_, response) => reply(response, { session: "ses_1" }),
    calls: (request, response) => reply(response, verdict(request)),
    poll: (_, response) => reply(response, { events: [] }),
    events: (_, response) => {
      response.writeHead(200, { "content-type": "text/event-stream" });
      this.#stream = response;
      this.send("ready", { stream: "update" });
    },
  };
  url = "";
  readonly #changes = new EventEmitter();
  #stream: ServerResponse | undefined;

  /** Starts a server that stops at the end of the test. */
  static async start(test: TestContext): Promise<FakeNode> {
    const node = new FakeNode();
    const directory = await mkdtemp(join(tmpdir(), "haltgate-"));
    const server = createServer((request, response) => void node.handle(request, response));
    await once(server.listen(join(directory, "socket")), "listening");
    node.url = `unix://${directory}/socket`;
    test.after(async () => {
      await Promise.all(node.#clients.map((client) => client.close(5000)));
      server.close().closeAllConnections();
      await rm(directory, { recursive: true });
    });
    return node;
  }

  readonly #clients: Haltgate[] = [];

  /** Returns a client whose default timeout is long enough for a busy machine. */
  client(options: Partial<HaltgateOptions> = {}): Haltgate {
    const defaults = { endpoints: this.url, apiKey: "hg_test", timeoutMs: 20_000 };
    this.#clients.push(new Haltgate({ ...defaults, ...options }));
    return this.#clients.at(-1)!;
  }

  /** Sends an event on the most recent stream. */
  send(event: string, data: object = {}): void {
    const json = JSON.stringify({ session: "ses_1", ...data });
    this.#stream!.write(`event: ${event}\ndata: ${json}\n\n`);
  }

  /** Returns the requests of one kind. */
  received(kind: string): Received[] {
    return this.requests.filter((request) => request.kind === kind);
  }

  /** Waits for the `count`th request of one kind, and returns it. */
  async waitFor(kind: string, count = 1): Promise<Received> {
    while (this.received(kind).length < count) await once(this.#changes, "request");
    return this.received(kind)[count - 1]!;
  }

  async handle(message: IncomingMessage, response: ServerResponse): Promise<void> {
    const raw = await text(message).catch(() => "");
    const path = message.url!;
    const kind = /\/(approvals)\/|\/([a-z]+)$/.exec(path)?.slice(1).join("") ?? "state";
    const id = String(message.headers["idempotency-key"]);
    const request = { kind, path, id, raw, body: JSON.parse(raw || "{}") };
    this.requests.push(request);
    (this.on[kind] ?? (() => reply(response, {})))(request, response);
    this.#changes.emit("request");
  }
}

/** The function of a call that must not run. */
export function mustNotRun(): never {
  throw new Error("the tool ran");
}
