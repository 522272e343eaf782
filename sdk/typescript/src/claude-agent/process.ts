/**
 * Points a Claude Code process at the proxy, and recognizes the proxy's refusals in its output.
 *
 * The variables are sent as settings over the process's standard input. That keeps their secrets
 * off the command line, overrides settings files, and lets them change while the process runs.
 */

import { readFile } from "node:fs/promises";
import { rootCertificates } from "node:tls";

import type { Query, SDKMessage } from "@anthropic-ai/claude-agent-sdk";

import { stopReason } from "../adapter-step.js";
import { Denied, RunStopped, stoppedError, unavailable } from "../errors.js";
import { proxyRoute, SDK_HEADER } from "../models/proxy.js";
import type { Session } from "../session.js";

type Env = Record<string, string | undefined>;

// The default base URL of each provider, by Claude Code's name for it.
const BASE_URLS: Env = {
  firstParty: "https://api.anthropic.com",
  bedrock: "https://bedrock-runtime.{AWS_REGION}.amazonaws.com",
  mantle: "https://bedrock-mantle.{AWS_REGION}.api.aws/anthropic",
  vertex: "https://{CLOUD_ML_REGION}-aiplatform.googleapis.com/v1",
  foundry: "https://{ANTHROPIC_FOUNDRY_RESOURCE}.services.ai.azure.com/anthropic",
};
const URL_VARIABLES: Env = {
  firstParty: "ANTHROPIC_BASE_URL",
  mantle: "ANTHROPIC_BEDROCK_MANTLE_BASE_URL",
};
// With these variables, Claude Code would bypass the proxy, or the proxy could not connect for it.
const UNSUPPORTED = /^(ANTHROPIC_UNIX_SOCKET|CLAUDE_CODE_(PROVIDER_MANAGED_BY_HOST|CLIENT_CERT))$/;
const REFUSAL = /Haltgate (?:refused|stopped) this request \((\S+)\).*/;
const OUTAGE = /(The Haltgate proxy|Haltgate rejected|Haltgate refused this request:) .*/;

/** The route of one Claude Code process to the proxy, and the denial of its current turn. */
export class ClaudeProcess {
  query!: Query;
  /** The reason why the turn must end, if any. */
  denial: Denied | undefined;
  /** Whether a turn has started and has no result yet. */
  isBusy = false;
  private provider = "";

  /** @param env The user's own variables, which the first `redirect` completes. */
  constructor(
    readonly session: Session,
    private readonly subagent: string | undefined,
    private env: Env,
  ) {}

  /** Sets `denial` unless the run may continue and its next request will reach the proxy. */
  async beforeRequest(): Promise<void> {
    try {
      const reason = await stopReason(this.session);
      if (reason) throw stoppedError(reason);
      await this.redirect();
    } catch (error) {
      if (!(error instanceof Denied)) throw error;
      this.denial ??= error;
    }
  }

  /** Sets `denial` if a message quotes an error of the proxy. */
  observe(message: SDKMessage): void {
    const { type, subtype, status, summary, is_error, result } = message as Record<string, unknown>;
    if (subtype === "init" || type === "result") this.isBusy = type !== "result";
    const error = String(is_error ? result : status === "failed" && summary);
    const [[text, reason = ""], outage] = [REFUSAL.exec(error) ?? [], OUTAGE.exec(error)];
    // The error that cuts a stream has no status.
    const isStop = / 402|Haltgate stopped/.test(error) && !/^(escalation:|policy)/.test(reason);
    const kind = isStop ? RunStopped : Denied;
    if (text) this.denial ??= new kind(text, { reason, modelMessage: text });
    else if (outage) this.denial ??= unavailable("daemon_unavailable", outage[0]);
  }

  /** Applies the current route, which changes with the session's ID, its key and its proxy. */
  private async redirect(): Promise<void> {
    const { provider, env } = await this.settings();
    if (!this.provider) [this.provider, this.env] = [provider, { ...this.env, ...env }];
    if (provider !== this.provider || !BASE_URLS[provider]) {
      refuse(`use one of the providers ${Object.keys(BASE_URLS).join(", ")}, and do not switch`);
    }
    for (const [name, value = ""] of Object.entries({ ...this.env, ...env })) {
      const isSecondProvider = provider === "bedrock" && name === "CLAUDE_CODE_USE_MANTLE";
      const isSet = !/^(|0|false)$/i.test(value);
      if (isSet && (isSecondProvider || UNSUPPORTED.test(name))) refuse(`unset ${name}`);
    }
    const wanted = await this.variables();
    const missing = (env: Env) => Object.keys(wanted).filter((name) => env[name] !== wanted[name]);
    if (missing(env).length === 0) return;
    await this.query.applyFlagSettings({ env: wanted });
    const names = missing((await this.settings()).env);
    if (names.length > 0) refuse(`remove ${names.join(" and ")} from its managed settings`);
  }

  /** Returns the process's provider, and the variables that its settings override. */
  private async settings(): Promise<{ provider: string; env: Env }> {
    const { applied, effective } = await Object(this.query).getSettings();
    return { provider: applied.apiProvider, env: effective.env ?? {} };
  }

  private async variables(): Promise<Record<string, string>> {
    const { env, provider, subagent } = this;
    const name = URL_VARIABLES[provider] ?? `ANTHROPIC_${provider.toUpperCase()}_BASE_URL`;
    const upstream = new URL(env[name] || defaultUrl(provider, env));
    const httpProxy = env.https_proxy || env.HTTPS_PROXY || env.http_proxy || env.HTTP_PROXY || "";
    const exempt = (env.no_proxy || env.NO_PROXY || "").split(/[, ]+/).filter(Boolean);
    const isDirect = ({ host, hostname }: URL) =>
      exempt.some((entry) => {
        return ["*", host].includes(entry) || `.${hostname}`.endsWith(entry.replace(/^[*.]*/, "."));
      });
    const extraCa = await readFile(env.NODE_EXTRA_CA_CERTS ?? "", "utf8").catch(() => undefined);
    const { url, header } = await proxyRoute(this.session, upstream.href, {
      subagent,
      http_proxy: isDirect(upstream) ? "" : httpProxy,
      ca: extraCa && [...rootCertificates, extraCa].join("\n"),
    });
    const lines = (env.ANTHROPIC_CUSTOM_HEADERS ?? "").split("\n");
    const headers = lines.filter((line) => line && !line.startsWith(SDK_HEADER));
    const [proxy, noProxy] = [new URL(url), [...exempt, "127.0.0.1"].join()];
    const mustExempt = httpProxy && proxy.hostname === "127.0.0.1" && !isDirect(proxy);
    return {
      [name]: proxy.href.replace(/\/$/, ""),
      ANTHROPIC_CUSTOM_HEADERS: [...headers, `${SDK_HEADER}: ${header}`].join("\n"),
      // For another host, Claude Code turns off features that save tokens.
      ...(upstream.origin === BASE_URLS.firstParty && {
        _CLAUDE_CODE_ASSUME_FIRST_PARTY_BASE_URL: "1",
      }),
      // The client accepts either a resource or a URL.
      ...(provider === "foundry" && { ANTHROPIC_FOUNDRY_RESOURCE: "" }),
      ...(mustExempt && { no_proxy: noProxy, NO_PROXY: noProxy }),
    };
  }
}

function defaultUrl(provider: string, env: Env): string {
  const fill = (_: string, name: string) => env[name] || refuse(`set ${name}`);
  const url = BASE_URLS[provider]!.replace(/{(\w+)}/, fill);
  // Vertex AI names its global and multi-region hosts differently.
  return url.replace(/\/(us|eu)-aiplatform/, "/aiplatform.$1.rep").replace("/global-aip", "/aip");
}

function refuse(remedy: string): never {
  const message = `Haltgate cannot send the model requests of Claude Code to its proxy; ${remedy}`;
  throw new Denied(`${message} (not_metered)`, { reason: "not_metered", modelMessage: message });
}
