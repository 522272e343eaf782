/**
 * A conformance suite for framework adapters.
 *
 * The suite runs agents in the real framework with a scripted model against a real node, and
 * checks which tools actually executed. It needs the packages `zod` and `acorn`. Run it for one of
 * Haltgate's adapters with `npx haltgate-conformance ADAPTER`, or pass your own `Driver` to
 * `ConformanceSuite`.
 */

export * from "./driver.js";
export { instrument } from "./fault-injection.js";
export { CHECK_DESCRIPTIONS, type CheckResult, ConformanceSuite } from "./suite.js";
