/** Local mode in whole programs: exits, crashes, worker threads and the terminal. */

import assert from "node:assert/strict";
import { execFileSync, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname, join } from "node:path";
import { after, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { fileURLToPath } from "node:url";

// The programs import the compiled package, because worker threads and `require` bypass tsx.
const root = fileURLToPath(new URL("..", import.meta.url));
mkdirSync(join(root, "node_modules/.cache"), { recursive: true });
const directory = mkdtempSync(join(root, "node_modules/.cache/local-"));
const tsc = join(
  dirname(createRequire(import.meta.url).resolve("typescript/package.json")),
  "bin/tsc",
);
const flags = [
  "-p",
  join(root, "tsconfig.build.json"),
  "--noCheck",
  "--declaration",
  "false",
  "--stripInternal",
  "false",
  "--outDir",
  directory,
];
execFileSync(process.execPath, [tsc, ...flags]);
writeFileSync(join(directory, "package.json"), '{"type": "module"}');
after(() => rmSync(directory, { recursive: true }));

const PRELUDE = `
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { createRequire } from "node:module";
import { isMainThread, Worker } from "node:worker_threads";
import * as haltgate from "./index.js";
const limits = { rules: [{ id: "payments", tools: ["pay"], effect: "ask" }] };
const attempt = (tool, options, params = { n: Math.random() }) =>
  haltgate.guard(tool, () => "ran", options)(params).catch((error) => error.reason);
const nodePid = () => Number(execFileSync("pgrep", ["-P", process.pid, "-f", "private-node"]));
const startWorker = () => once(new Worker(new URL(import.meta.url)), "exit");
`;
// Runs a command in a terminal, and types each answer after its prompt has appeared.
const TERMINAL = `
import os, pty, sys
pid, terminal = pty.fork()
if pid == 0:
    os.execv(sys.argv[1], sys.argv[1:])
os.write(terminal, b"y\\n")
answers, screen = [b"\\n", b"y\\n"], b""
while b"finished" not in screen:
    screen += os.read(terminal, 1)
    if screen.endswith(b"[y/N] "):
        os.write(terminal, answers.pop(0))
print(screen.decode())
sys.exit(os.waitpid(pid, 0)[1])
`;

let count = 0;
function save(code: string): string {
  const file = join(directory, `program-${count++}.js`);
  writeFileSync(file, PRELUDE + code);
  return file;
}

/** Runs a program, which must exit by itself with status 0. */
function runProgram(code: string, [command, ...args]: string[] = [process.execPath]) {
  const options = { encoding: "utf8", timeout: 120_000 } as const;
  const { status, stdout, stderr } = spawnSync(command!, [...args, save(code)], options);
  assert.equal(status, 0, stderr);
  return { lines: stdout.trim().split("\n"), stdout, stderr };
}

async function waitForExit(pid: number): Promise<void> {
  assert(pid > 0);
  const deadline = performance.now() + 60_000;
  // In a container, an orphan that has exited can remain as a zombie.
  while (
    /^[^Z]/.test(
      spawnSync("ps", ["-o", "stat=", "-p", `${pid}`])
        .stdout.toString()
        .trim(),
    )
  ) {
    assert(performance.now() < deadline, "the node is still running");
    await setTimeout(20);
  }
}

test("the node does not keep the program alive, and exits with it", async () => {
  const { lines, stderr } = runProgram(`
    await haltgate.init();
    console.log(await attempt("search"));
    console.log(nodePid());`);
  assert.deepEqual([lines[0], stderr], ["ran", ""]);
  await waitForExit(Number(lines[1]));
});

test("the node exits after the program is killed", async () => {
  const file = save("await haltgate.init(); console.log(nodePid()); setInterval(() => {}, 1e6);");
  const program = spawn(process.execPath, [file], { stdio: ["ignore", "pipe", "inherit"] });
  const [pid] = await once(program.stdout, "data");
  program.kill("SIGKILL");
  await waitForExit(Number(String(pid)));
});

for (const ending of ["", "process.exit(0);"]) {
  test(`the last report arrives if the program ends with "${ending}"`, async () => {
    const dataDir = JSON.stringify(join(directory, `data-${count}`));
    const start = `await haltgate.init({ budgetUsd: "5", dataDir: ${dataDir} });
      const session = haltgate.currentSession();`;
    const estimate = '{ estimate: "1" }';
    const first = runProgram(`${start}
      console.log(nodePid());
      await session.call("buy", {}, ${estimate}, (call) => call.done({ cost: "3" })); ${ending}`);
    await waitForExit(Number(first.stdout));
    const { stdout } = runProgram(`${start}
      console.log((await session.ask("probe", {})).budgetRemaining);`);
    assert.equal(Number(stdout), 2);
  });
}

test("calls are denied after the node dies, also in a new run", () => {
  const { lines, stderr } = runProgram(`
    await haltgate.init();
    process.kill(nodePid(), "SIGKILL");
    console.log(await attempt("search"));
    console.log(await haltgate.run(() => attempt("search")));`);
  assert.deepEqual(lines, ["daemon_unavailable", "daemon_unavailable"]);
  assert.match(stderr, /the private node has exited/);
});

test("worker threads share the budget and the approver of their parent", () => {
  const { stdout } = runProgram(`
    await haltgate.init({ budgetUsd: "5", limits, approvals: () => isMainThread });
    const pay = async () => console.log(await attempt("pay", { estimate: "2" }));
    if (isMainThread) {
      await haltgate.run(startWorker);
      await startWorker();
    }
    await pay();`);
  assert.match(stdout, /^ran\nran\nbudget_overrun\n$/);
});

test("a worker thread needs no init of its own", () => {
  const { lines } = runProgram(`
    if (isMainThread) {
      await haltgate.init();
      await haltgate.run({ allowedTools: ["search"] }, startWorker);
    } else {
      console.log(await attempt("search"), await attempt("delete"));
    }`);
  assert.deepEqual(lines, ["ran escalation:tool_not_allowed"]);
});

test("import, require and a second copy of the module share one session", () => {
  const { lines } = runProgram(`
    const required = createRequire(import.meta.url)("./index.js");
    const copy = await import("./local/current.js?copy");
    await required.init();
    const session = haltgate.currentSession();
    console.log(required.currentSession() === session, copy.currentSession() === session);`);
  assert.deepEqual(lines, ["true true"]);
});

test("a budget without any price causes one warning", () => {
  const program = (options: string) =>
    runProgram(`
      await haltgate.init({ budgetUsd: "5" });
      await Promise.all([attempt("search", ${options}), attempt("search", ${options})]);`).stderr;
  assert.equal(program("{}").match(/a budget is set, but nothing/g)?.length, 1);
  assert.equal(program('{ estimate: "0.01" }'), "");
});

test("without a terminal, a pending call throws at once", () => {
  const { lines, stderr } = runProgram(`
    await haltgate.init({ limits });
    await haltgate.guard("pay", () => {})().catch((error) => console.log(error.name));`);
  assert.deepEqual(lines, ["ApprovalPending"]);
  assert.match(stderr, /no terminal and no other approver/);
});

test("the terminal approves only with a yes that is typed after the question", () => {
  const program = `
    await haltgate.init({ limits });
    const first = await attempt("pay", {}, { note: "\\u009b2J\\u202e" });
    console.log("results:", first, await attempt("pay"), "finished");`;
  const { stdout } = runProgram(program, ["python3", "-I", "-c", TERMINAL, process.execPath]);
  assert.match(stdout, /results: \S*reject\S* ran/);
  assert(stdout.includes(String.raw`"note": "\u{9b}2J\u{202e}"`), stdout);
});
