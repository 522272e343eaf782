/**
 * Access to the copy of the Agents SDK that an agent belongs to.
 *
 * The SDK has an ES module build and a CommonJS build. They share neither classes nor state, so the
 * adapter must use the same build as the application.
 */

import { createRequire } from "node:module";

import * as core from "@openai/agents-core";
import * as internal from "@openai/agents-core/utils/internal";

/** The exports of one build of the SDK. */
export type Sdk = Omit<typeof core & typeof internal, "default">;

const esm: Sdk = { ...core, ...internal };
let commonJs: Sdk | undefined;

/** Returns the build that created `agent`, or throws `TypeError` if it is not an agent. */
export function sdkOf(agent: unknown): Sdk {
  if (agent instanceof esm.Agent) return esm;
  const require = createRequire(import.meta.url);
  commonJs ??= {
    ...require("@openai/agents-core"),
    ...require("@openai/agents-core/utils/internal"),
  } as Sdk;
  if (agent instanceof commonJs.Agent) return commonJs;
  throw new TypeError(
    "guard needs an Agent from @openai/agents; if you passed one, run `npm ls " +
      "@openai/agents-core` and make sure that only one version is installed",
  );
}

/** Returns a shallow copy with some changes. It keeps the hidden properties that the SDK uses. */
export function cloneWith<T extends object>(original: T, changes: Partial<T>): T {
  return Object.create(Object.getPrototypeOf(original), {
    ...Object.getOwnPropertyDescriptors(original),
    ...Object.getOwnPropertyDescriptors(changes),
  });
}

/** Returns a view of `target` with other methods. Its own methods can still use private fields. */
export function withMethods<T extends object>(target: T, methods: Partial<T>): T {
  return new Proxy(target, {
    get(_, name) {
      const value: unknown = Reflect.get(Object.hasOwn(methods, name) ? methods : target, name);
      return typeof value === "function" && name !== "constructor" ? value.bind(target) : value;
    },
  });
}

/** Returns the key of a hidden property, whose symbol the SDK does not export. */
export function hiddenKey(object: object, description: string): symbol | undefined {
  return Object.getOwnPropertySymbols(object).find((key) => key.description === description);
}
