/** Proposals, in which an agent justifies a call. */

import type { Verdict } from "./verdict.js";

/**
 * The justification of a call, which approvers see. It can add to the risk that the tool catalog
 * states, but cannot reduce it. Every node stores it, so it must not contain secrets.
 */
export interface Proposal {
  /** The reason for the call, at most 1,024 bytes. */
  purpose?: string | undefined;
  /** Up to 8 signed statements or earlier calls. A call can be given as its verdict or its ID. */
  evidence?: readonly Evidence[] | undefined;
  /** Up to 8 other actions that the agent considered. */
  alternatives?: readonly string[] | undefined;
  /** A type that the call has in addition to those in the tool catalog. */
  type?: string | undefined;
  /** How far a mistake in this call can reach. */
  blastRadius?: "isolated" | "limited" | "significant" | "critical" | undefined;
  /** Whether the effects of the call are impossible to undo. */
  irreversible?: boolean | undefined;
}

/** A statement that another system has signed for one tool, its arguments and one session. */
export interface SignedEvidence {
  /** The statement, at most 256 bytes. */
  statement: string;
  /** The signer's Ed25519 public key, in hexadecimal. The guard must list it. */
  key: string;
  /** The signature, in hexadecimal. */
  signature: string;
}

type Evidence = { readonly verdict: Verdict } | Verdict | string | SignedEvidence;

/**
 * Returns the JSON form of a proposal.
 * @internal
 */
export function proposalFields({ blastRadius, evidence, alternatives, ...others }: Proposal) {
  return {
    ...others,
    blast_radius: blastRadius,
    evidence: evidence?.map(evidenceFields),
    alternatives: alternatives?.slice(),
  };
}

function evidenceFields(item: Evidence): object {
  if (typeof item === "string") return { request_id: item };
  if ("statement" in item) return { ...item };
  const { requestId, session } = "requestId" in item ? item : item.verdict;
  return { request_id: requestId, session };
}
