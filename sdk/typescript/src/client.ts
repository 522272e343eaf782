import type { ClientState } from "./channel.js";
import type { HaltgateOptions } from "./client-options.js";
import { Connections } from "./connections.js";
import { checkOptions } from "./errors.js";
import { Outbox } from "./outbox.js";
import { Session, type SessionOptions } from "./session.js";
import { redeemTicket } from "./ticket.js";
import { Transport } from "./transport.js";

const OPTIONS = ["endpoints", "apiKey", "apiKeyFile", "ca", "cert", "key", "timeoutMs", "fetch"];

/**
 * A client for a Haltgate cluster. Create one, and keep it for the life of the process.
 *
 * The client uses the proxy in `HTTPS_PROXY`, except for the hosts in `NO_PROXY`. It loads `ca`,
 * `cert` and `key` again when the files change.
 */
export class Haltgate {
  readonly #state: ClientState;

  /** Creates a client without connecting. Throws if an option is invalid or a file is missing. */
  constructor(options: HaltgateOptions) {
    checkOptions("Haltgate", options, OPTIONS);
    const { timeoutMs } = options;
    const isValid = typeof timeoutMs === "number" && timeoutMs > 0 && timeoutMs <= 3_600_000;
    if (timeoutMs !== undefined && !isValid) {
      throw new RangeError("timeoutMs must be a positive number of milliseconds, up to one hour");
    }
    const transport = new Transport(new Connections(options), timeoutMs);
    const outbox = new Outbox(transport);
    this.#state = { transport, outbox, endings: new Map() };
  }

  /**
   * Creates a client from environment variables. It never starts a private node.
   *
   * `HALTGATE_URL` lists the endpoints, and `HALTGATE_CA` is the path of the CA certificate. The
   * client authenticates with the first that is set of `HALTGATE_API_KEY`, `HALTGATE_API_KEY_FILE`,
   * and `HALTGATE_CERT` with `HALTGATE_KEY`.
   */
  static fromEnv(options: Pick<HaltgateOptions, "timeoutMs" | "fetch"> = {}): Haltgate {
    const { env } = process;
    if (!env.HALTGATE_URL) {
      throw new Error("HALTGATE_URL is not set; set it to a node's URL, such as https://HOST:8443");
    }
    // The same shell may have an operator's certificate set, which the agent must not present.
    // A delegated worker must use its own key, even if it inherits its parent's key file.
    const credentials = env.HALTGATE_API_KEY
      ? { apiKey: env.HALTGATE_API_KEY }
      : env.HALTGATE_API_KEY_FILE
        ? { apiKeyFile: env.HALTGATE_API_KEY_FILE }
        : { cert: env.HALTGATE_CERT, key: env.HALTGATE_KEY };
    const endpoints = env.HALTGATE_URL;
    return new Haltgate({ endpoints, ca: env.HALTGATE_CA, ...credentials, ...options });
  }

  /** @internal */
  get transport(): Transport {
    return this.#state.transport;
  }

  /** Returns a session for one run of an agent, without contacting the cluster. */
  session(options: SessionOptions = {}): Session {
    return new Session(this.#state, options);
  }

  /**
   * Consumes the ticket of an allowed call, or throws `Denied` if the tool must not run.
   *
   * A service that runs a tool for an agent calls this method immediately before it acts, with the
   * tool and the parameters that it is about to use. It needs the credentials of any agent in the
   * same organization, but no session.
   *
   * @throws {Denied} The ticket is missing or is for another tool or other parameters
   *   (`ticket_mismatch`), or it is no longer usable, for example after a halt.
   * @throws {Unavailable} The ticket is forged, or no valid response arrived in time.
   */
  redeem(ticket: string | undefined, tool: string, params: object): Promise<void> {
    return redeemTicket(this.transport, ticket, tool, params);
  }

  /**
   * Waits up to `timeoutMs` for queued reports, and closes the connections. Sessions stay open in
   * the cluster, but they do not follow halts until they make another call.
   */
  async close(timeoutMs = 2000): Promise<void> {
    const { transport, outbox } = this.#state;
    await outbox.flush(timeoutMs);
    this.#state.events?.close();
    transport.connections.close();
  }

  /** Calls `close` at the end of an `await using` block. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}
