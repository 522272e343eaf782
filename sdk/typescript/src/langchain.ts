/**
 * The adapter for LangChain and LangGraph.
 *
 * Usage: `createAgent({ model, tools, middleware: [haltgateMiddleware()] })`.
 *
 * @module
 */

import type { BaseCallbackHandler } from "@langchain/core/callbacks/base";
import type { AgentMiddleware } from "langchain";

import { type AdapterOptions, Authorizer } from "./adapter.js";
import { Denied, RunStopped } from "./errors.js";
import { ModelCallback, meterModelCall } from "./langchain/models.js";
import { type AnyTool, errorMessage, guardTool, isControlFlow } from "./langchain/tools.js";

/** The options of `haltgateMiddleware`. */
export interface MiddlewareOptions extends AdapterOptions {
  /**
   * Whether the error of a tool is thrown, so that earlier middleware can handle it. By default,
   * the model receives the error, as it does in an agent without middleware.
   */
  rethrowToolErrors?: boolean | undefined;
}

/**
 * Returns middleware that authorizes each tool call and meters each model call of an agent.
 *
 * Put it last in the middleware list.
 */
export function haltgateMiddleware(options: MiddlewareOptions = {}): AgentMiddleware {
  const authorizer = new Authorizer(options, ["rethrowToolErrors"]);
  const stops = new WeakMap<object, Denied>();

  // LangGraph throws an `AggregateError` if parallel calls fail with different error objects.
  function shared(denied: Denied): Denied {
    const earlier = stops.get(authorizer.session);
    if (denied instanceof RunStopped && earlier?.reason === denied.reason) return earlier;
    stops.set(authorizer.session, denied);
    return withoutRetries(denied);
  }

  return {
    name: "HaltgateMiddleware",

    async wrapToolCall(request, handler) {
      const { toolCall } = request;
      // Reject the call here, because later middleware could supply an unguarded tool.
      if (!request.tool) {
        return errorMessage(toolCall, `${toolCall.name} is not a tool of this agent.`);
      }
      // Authorization happens inside the tool, because later middleware can change the arguments
      // or run the tool twice.
      const tool = guardTool(request.tool as AnyTool, authorizer, {
        onStop: shared,
        onError(error) {
          if (options.rethrowToolErrors || isControlFlow(error)) throw error;
          return `${error}\n Please fix your mistakes.`;
        },
      });
      return handler({ ...request, tool: tool as typeof request.tool });
    },

    async wrapModelCall(request, handler) {
      try {
        return await meterModelCall(authorizer, request, handler);
      } catch (error) {
        // LangChain wraps an error in a `MiddlewareError` unless the handler threw it. The handler
        // reads the model before it does anything else, so it throws the error of this getter.
        const thrown = error instanceof Denied ? shared(error) : error;
        await handler({
          ...request,
          get model(): never {
            throw thrown;
          },
        });
        throw thrown;
      }
    },
  };
}

/**
 * Returns a copy of LangGraph's `ToolNode` that authorizes each tool call.
 *
 * The original node is not changed and remains unguarded.
 *
 * @throws TypeError if `node` is not a `ToolNode`.
 */
export function guardToolNode<T extends { tools: unknown[] }>(
  node: T,
  options: AdapterOptions = {},
): T {
  const { run, runTool } = node as unknown as Record<string, Function | undefined>;
  if (!run || !runTool) {
    throw new TypeError("guardToolNode needs a ToolNode from @langchain/langgraph/prebuilt");
  }
  const authorizer = new Authorizer(options);
  const guarded = Object.assign(Object.create(Object.getPrototypeOf(node)), node);
  // The node's function is bound to the original.
  guarded.func = run.bind(guarded);
  guarded.runTool = async (...args: unknown[]) => {
    // The node would convert the error to a message for the model.
    let stop: Denied | undefined;
    const onStop = (denied: Denied) => (stop = withoutRetries(denied));
    const tools = guarded.tools.map((tool: AnyTool) => guardTool(tool, authorizer, { onStop }));
    const result = await runTool.apply(Object.create(guarded, { tools: { value: tools } }), args);
    if (stop) throw stop;
    return result;
  };
  return guarded;
}

/** Returns a callback handler that meters the model calls that bypass the middleware. */
export function haltgateCallback(options: AdapterOptions = {}): BaseCallbackHandler {
  return new ModelCallback(new Authorizer(options));
}

/** Tells LangChain's retry middleware that it is pointless to repeat the call. */
function withoutRetries(denied: Denied): Denied {
  const retryable = { value: !(denied instanceof RunStopped), configurable: true };
  return Object.defineProperty(denied, Symbol.for("langchain.errors.retryable"), retryable);
}
