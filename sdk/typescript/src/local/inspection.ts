/** Functions that evaluate text, calls and audit logs with the `haltgate` executable. */

import { access } from "node:fs/promises";

import { currentRun } from "./current.js";
import { checkOptions } from "../errors.js";
import { dumpJson, isRecord, type JsonObject } from "../json.js";
import { encodeParams } from "../params.js";
import { formatDollars, type Money } from "../units.js";
import { DEFAULT_RULES } from "./default-rules.js";
import { absolutePath, runCommand, tryCommand } from "./executable.js";
import {
  collectLimits,
  LIMIT_OPTIONS,
  type LimitOptions,
  names,
  withMaxRepeats,
} from "./limits.js";
import { administer } from "./private-node.js";

const KINDS = ["shell", "sql", "path", "url", "mail"] as const;
const EVALUATE_OPTIONS = [...LIMIT_OPTIONS.filter((name) => name !== "timeout"), "defaultRules"];
const NO_CALLS = {
  verdict: "ALLOW",
  reason: "",
  explanation: "There are no calls.",
  signals: [],
} as const;
const FLUSH_TIMEOUT_MS = 10_000;

/** The kinds of text that `check` can inspect. */
export type TextKind = (typeof KINDS)[number];

/** The options of `check`. */
export interface CheckOptions {
  /** The kind of the text. By default, it is detected. */
  kind?: TextKind | undefined;
  /**
   * The guard file whose rules apply. The default is the `team` preset, which requires approval for
   * anything that it does not know to be safe.
   */
  guardFile?: string | URL | undefined;
  /** The commands, SQL functions, directories, hosts or addresses that are expected. */
  allowlist?: readonly string[] | undefined;
  /** The directory in which the agent may change files and run project code. */
  workspace?: string | URL | undefined;
}

/** The result of `check` or `evaluate`. */
export interface Evaluation {
  /** The decision. `HITL` means that the call would need approval. */
  readonly verdict: "ALLOW" | "DENY" | "HITL";
  /** Whether the verdict is ALLOW. */
  readonly allowed: boolean;
  /** A stable, machine-readable code, such as `policy:shell.delete_root`. */
  readonly reason: string;
  /** The reason for the verdict in full sentences. */
  readonly explanation: string;
  /** The findings of the inspectors, such as `shell.delete_recursive`. */
  readonly signals: readonly string[];
}

/**
 * A call for `evaluate`: an object, a pair of a tool and its parameters, or a string, which is a
 * call to the tool `shell` with the parameter `command`.
 */
export type EvaluatedCall =
  | { tool: string; params?: object; cost?: Money; model?: string; tags?: Record<string, string> }
  | readonly [tool: string, params: object]
  | string;

/** The options of `verifyAudit`. */
export interface VerifyAuditOptions {
  /**
   * The trusted public keys, as `exportAudit` returns them, or the path of the stored output of
   * `haltgate audit key list --output json`.
   */
  keys?: readonly string[] | string | URL | undefined;
  /** The path of a trusted checkpoint, which also reveals a truncated log. */
  checkpoint?: string | URL | undefined;
  /** Whether to trust the keys in the file itself. This detects damage but not forgery. */
  selfSignedOk?: boolean | undefined;
  /** Whether to compute each verdict again from its recorded inputs. */
  replay?: boolean | undefined;
}

/** The result of `verifyAudit`. */
export interface AuditResult {
  /** Whether the log passed every check. */
  readonly ok: boolean;
  /** The reason why it did not, or an empty string. */
  readonly error: string;
  /** The number of entries, or 0 if the log is damaged. */
  readonly entries: number;
  /** The output of `haltgate audit verify --output json`. */
  readonly details: JsonObject;
}

/**
 * Inspects a shell command, SQL statement, path, URL or email address without executing it.
 *
 * This function needs no `init`. It starts a process, so use `guard` to check every call. It
 * rejects if an option or the guard file is invalid, or if the executable is not installed.
 */
export async function check(
  text: string,
  kindOrOptions: TextKind | CheckOptions = {},
): Promise<Evaluation & { readonly kind: TextKind }> {
  const options = typeof kindOrOptions === "string" ? { kind: kindOrOptions } : kindOrOptions;
  checkOptions("check", options, ["kind", "guardFile", "allowlist", "workspace"]);
  const { kind, guardFile, allowlist = [], workspace }: CheckOptions = options;
  if (typeof text !== "string") throw new TypeError("the text for check must be a string");
  if (kind !== undefined && !KINDS.includes(kind)) {
    throw new RangeError(`kind must be one of ${KINDS.join(", ")}`);
  }
  const args = [
    ...pathFlag("guard", "guardFile", guardFile),
    ...pathFlag("workspace", "workspace", workspace),
    ...names("allowlist", allowlist).map((pattern) => `--allowlist=${pattern}`),
    ...(kind ? [kind] : []),
  ];
  const result = await runCommand<Evaluation & { kind: TextKind }>(["check", ...args, "-"], {
    input: text,
  });
  return { ...evaluation(result), kind: result.kind };
}

/**
 * Evaluates a sequence of calls in one session, without running or recording anything.
 *
 * The result describes the first call with the strictest verdict, and its `calls` has the result of
 * each call. An allowed call counts as successful. This function needs no `init`. The limits have
 * the same meaning as in `init`, with one exception: a guard file, or `limits` with `extends` or
 * with both `rules` and `tools`, is evaluated without the default rules.
 */
export async function evaluate(
  calls: readonly EvaluatedCall[],
  options: Omit<LimitOptions, "timeout"> & { defaultRules?: boolean | undefined } = {},
): Promise<Evaluation & { readonly calls: readonly (Evaluation & { readonly tool: string })[] }> {
  checkOptions("evaluate", options, EVALUATE_OPTIONS);
  if (!Array.isArray(calls)) throw new TypeError("calls must be an array; use check for one text");
  const limits: Record<string, unknown> = {};
  for (const [name, value] of collectLimits(options).flatMap((each) => Object.entries(each))) {
    if (name in limits) throw new TypeError(`limits.${name} is also set by an option; remove one`);
    limits[name] = value;
  }
  if (!options.guardFile) Object.assign(limits, withMaxRepeats(limits, options.maxRepeats));
  // Everything becomes one guard here, in which the catalog of the default rules would disable a
  // rule for `tool.unlisted`.
  const hasOwnPolicy = limits.extends || (limits.rules && limits.tools);
  if (options.defaultRules !== false && !options.guardFile && !hasOwnPolicy) {
    const own = [limits.rules ?? []].flat();
    const isTaken = (id: string) => own.some((rule) => isRecord(rule) && rule.id === id);
    limits.rules = [...own, ...DEFAULT_RULES.rules.filter(({ id }) => !isTaken(id))];
    limits.tools = [limits.tools ?? [], DEFAULT_RULES.tools].flat();
  }
  const cases = calls.map((call) => ({ session: "run", ...callFields(call) }));
  const input = dumpJson({ limits: limits as JsonObject, calls: cases }, false);
  const args = ["guard", "test", ...pathFlag("guard", "guardFile", options.guardFile), "-"];
  type Output = { calls: (Evaluation & { tool: string })[] };
  const output = await runCommand<Output>(args, { input });
  const first = (verdict: string) => output.calls.find((call) => call.verdict === verdict);
  const strictest = first("DENY") ?? first("HITL") ?? first("ALLOW");
  return {
    ...evaluation(strictest ?? NO_CALLS),
    calls: output.calls.map((call) => ({ ...evaluation(call), tool: call.tool })),
  };
}

/**
 * Writes the private node's audit log to a file, and returns the keys that signed it.
 *
 * Store the keys apart from the file, and pass them to `verifyAudit`. This function rejects before
 * `init`, and on a cluster, whose log only an auditor can export.
 */
export async function exportAudit(path: string | URL): Promise<string[]> {
  const destination = absolutePath("path", path);
  const { runtime, session, ready } = currentRun();
  await ready;
  const { node } = runtime;
  if (!node) {
    throw new Error("exportAudit needs local mode; on a cluster, run `haltgate audit export`");
  }
  await session.channel.outbox.flush(FLUSH_TIMEOUT_MS);
  await administer(node, "audit", "export", `--to=${destination}`);
  const keys = await administer<{ public_key: string }[]>(node, "audit", "key", "list");
  return keys.map((key) => key.public_key);
}

/**
 * Verifies the hashes, links and signatures of an exported audit log. Test `ok` in the result.
 *
 * This function needs no `init`. Anyone can sign a forged log with a new key, so verification fails
 * unless `keys` or `checkpoint` authenticates the file. It rejects if the file does not exist.
 */
export async function verifyAudit(
  path: string | URL,
  options: VerifyAuditOptions = {},
): Promise<AuditResult> {
  checkOptions("verifyAudit", options, ["keys", "checkpoint", "selfSignedOk", "replay"]);
  const { keys, checkpoint, selfSignedOk, replay } = options;
  const file = absolutePath("path", path);
  await access(file);
  const { output: details = {}, error } = await tryCommand<JsonObject>([
    ...["audit", "verify", file],
    ...(Array.isArray(keys) ? keys.map((key) => `--key=${key}`) : pathFlag("keys", "keys", keys)),
    ...pathFlag("checkpoint", "checkpoint", checkpoint),
    ...(selfSignedOk ? ["--self-signed-ok"] : []),
    ...(replay ? ["--replay"] : []),
  ]);
  const unproven = error && !selfSignedOk && details.not_authenticated;
  return {
    ok: error === undefined,
    error: unproven ? `${unproven}; pass keys or checkpoint` : (error ?? ""),
    entries: Number(details.entries ?? 0),
    details,
  };
}

function callFields(call: unknown): JsonObject {
  if (typeof call === "string") return { tool: "shell", params: { command: call } };
  if (Array.isArray(call) && call.length === 2) call = { tool: call[0], params: call[1] };
  if (!isRecord(call)) throw new TypeError("each call must be an object, a pair or a string");
  checkOptions("a call", call, ["tool", "params", "cost", "model", "tags"]);
  const { params = {}, cost, ...fields } = call;
  return {
    ...(JSON.parse(JSON.stringify(fields)) as JsonObject),
    ...(cost === undefined ? {} : { cost: formatDollars(cost as Money, "cost") }),
    params: encodeParams(params as object).json,
  };
}

function evaluation({ verdict, reason, explanation, signals }: Omit<Evaluation, "allowed">) {
  return { verdict, allowed: verdict === "ALLOW", reason, explanation, signals };
}

function pathFlag(flag: string, option: string, path: unknown): string[] {
  return path === undefined ? [] : [`--${flag}=${absolutePath(option, path)}`];
}
