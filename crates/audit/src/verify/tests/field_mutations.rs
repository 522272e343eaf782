//! A mutation for every field of an audit entry. Tests apply each one to check that the change is
//! detected.

use haltgate_decision::value::money::NanoUsd;
use haltgate_decision::value::time::Timestamp;
use haltgate_decision::verdict::{DenyReason, Verdict};

use crate::entry::Entry;
use crate::kind::Kind;

/// Whether the per-entry signature covers the field. The entry's hash covers every field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signed {
    Yes,
    No,
}

pub(crate) type Mutation = fn(&mut Entry);

/// Each item has a name, whether the field is signed, and a function that changes the field.
pub(crate) const MUTATIONS: &[(&str, Signed, Mutation)] = &[
    ("sequence", Signed::No, |entry| entry.sequence ^= 1 << 40),
    ("kind", Signed::No, |entry| {
        entry.kind = if entry.kind == Kind::Fixture {
            Kind::Verdict
        } else {
            Kind::Fixture
        }
    }),
    ("entry_id", Signed::Yes, |entry| entry.entry_id[15] ^= 1),
    ("timestamp", Signed::Yes, |entry| {
        entry.timestamp = Timestamp::from_nanos(entry.timestamp.nanos() ^ 1)
    }),
    ("session_id", Signed::Yes, |entry| entry.session_id.push('x')),
    ("agent_id", Signed::Yes, |entry| entry.agent_id.push('x')),
    ("organization_id", Signed::Yes, |entry| {
        entry.organization_id.push('x')
    }),
    ("call_number", Signed::Yes, |entry| entry.call_number ^= 1),
    ("tool_name", Signed::Yes, |entry| entry.tool_name.push('x')),
    ("tool_params_hash", Signed::Yes, |entry| {
        entry.tool_params_hash.push(0)
    }),
    ("verdict", Signed::Yes, |entry| {
        entry.verdict = if entry.verdict == Some(Verdict::Allow) {
            Some(Verdict::Deny)
        } else {
            Some(Verdict::Allow)
        }
    }),
    ("no verdict", Signed::Yes, |entry| {
        entry.verdict = if entry.verdict.is_some() {
            None
        } else {
            Some(Verdict::Allow)
        }
    }),
    ("deny_reason", Signed::Yes, |entry| {
        entry.deny_reason = match entry.deny_reason {
            DenyReason::RunHalted => DenyReason::Unspecified,
            _ => DenyReason::RunHalted,
        }
    }),
    ("budget_before", Signed::Yes, |entry| {
        entry.budget_before = NanoUsd::new(entry.budget_before.nanos() ^ 1)
    }),
    ("budget_after", Signed::Yes, |entry| {
        entry.budget_after = NanoUsd::new(entry.budget_after.nanos() ^ 1)
    }),
    ("operator_id", Signed::Yes, |entry| entry.operator_id.push('x')),
    ("previous_hash", Signed::No, |entry| entry.previous_hash[0] ^= 1),
    ("reason", Signed::No, |entry| entry.reason.push('x')),
    ("all_reasons", Signed::No, |entry| {
        entry.all_reasons.push(String::new())
    }),
    ("log_term", Signed::No, |entry| entry.log_term ^= 1),
    ("log_index", Signed::No, |entry| entry.log_index ^= 1),
    ("policy_digest", Signed::No, |entry| entry.policy_digest.push(0)),
    ("approval_id", Signed::No, |entry| entry.approval_id.push('x')),
    ("info_digest", Signed::No, |entry| entry.info_digest.push(0)),
    ("nonce", Signed::No, |entry| {
        entry.nonce = Some(entry.nonce.unwrap_or(1) ^ 1)
    }),
    ("no nonce", Signed::No, |entry| {
        entry.nonce = if entry.nonce.is_some() { None } else { Some(0) }
    }),
    ("request_id", Signed::No, |entry| entry.request_id.push('x')),
    ("chain_id", Signed::No, |entry| entry.chain_id.push('x')),
    ("detail", Signed::No, |entry| {
        entry.detail = crate::Detail::Note {
            note: format!("{}x", entry.detail),
        };
    }),
    ("authenticated_by_node", Signed::No, |entry| {
        entry.authenticated_by_node.push('x')
    }),
    ("attribution", Signed::No, |entry| {
        entry.attribution = Some("team=x".to_owned())
    }),
    ("credential_id", Signed::No, |entry| entry.credential_id.push('x')),
    ("facts", Signed::No, |entry| entry.facts = Some(vec![1].into())),
];
