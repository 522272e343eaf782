/** Finds the proxy that meters a session's requests. See docs/reference/sdk-proxy-protocol.md. */

import { randomUUID } from "node:crypto";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import tls from "node:tls";

import { unavailable, type Unavailable } from "../errors.js";
import { current } from "../local/current.js";
import { privateProxy, type ProxyAddress } from "../local/private-node.js";
import type { Session } from "../session.js";

export const SDK_HEADER = "x-haltgate-sdk";

/** The fields of `SDK_HEADER` that the session does not supply. `ca` is PEM text here. */
export interface RouteFields {
  subagent?: string | undefined;
  provider?: string | undefined;
  http_proxy?: string | undefined;
  ca?: string | undefined;
  reads_response?: boolean;
}

const caFiles = new WeakMap<ProxyAddress, Map<string | undefined, string>>();

/** Returns the URL that replaces `upstream`, whose path is a secret, and the header's value. */
export async function proxyRoute(session: Session, upstream: string, fields: RouteFields = {}) {
  await session.channel.prepare();
  current.hasPrices = true;
  const proxy = await findProxy(session);
  const { apiKey } = session.channel.transport.connections;
  const { origin, protocol, pathname, search } = new URL(upstream);
  const isOwn = origin === new URL(proxy.url).origin;
  const header = JSON.stringify({
    ...fields,
    session: session.id,
    upstream: isOwn ? undefined : origin,
    key: proxy.directory && apiKey?.file ? undefined : apiKey?.current(),
    enclosing_sessions: session.channel.enclosingIds,
    ca: proxy.directory && protocol === "https:" ? caFile(proxy, fields.ca) : undefined,
    tags: session.tags,
  }).replace(/[^ -~]/g, (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`);
  return { url: (isOwn ? origin : proxy.url) + pathname.replace(/^\/$/, "") + search, header };
}

export function configuredUrl(): string {
  return process.env.HALTGATE_PROXY_URL?.replace(/\/+$/, "") ?? "";
}

export function noProxy(session: Session, problem: string): Unavailable {
  if (session.isPrivate) {
    return unavailable("daemon_unavailable", "the private node has exited; restart the program");
  }
  return unavailable(
    "proxy_unavailable",
    `a model request was not sent, because no proxy can meter it (${problem}); install the ` +
      "haltgate executable, set HALTGATE_PROXY_URL to a running proxy, or use session.modelCall",
  );
}

/** Returns the CAs that this process trusts. A small container image has no others. */
export function defaultCas(): string {
  const files = [process.env.NODE_EXTRA_CA_CERTS, process.env.DENO_CERT];
  const extra = files.map((path) => (path && existsSync(path) ? readFileSync(path) : ""));
  return [...(Object(tls).getCACertificates?.() ?? tls.rootCertificates), ...extra].join("\n");
}

async function findProxy(session: Session): Promise<ProxyAddress> {
  const [{ nodeProxy, connections }, url] = [session.channel.transport, configuredUrl()];
  if (nodeProxy) return nodeProxy;
  if (/^https?:/.test(url) && URL.canParse(url)) return { url };
  if (url) throw noProxy(session, "HALTGATE_PROXY_URL must start with http:// or https://");
  return privateProxy(connections).catch((error) => {
    throw noProxy(session, error.message);
  });
}

function caFile(proxy: ProxyAddress, pem: string | undefined): string | undefined {
  const files = caFiles.get(proxy) ?? new Map<string | undefined, string>();
  // The directory is missing if the proxy has exited, which the request then reports.
  if (!files.has(pem) && existsSync(proxy.directory!)) {
    const path = join(proxy.directory!, `${randomUUID()}.pem`);
    writeFileSync(path, pem ?? defaultCas());
    caFiles.set(proxy, files.set(pem, path));
  }
  return files.get(pem);
}
