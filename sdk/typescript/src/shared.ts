/**
 * The state that all copies of this package in one thread have in common.
 *
 * A bundler, a test runner or a development server can load the package more than once. A second
 * copy must neither start a second budget nor count a request again, so no module keeps state that
 * affects a verdict in a variable of its own.
 */

/** Whether this is Node.js itself, and not Bun, Deno or workerd. */
export const IS_NODE = !/^(Bun|Deno|Cloudflare)/.test(Object(globalThis).navigator?.userAgent);

/** Returns the value with this name, which the first copy that asks for it creates. */
export function shared<T>(name: string, create: () => T): T {
  return ((globalThis as Record<symbol, unknown>)[Symbol.for(`haltgate.${name}`)] ??=
    create()) as T;
}

/** Makes `instanceof type` also accept the instances of the same class in another copy. */
export function shareClass(name: string, type: abstract new (...args: never[]) => object): void {
  const brand = Symbol.for(`haltgate.${name}`);
  Object.defineProperty(type.prototype, brand, { value: true });
  Object.defineProperty(type, Symbol.hasInstance, {
    value(this: Function, value: unknown) {
      // A subclass inherits this method, but must not accept every instance of its parent.
      if (this !== type) return Function.prototype[Symbol.hasInstance].call(this, value);
      return brand in Object(value);
    },
  });
}
