/** Finds the `haltgate` executable and runs its commands. */

import { execFile } from "node:child_process";
import { accessSync, constants, statSync } from "node:fs";
import { createRequire } from "node:module";
import { delimiter, join, resolve } from "node:path";
import { fileURLToPath } from "node:url";

const SERVER_PACKAGE = `haltgate-server-${process.platform}-${process.arch}`;
export const INSTALL_HINT = `install it with \`npm install ${SERVER_PACKAGE}\``;
const KEPT_VARIABLES = ["HALTGATE_GUARD_AUDIT_RECORD_ARGUMENTS", "HALTGATE_PROXY_URL"];
// This is enough for the result of evaluating many thousands of calls.
const MAX_OUTPUT_BYTES = 256 << 20;

export interface CommandOptions {
  /** The text for the command's standard input. */
  input?: string;
  /** The executable. By default, `findExecutable` selects it. */
  executable?: string;
  /** The variables with which the command connects to a private node. */
  env?: Readonly<Record<string, string>>;
}

/** Returns the JSON output of a command, or rejects if the command printed only an error. */
export async function runCommand<T>(args: string[], options: CommandOptions = {}): Promise<T> {
  const { output, error } = await tryCommand<T>(args, options);
  if (output === undefined) throw new Error(error);
  return output;
}

/** Returns the JSON output of a command, if there is any, and its error message if it failed. */
export function tryCommand<T>(
  args: string[],
  { input = "", executable = findExecutable(), env }: CommandOptions = {},
): Promise<{ output: T | undefined; error: string | undefined }> {
  const options = { env: { ...cleanEnvironment(), ...env }, maxBuffer: MAX_OUTPUT_BYTES };
  return new Promise((done) => {
    const child = execFile(
      executable,
      ["--output", "json", ...args],
      options,
      (failure, out, err) =>
        done({
          output: tryParse<T>(out),
          error: failure ? errorText(err) || failure.message : undefined,
        }),
    );
    // A command that rejects its arguments exits without reading its input.
    child.stdin?.on("error", () => {}).end(input);
  });
}

/** Returns the executable from `HALTGATE_BIN`, from the optional npm package or from `PATH`. */
export function findExecutable(): string {
  const configured = process.env.HALTGATE_BIN;
  const path = configured ? which(configured) : (fromPackage() ?? which("haltgate"));
  if (path) return path;
  throw new Error(
    configured
      ? `HALTGATE_BIN is ${configured}, which is not an executable; correct the variable, or ` +
          `unset it and ${INSTALL_HINT}`
      : `the haltgate executable was not found; ${INSTALL_HINT}, or set HALTGATE_BIN to its path`,
  );
}

/** Returns the environment without the settings for another cluster. */
export function cleanEnvironment(): NodeJS.ProcessEnv {
  const variables = Object.entries(process.env);
  const isKept = (name: string) => !name.startsWith("HALTGATE_") || KEPT_VARIABLES.includes(name);
  return Object.fromEntries(variables.filter(([name]) => isKept(name)));
}

/** Returns the message in the standard error of a command. */
export function errorText(stderr: string): string {
  return stderr.trim().replace(/^error: /, "");
}

/** Returns the absolute form of a path, or throws a `TypeError` that names `option`. */
export function absolutePath(option: string, path: unknown): string {
  if (path instanceof URL) return fileURLToPath(path);
  if (typeof path !== "string" || !path) throw new TypeError(`${option} must be a path`);
  return resolve(path);
}

export function tryParse<T>(text: string): T | undefined {
  try {
    return JSON.parse(text) as T;
  } catch {
    return undefined;
  }
}

function fromPackage(): string | undefined {
  // A bundler can move this module away from its dependencies, or remove `import.meta.url`.
  for (const base of [import.meta.url, resolve("index.js")]) {
    try {
      return which(createRequire(base).resolve(`${SERVER_PACKAGE}/bin/haltgate`));
    } catch {
      continue;
    }
  }
  return undefined;
}

function which(name: string): string | undefined {
  const directories = (process.env.PATH ?? "").split(delimiter).filter(Boolean);
  const candidates = name.includes("/") ? [name] : directories.map((each) => join(each, name));
  return candidates.map((path) => resolve(path)).find(isExecutable);
}

function isExecutable(path: string): boolean {
  try {
    accessSync(path, constants.X_OK);
    return statSync(path).isFile();
  } catch {
    return false;
  }
}
