/** Sends a request through a metered `fetch` to a provider that gives a prepared response. */

import { meteredFetch } from "../../src/models/fetch.js";
import type { MeteringSession } from "../../src/models/owner.js";

export interface Exchange {
  url: string;
  request: RequestInit;
  status?: number;
  contentType: string;
  response: string | Buffer;
}

/** Returns the body that the provider received, and the one that the application received. */
export async function replay(session: MeteringSession, exchange: Exchange) {
  const { url, request, status, contentType } = exchange;
  const bytes = Buffer.from(exchange.response);
  let sent: unknown;
  const provider: typeof fetch = async (_, init) => {
    sent = init?.body;
    // The chunks end in the middle of events and of characters.
    const body = new ReadableStream({
      start(controller) {
        for (let at = 0; at < bytes.length; at += 97)
          controller.enqueue(bytes.subarray(at, at + 97));
        controller.close();
      },
    });
    return new Response(body, { status, headers: { "content-type": contentType } });
  };
  const metered = meteredFetch(provider, () => session, { isShared: true });
  const response = await metered(url, { method: "POST", ...request });
  return { sent, received: Buffer.from(await response.arrayBuffer()) };
}
