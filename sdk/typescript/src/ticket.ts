/**
 * Redeems tickets (docs/internals/specification.md, section 21).
 *
 * The cluster checks a ticket's signature and state, but does not know what the caller is about to
 * run. The client therefore compares the tool and the parameters with those in the ticket.
 */

import { createHash } from "node:crypto";
import { newId } from "./channel.js";
import { Denied } from "./errors.js";
import { dumpJson, type Json } from "./json.js";
import { encodeParams } from "./params.js";
import type { Transport } from "./transport.js";

const LABEL = "haltgate ticket v1\n";

/** Returns if the tool may run, and throws `Denied` otherwise. */
export async function redeemTicket(
  transport: Transport,
  ticket: string | undefined,
  tool: string,
  params: object,
): Promise<void> {
  const text = canonicalText(encodeParams(params).json);
  const [name, digest] = toolAndDigest(typeof ticket === "string" ? ticket : "");
  if (name?.toString() !== tool || !digest?.equals(createHash("sha256").update(text).digest())) {
    throw denial("ticket_mismatch", `it has no ticket for ${tool} with these parameters`);
  }
  // The idempotency key is new, so a replayed response can only belong to a retry of this request.
  const { redeemed, reason } = await transport.send(
    { method: "POST", path: "/v1/tickets/redeem", id: newId(), body: JSON.stringify({ ticket }) },
    (body) => body,
  );
  if (redeemed !== true) throw denial(String(reason), "the cluster rejected its ticket");
}

/** Returns the fifth and sixth fields of a ticket, without verifying its signature. */
function toolAndDigest(ticket: string): Buffer[] {
  let data = Buffer.from(ticket, "base64").subarray(LABEL.length);
  const fields = [];
  while (fields.length < 6 && data.length >= 4) {
    const end = 4 + data.readUInt32BE();
    fields.push(data.subarray(4, end));
    data = data.subarray(end);
  }
  return fields.slice(4);
}

/** Returns the text that the cluster hashes (section 8.1 of the specification). */
function canonicalText(value: Json): string {
  if (typeof value === "number" && value !== 0 && Math.abs(value) < 1e-4) {
    return value.toExponential().replace(/e-(\d)$/, "e-0$1");
  }
  if (typeof value !== "object" || value === null) return dumpJson(value);
  if (Array.isArray(value)) return `[${value.map(canonicalText).join(",")}]`;
  // The default order compares UTF-16 code units, but the cluster compares code points.
  const names = Object.keys(value).sort((a, b) => Buffer.from(a).compare(Buffer.from(b)));
  return `{${names.map((name) => `${dumpJson(name)}:${canonicalText(value[name]!)}`).join(",")}}`;
}

function denial(reason: string, cause: string): Denied {
  const message = `Haltgate denied this call, because ${cause} (${reason})`;
  return new Denied(message, { reason, modelMessage: `${message}.` });
}
