/** Shows that the conformance suite fails for adapters that have typical bugs. */

import assert from "node:assert/strict";
import { after, test } from "node:test";

import { type Tool, type ToolSet, asSchema } from "ai";

import type { Values } from "../../src/adapter.js";
import { instrument } from "../conformance/fault-injection.js";
import type { GuardToolsOptions } from "../../src/vercel-ai.js";

// The check `adapter-errors` needs its hooks in place before the adapter is imported.
instrument([new URL("../../src/adapter.", import.meta.url).href]);
const { Authorizer, toolName } = await import("../../src/adapter.js");
const { Denied, Unavailable } = await import("../../src/errors.js");
const { ConformanceSuite } = await import("../conformance/suite.js");
const { createDriver } = await import("../conformance/drivers/vercel-ai.js");
const { guardModel } = await import("../../src/vercel-ai.js");

// Each bug has the check that must find it, and the cause that the check must give.
const BUGS = {
  "runs a tool twice": ["allow", /the executions.*got \[ \[ 'free', 5 \], \[ 'free', 5 \] \]/],
  "never reports": ["parallel-calls", /8 executions were reported \[0,0,0,0,0,0,0,0\] times/],
  "runs a denied call": ["deny", /the executions.*got \[ \[ 'banned', 5 \] \]/],
  "ignores an approver's edit": ["modify", /the executions.*got \[ \[ 'gated', 5 \] \]/],
  "fails open during an outage": ["outage", /the executions connection refused/],
  "fails open after an internal error": ["adapter-errors", /unauthorized runs after an error/],
  "omits the namespace": ["similar-names", /the executions in another namespace/],
  "reports an error result as a success": ["failure-result", /got \[ true \]/],
  "does not guard the model": ["model-halt", /expected RunStopped/],
} as const;

type Bug = keyof typeof BUGS;

const suite = await ConformanceSuite.start();
after(() => suite.stop());

for (const [bug, [check, cause]] of Object.entries(BUGS)) {
  test(`the check ${check} fails for an adapter that ${bug}`, async () => {
    const result = await suite.check(check, driverWith(bug as Bug));
    assert.equal(result.status, "FAILED");
    assert.match(result.detail, cause);
  });
}

test("the same adapter passes those checks if it has no bug", async () => {
  for (const [check] of Object.values(BUGS)) {
    assert.deepEqual(await suite.check(check, driverWith()), { status: "passed", detail: "" });
  }
});

/** Returns the driver of a minimal adapter for the AI SDK. */
function driverWith(bug?: Bug) {
  function guardTool(name: string, tool: Tool, options: GuardToolsOptions): Tool {
    const validate = async (raw: Values) => {
      const result = await asSchema(tool.inputSchema).validate!(raw);
      return result.success ? result.value : Promise.reject(result.error);
    };
    const execute: Tool["execute"] = async (values, context) => {
      const run = (args: Values) => tool.execute!(args, context);
      let execution;
      try {
        const fullName = toolName(name, bug === "omits the namespace" ? {} : options);
        const authorizer = new Authorizer(options, ["namespace"]);
        execution = await authorizer.begin(fullName, { values, validate });
      } catch (error) {
        if (bug === "fails open after an internal error") return run(values);
        throw error;
      }
      if (execution instanceof Denied) {
        const failsOpen = bug === "fails open during an outage" && execution instanceof Unavailable;
        return failsOpen || bug === "runs a denied call" ? run(values) : execution.modelMessage;
      }
      if (bug === "runs a tool twice") await run(values);
      const result = await run(bug === "ignores an approver's edit" ? values : execution.values);
      const ok = !result.isError || bug === "reports an error result as a success";
      if (bug !== "never reports") execution.done({ ok });
      return execution.withEditNotice(result);
    };
    return { ...tool, execute } as Tool;
  }

  return createDriver({
    guardModel: bug === "does not guard the model" ? (model) => model as never : guardModel,
    guardTools: <T extends ToolSet>(tools: T, options = {}) =>
      Object.fromEntries(
        Object.entries(tools).map(([name, tool]) => [name, guardTool(name, tool, options)]),
      ) as T,
  });
}
