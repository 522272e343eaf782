/** What one call of `init` connects to: a cluster, its own private node, or its parent's node. */

import { Haltgate } from "../client.js";
import type { Transport } from "../transport.js";
import { type Approver, serveWorkers } from "./approvals.js";
import { deleteGuards, type GuardOptions, numericLimits, storeGuards } from "./guards.js";
import { defaultRules, hasPrices, type Limits } from "./limits.js";
import { type NodeAddress, PrivateNode } from "./private-node.js";

// A busy laptop is slow, and there is no other node to fail over to.
const LOCAL_TIMEOUT_MS = 10_000;

export class Runtime {
  readonly client: Haltgate;
  /** The address of the private node, once it has started. */
  node: NodeAddress | undefined;
  /** The options that are stored as guards on the private node. */
  guardOptions: GuardOptions | undefined;
  metersModels = false;
  hasWarnedAboutPrices = false;
  #process: PrivateNode | undefined;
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
  }

  /** Starts a private node, stores its guards, and returns the limits that sessions add to them. */
  async startNode(
    dataDir: string | undefined,
    hasConsole: boolean,
    options: GuardOptions,
  ): Promise<Limits[]> {
    this.#process = new PrivateNode(dataDir, hasConsole);
    const node = await this.#process.ready();
    if (this.approver) this.#stopServingWorkers = serveWorkers(node, this.approver);
    this.connect(node);
    if (dataDir) await deleteGuards(node);
    const guards = await storeGuards(node, options);
    this.guardOptions = options;
    this.hasWarnedAboutPrices = guards.some(hasPrices);
    const numbers = await Promise.all(guards.map((guard) => numericLimits(node, guard)));
    return [...numbers.flat(), ...defaultRules(guards)];
  }

  connect(node: NodeAddress): void {
    const { url, apiKey } = node;
    const socketPath = url.slice("unix://".length);
    const { connections } = this.transport;
    connections.endpoints[0] = { ...connections.endpoints[0]!, url, socketPath };
    connections.headers.authorization = `Bearer ${apiKey}`;
    this.transport.isPrivate = true;
    this.node = node;
  }

  get transport(): Transport {
    return this.client.transport;
  }

  /** Sends the remaining reports, and stops the node if this thread started it. */
  async stop(): Promise<void> {
    this.#stopServingWorkers?.();
    this.#stopServingWorkers = undefined;
    await this.client.close();
    await this.#process?.stop();
  }
}
