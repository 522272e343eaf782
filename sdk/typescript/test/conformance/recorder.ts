/** A `fetch` function that records what an adapter sends to the cluster, and injects faults. */

import { type RequestInit as UndiciInit, fetch } from "undici";

/** A JSON object from a request or a response. */
export type Json = Record<string, any>;

/** A function that is called instead of sending a tool's verdict request, and can send it. */
export type Fault = (send: () => Promise<Response>, signal: AbortSignal) => Promise<Response>;

/** Records the requests of one client. Only `usage` covers model calls. */
export class Recorder {
  fault: Fault | undefined;
  /** The time of the first verdict request, from `performance.now`. */
  firstRequestAt = 0;
  /** The body of each verdict request that the cluster answered. */
  readonly requests: Json[] = [];
  /** The request of each allowed call, by call ID. */
  readonly allowed = new Map<string, Json>();
  /** The parameters of each approval request, by approval ID. */
  readonly approvals = new Map<string, Json>();
  /** The IDs of the approval requests that no check has decided yet. */
  readonly undecided: string[] = [];
  /** The reports for each call, by call ID. */
  readonly outcomes = new Map<string, Json[]>();
  /** The report for each model call, by call ID. */
  readonly usage = new Map<string, Json>();
  private readonly modelCalls = new Set<string>();

  readonly fetch = async (url: unknown, init: RequestInit = {}): Promise<Response> => {
    const path = new URL(`${url}`).pathname;
    if (init.method !== "POST") return this.send(url, init);
    const body: Json = JSON.parse((await new Response(init.body).text()) || "{}");
    if (path.endsWith("/calls") && !body["model_call"]) return this.ask(url, init, body);
    const [response, answer] = await this.exchange(url, init);
    if (body["model_call"]) this.modelCalls.add(answer["request_id"]);
    if (path.endsWith("/outcome") && response.ok) {
      // The path ends with /calls/CALL_ID/outcome.
      const call = decodeURIComponent(path.split("/").at(-2) ?? "");
      if (this.modelCalls.has(call)) this.usage.set(call, body);
      else this.outcomes.set(call, [...(this.outcomes.get(call) ?? []), body]);
    }
    return response;
  };

  private async ask(url: unknown, init: RequestInit, body: Json): Promise<Response> {
    this.firstRequestAt ||= performance.now();
    const { fault } = this;
    if (!fault) return this.requestVerdict(url, init, body);
    // The request counts as sent, so canceling it does not keep it from reaching the node.
    const send = () => this.requestVerdict(url, { ...init, signal: null }, body);
    const signal = init.signal ?? new AbortController().signal;
    signal.throwIfAborted();
    return new Promise((resolve, reject) => {
      signal.addEventListener("abort", () => reject(signal.reason));
      fault(send, signal).then(resolve, reject);
    });
  }

  private async requestVerdict(url: unknown, init: RequestInit, body: Json): Promise<Response> {
    const [response, verdict] = await this.exchange(url, init);
    this.requests.push(body);
    if (verdict["verdict"] === "ALLOW") this.allowed.set(verdict["request_id"], body);
    if (verdict["verdict"] === "HITL" && !this.approvals.has(verdict["approval"].id)) {
      this.approvals.set(verdict["approval"].id, body["params"]);
      this.undecided.push(verdict["approval"].id);
    }
    return response;
  }

  private async exchange(url: unknown, init: RequestInit): Promise<[Response, Json]> {
    const response = await this.send(url, init);
    const text = await response.text();
    const { status, headers } = response;
    return [new Response(text, { status, headers: [...headers] }), JSON.parse(text)];
  }

  private async send(url: unknown, init: RequestInit): Promise<Response> {
    return (await fetch(`${url}`, init as UndiciInit)) as unknown as Response;
  }
}
