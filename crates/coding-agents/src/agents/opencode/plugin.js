// The Haltgate plugin for OpenCode. It runs `haltgate hook opencode` before and after each tool.
// Haltgate generates this file, and replaces any changes to it.

import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";

const COMMAND = ["haltgate", "hook", "opencode"];
const ORIGIN = "settings";
// A call that OpenCode never completes stays in the table until this many newer ones have started.
const RUNNING_CALLS_MAX = 1024;
const SUBAGENT_DEPTH_MAX = 16;

// Runs the hook and returns its reply. Every failure is a denial.
function runHook(event, onProgress, options = []) {
  return new Promise((resolve) => {
    const fail = (cause) =>
      resolve({ decision: "deny", reason: `Haltgate could not check this call: ${cause}` });
    const hook = spawn(COMMAND[0], [...COMMAND.slice(1), ...options]);
    let [reply, partialLine, errors] = [undefined, "", ""];
    hook.stdout.setEncoding("utf8").on("data", (text) => {
      const lines = (partialLine + text).split("\n");
      partialLine = lines.pop();
      for (const line of lines) {
        try {
          const message = JSON.parse(line);
          if (message.type === "progress") onProgress(message.message);
          else reply = message;
        } catch {
          fail("the hook's output is not valid");
        }
      }
    });
    hook.stderr.setEncoding("utf8").on("data", (text) => (errors += text));
    hook.on("error", (error) => fail(error.message));
    hook.on("close", (status, signal) => {
      const isAllowed = reply?.decision === "allow" && status === 0;
      if (isAllowed || reply?.decision === "deny") resolve(reply);
      else fail(errors.trim() || `the hook ended with ${signal ?? `status ${status}`}`);
    });
    // The hook can exit before it has read the event. Its exit status then shows the reason.
    hook.stdin.on("error", () => {});
    hook.stdin.end(JSON.stringify(event));
  });
}

// Calls OpenCode's API for something that a verdict does not depend on.
async function optional(request) {
  try {
    return await request();
  } catch {
    return undefined;
  }
}

export const HaltgatePlugin = async ({ client, directory }) => {
  const running = new Map();
  // The conversations to abort, by the session whose call was denied.
  const stopped = new Map();
  const toast = { title: "Haltgate", variant: "warning", duration: 60000 };

  function show(message) {
    // `opencode run` does not display toasts.
    if (process.argv.includes("run")) console.error(`Haltgate: ${message}`);
    return optional(() => client.tui.showToast({ body: { ...toast, message } }));
  }

  // Each subagent has its own session in OpenCode, but it shares the limits of its conversation.
  async function identify(sessionID) {
    let root = sessionID;
    for (let depth = 0; depth < SUBAGENT_DEPTH_MAX; depth++) {
      const session = await optional(() => client.session.get({ path: { id: root } }));
      if (!session?.data?.parentID) break;
      root = session.data.parentID;
    }
    const subagent = root === sessionID ? {} : { agent_id: sessionID, agent_type: "subagent" };
    return { session_id: root, ...subagent };
  }

  async function report({ sessionID, callID }, outcome) {
    const key = `${sessionID}/${callID}`;
    const call = running.get(key);
    if (!running.delete(key)) return;
    const event = { ...call, ...outcome, hook_event_name: "tool.execute.after" };
    await optional(() => runHook(event, show));
  }

  return {
    // Under `haltgate run`, tell the LLM proxy that it can leave the tool calls to this plugin.
    "chat.message": async ({ sessionID }) => {
      if (!process.env.HALTGATE_RUN) return;
      await optional(() => runHook({ session_id: sessionID }, show, ["--session-start", ORIGIN]));
    },

    "tool.execute.before": async ({ tool, sessionID, callID }, { args }) => {
      // Some models reuse their call IDs, so each call gets a new one.
      const session = await identify(sessionID);
      const call = { ...session, cwd: directory, tool_name: tool, tool_use_id: randomUUID() };
      const event = { ...call, tool_input: args ?? {}, hook_event_name: "tool.execute.before" };
      const reply = await runHook(event, show);
      if (reply.decision === "allow") {
        running.set(`${sessionID}/${callID}`, call);
        if (running.size > RUNNING_CALLS_MAX) running.delete(running.keys().next().value);
        return;
      }
      const notice = reply.stopReason ?? reply.systemMessage;
      if (notice) await show(notice);
      if (reply.continue === false) stopped.set(sessionID, call.session_id);
      throw new Error(reply.reason);
    },

    "tool.execute.after": (call, result) =>
      report(call, { tool_response: result?.output ?? result?.content }),

    event: async ({ event }) => {
      const part = event.type === "message.part.updated" ? event.properties.part : undefined;
      if (part?.type !== "tool" || part.state.status !== "error") return;
      // End the turn only now that the denial is recorded, because an abort would replace its text.
      const id = stopped.get(part.sessionID);
      stopped.delete(part.sessionID);
      if (id) await optional(() => client.session.abort({ path: { id } }));
      // OpenCode does not call `tool.execute.after` for a tool that fails.
      await report(part, { error: part.state.error });
    },
  };
};
