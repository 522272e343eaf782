//! Conversion of the proposal in which an agent justifies a call.

use haltgate_audit::crypto::signer::verifies;
use haltgate_decision::tool_catalog::BlastRadius;
use haltgate_decision::{Digest, Keyword, RequestId, SessionId, ToolName, hex, unhex};
use haltgate_protocol::guard_config::catalog::optional_one_of;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::{
    ValidationError, bounded, id, max_items, optional, reject, text_or_empty, visible_name,
};
use haltgate_state_machine::row::level::EVIDENCE_MAX;
use haltgate_state_machine::row::proposal::{Evidence, Proposal};

// A proposal is written to the Raft log and an approver must read it, so these limits are low.
const PURPOSE_BYTES_MAX: usize = 1_024;
const ITEM_BYTES_MAX: usize = 256;
const ALTERNATIVES_MAX: usize = 8;

/// Parses the proposal for a call of `tool` in `session`, and checks the signatures in it. `params`
/// is the digest of the call's parameters, unless they are malformed.
pub(crate) fn parse(
    message: Option<&proto::Proposal>,
    session: &SessionId,
    tool: &ToolName,
    params: Option<Digest>,
) -> Result<Option<Box<Proposal>>, ValidationError> {
    let parsed = message.map(|message| {
        // A signature also covers the call, so that its statement cannot be used for another one.
        let call = params.map(|params| format!("haltgate evidence v1\n{session}\n{tool}\n{params}\n"));
        fields(message, call.as_deref()).map(Box::new)
    });
    parsed
        .transpose()
        .map_err(|invalid| invalid.nested_in("proposal"))
}

fn fields(message: &proto::Proposal, call: Option<&str>) -> Result<Proposal, ValidationError> {
    max_items("evidence", message.evidence.len(), EVIDENCE_MAX)?;
    max_items("alternatives", message.alternatives.len(), ALTERNATIVES_MAX)?;
    let evidence = message.evidence.iter().enumerate().map(|(index, item)| {
        evidence(item, call).map_err(|invalid| invalid.nested_in(&format!("evidence[{index}]")))
    });
    let alternatives = message
        .alternatives
        .iter()
        .map(|text| one_line("alternatives", text, 1, ITEM_BYTES_MAX));
    Ok(Proposal {
        call_type: optional("type", &message.r#type, Keyword::parse)?,
        purpose: one_line("purpose", &message.purpose, 0, PURPOSE_BYTES_MAX)?,
        evidence: evidence.collect::<Result<_, _>>()?,
        blast_radius: optional_one_of("blast_radius", &message.blast_radius, BlastRadius::ALL)?,
        irreversible: message.irreversible,
        alternatives: alternatives.collect::<Result<_, _>>()?,
    })
}

/// Replaces each run of whitespace with one space, because models often write several lines.
fn one_line(field: &'static str, text: &str, min: usize, max: usize) -> Result<String, ValidationError> {
    bounded(field, text, min, max)?;
    let line = Vec::from_iter(text.split_whitespace()).join(" ");
    visible_name(field, &line, min, max)?;
    Ok(line)
}

fn evidence(item: &proto::Evidence, call: Option<&str>) -> Result<Evidence, ValidationError> {
    if item.statement.is_empty() && item.key.is_empty() && item.signature.is_empty() {
        return Ok(Evidence::Call {
            session: optional("session_id", &item.session_id, SessionId::parse)?,
            request: id("request_id", RequestId::parse(&item.request_id))?,
        });
    }
    if !item.request_id.is_empty() || !item.session_id.is_empty() {
        return reject(
            "statement",
            "cannot be combined with a call; cite them as two pieces of evidence",
        );
    }
    visible_name("statement", &item.statement, 1, ITEM_BYTES_MAX)?;
    let Some(key) = unhex(&item.key).and_then(|key| <[u8; 32]>::try_from(key).ok()) else {
        return reject(
            "key",
            "must be an Ed25519 public key of 64 lowercase hexadecimal digits",
        );
    };
    let Some(signature) = unhex(&item.signature).filter(|signature| signature.len() == 64) else {
        return reject("signature", "must have 128 lowercase hexadecimal digits");
    };
    let signed = call.map(|call| format!("{call}{}", item.statement));
    Ok(Evidence::Signed {
        is_valid: signed.is_some_and(|signed| verifies(&key, signed.as_bytes(), &signature)),
        key,
        statement: item.statement.clone(),
        signature,
    })
}

/// Converts a proposal to its message.
pub(crate) fn message(proposal: &Proposal) -> proto::Proposal {
    let evidence = proposal.evidence.iter().map(|item| match item {
        Evidence::Call { session, request } => proto::Evidence {
            request_id: request.to_string(),
            session_id: text_or_empty(session.as_ref()),
            ..proto::Evidence::default()
        },
        Evidence::Signed {
            key,
            statement,
            signature,
            ..
        } => proto::Evidence {
            statement: statement.clone(),
            key: hex(key),
            signature: hex(signature),
            ..proto::Evidence::default()
        },
    });
    proto::Proposal {
        r#type: text_or_empty(proposal.call_type.as_ref()),
        purpose: proposal.purpose.clone(),
        evidence: evidence.collect(),
        blast_radius: text_or_empty(proposal.blast_radius),
        irreversible: proposal.irreversible,
        alternatives: proposal.alternatives.clone(),
    }
}
