/** What one call of `init` connects to: a cluster, its own private node, or its parent's node. */

import { ApiKey } from "../api-key.js";
import { Haltgate } from "../client.js";
import { warn } from "../errors.js";
import type { NamedProviders } from "../models/routes.js";
import type { Transport } from "../transport.js";
import { type Approver, serveWorkers } from "./approvals.js";
import { deleteGuards, type GuardSources, storeGuards } from "./stored-guards.js";
import { hasPrices, type Limits } from "./limits.js";
import { type NodeAddress, PrivateServer } from "./private-node.js";

// A busy laptop is slow, and there is no other node to fail over to.
const LOCAL_TIMEOUT_MS = 10_000;

export class Runtime {
  readonly client: Haltgate;
  /** The runs of this thread that have not ended, including that of `init`. */
  readonly openRuns = new Set<{ readonly key: string }>();
  /** The address of the private node, once it has started. */
  node: NodeAddress | undefined;
  /** The options that are stored as guards on the private node. */
  guardSources: GuardSources | undefined;
  metersModels = false;
  providers: NamedProviders = {};
  /** Whether the node is known to have no prices of its own, so that a budget may be unused. */
  lacksPrices = false;
  readonly #warnings = new Set<string>();
  #process: PrivateServer | undefined;
  #stopServingWorkers: (() => void) | undefined;

  constructor(
    readonly isLocal: boolean,
    readonly approver: Approver | undefined,
  ) {
    // The client exists before the node does, so that a session is available as soon as `init` has
    // been called. No request is sent before `connect` has replaced these values.
    this.client = isLocal
      ? new Haltgate({ endpoints: "unix:///starting", apiKey: "-", timeoutMs: LOCAL_TIMEOUT_MS })
      : Haltgate.fromEnv();
    this.transport.isPrivate = isLocal;
  }

  /** Starts a private node, stores its guards, and returns their settings. */
  async startNode(
    dataDir: string | undefined,
    hasConsole: boolean,
    sources: GuardSources,
  ): Promise<Limits[]> {
    const args = ["private-node"];
    if (dataDir) args.push(`--data-dir=${dataDir}`);
    if (hasConsole) args.push("--console");
    this.#process = new PrivateServer(args);
    const node = await this.#process.ready();
    if (this.approver) this.#stopServingWorkers = serveWorkers(node, this.approver);
    this.connect(node);
    if (dataDir) await deleteGuards(node);
    const guards = await storeGuards(node, sources);
    this.guardSources = sources;
    this.lacksPrices = !guards.some(hasPrices);
    return guards;
  }

  /** Directs the client to a private node that has started. */
  connect(node: NodeAddress): void {
    const { url, apiKey } = node;
    const socketPath = url.slice("unix://".length);
    const { connections } = this.transport;
    connections.endpoints[0] = { ...connections.endpoints[0]!, url, socketPath };
    connections.apiKey = new ApiKey(apiKey);
    this.transport.nodeProxy = node.proxy;
    this.node = node;
  }

  get transport(): Transport {
    return this.client.transport;
  }

  /** Logs a constant message, unless it has been logged since `init`. */
  warnOnce(message: string): void {
    if (!this.#warnings.has(message)) warn(message);
    this.#warnings.add(message);
  }

  /** Sends the remaining reports, and stops the node if this thread started it. */
  async stop(): Promise<void> {
    this.#stopServingWorkers?.();
    this.#stopServingWorkers = undefined;
    await this.client.close();
    await this.#process?.stop();
  }
}
