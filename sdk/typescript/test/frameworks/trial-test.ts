/** Tests that each have a session on the node of the conformance suite. */

import { after, test } from "node:test";

import { findExecutable } from "../../src/local/executable.js";
import { Cluster } from "../conformance/cluster.js";
import type { Driver } from "../conformance/driver.js";
import { Target, type Trial } from "../conformance/trial.js";

const cluster = await Cluster.start(findExecutable());
after(() => cluster.stop());

/** Defines a test that builds its own agent. The tool `banned` is denied, and `free` is allowed. */
export function trialTest(name: string, body: (trial: Trial) => Promise<void>): void {
  const target = new Target({} as Driver, cluster);
  test(name, async () => {
    await target.trial({ verify: false }, body);
  });
}
