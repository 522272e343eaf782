//! Proposals, in which an agent justifies a call (section 15 of the specification).
//!
//! Unlike parameters, a proposal is stored in the Raft log, because the state machine must verify
//! its evidence. Only its digest enters the audit log.

use haltgate_decision::tool_catalog::BlastRadius;
use haltgate_decision::{Digest, Keyword, RequestId, SessionId};

use crate::encoding::Canonical;

haltgate_decision::stored! {
    /// An agent's description of a call and its reasons. Only the evidence is verified.
    #[derive(Default)]
    pub struct Proposal {
        /// A type that the call has in addition to those in the tool catalog.
        0 call_type: Option<Keyword>,
        /// The reason why the agent wants to make the call.
        1 purpose: String,
        /// The evidence that the agent cites.
        2 evidence: Vec<Evidence>,
        /// The blast radius. It applies only if it is higher than that in the tool catalog.
        3 blast_radius: Option<BlastRadius>,
        /// Whether the call is irreversible, even if the tool catalog does not say so.
        4 irreversible: bool,
        /// The other actions that the agent considered.
        5 alternatives: Vec<String>,
    }

    /// One piece of evidence.
    pub enum Evidence {
        /// An earlier call.
        0 Call {
            /// The session of that call, or `None` for the proposal's own session.
            0 session: Option<SessionId>,
            /// The request ID of that call.
            1 request: RequestId,
        },
        /// A statement that another system has signed.
        1 Signed {
            /// The signer's Ed25519 public key.
            #[cbor(with = "minicbor::bytes")]
            0 key: [u8; 32],
            /// The statement.
            1 statement: String,
            /// The signature.
            #[cbor(with = "minicbor::bytes")]
            2 signature: Vec<u8>,
            /// Whether the signature is valid. The receiving node checks it, because that would
            /// be slow in the state machine.
            3 is_valid: bool,
        },
    }

    /// A proposal as approvers see it.
    pub struct ReviewedProposal {
        /// The proposal.
        0 proposal: Proposal,
        /// For each piece of evidence, its verified source, such as `tool scan`, or an empty string.
        1 sources: Vec<String>,
    }
}

impl Proposal {
    /// Returns the digest that tickets and audit entries contain.
    pub fn digest(&self) -> Digest {
        Canonical::new("haltgate proposal v1").put(0, self).digest()
    }
}
