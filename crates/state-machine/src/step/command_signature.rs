//! Verifies that an admin command was signed by its user (section 23 of the specification).
//!
//! Without a signature, the state machine has to trust the node that authenticated the user. With
//! `require_signed_commands`, a compromised node cannot issue commands in a user's name.
//!
//! A proof is the user's certificate chain followed by the signed statements. It is stored in the
//! audit log, so that an auditor can verify it later. A CA is a certificate authority.
//!
//! The requirement is off by default, because generated gRPC clients, Slack and single sign-on
//! cannot sign. ID tokens are no substitute, because each rotation of a provider's keys would need
//! a signed command. Commands that only stop something need no signature, so a clock or CA problem
//! never blocks the kill switch.
//!
//! While log time is ahead of the voters' clocks, signatures are checked against the clocks' time
//! in the batch. Otherwise, every signed command would be rejected until the clocks caught up.

use haltgate_audit::signed_command::{
    AdminCommand, CommandKind, Proof, Signature, Statement, TrustStore, parse_user,
};
use haltgate_decision::{DurationNs, OrganizationId};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{Command, Principal};
use crate::row::refusal::{AccessError, ProofError};
use crate::row::{Credential, Fault, Read as _, Revoked};
use crate::signed_command;

/// The maximum difference between a signature's timestamp and the cluster's time. It also bounds
/// how long a node can delay a signed command.
pub const SIGNATURE_VALIDITY: DurationNs = DurationNs::from_secs(300);

/// Refuses a command that requires a signature and has no valid one. A valid proof is stored in the
/// context, and is added to the command's audit entries.
///
/// INVARIANT: a signed command is executed at most once, because its request ID is remembered much
/// longer than its signature is valid.
pub(crate) fn check_signature(ctx: &mut ApplyContext<'_>, command: &Command) -> ApplyResult<()> {
    let (Some(by), Some(text)) = (command.by(), signed_command::from_command(command)) else {
        return Ok(());
    };
    // A trust store lists the CAs whose users can sign commands. A command that replaces the trust
    // store must be valid under both the current one and the next one. If there is no trust store,
    // signatures are not checked.
    let current = ctx.rows.get::<TrustStore>(&())?;
    let next = TrustStore::from_command(&text);
    let trust_stores = Vec::from_iter(TrustStore::applicable(current.as_ref(), next.as_ref()));
    let (verb, Some(first)) = (text.kind, trust_stores.first()) else {
        return Ok(());
    };
    let organization = by.organization.as_ref().map(OrganizationId::as_str);
    let name_matches_organization = parse_user(&by.name).is_some_and(|(parsed, _)| parsed == organization);
    if !verb.is_permitted_for(&by.name) || !name_matches_organization {
        return Err(ctx.permission_denied(by, AccessError::Role(verb)));
    }
    let proof = match &by.signature {
        Some(signature) => verify(ctx, by, text, signature, &trust_stores)?,
        None => Err(unsigned_error(verb)),
    };
    match proof {
        Ok(proof) => ctx.proof = Some(proof),
        // `first` is the current trust store, unless only the new one applies.
        Err(error) if first.requires_signature(verb, &by.name) => {
            return Err(ctx.permission_denied(by, AccessError::Signature(verb, error)));
        }
        // No signature is required, so the node that authenticated the user is trusted.
        Err(_) => {}
    }
    Ok(())
}

/// Returns the error for a missing signature. Replacing the CAs always requires a signature, so its
/// error does not mention the `require_signed_commands` setting.
const fn unsigned_error(verb: CommandKind) -> ProofError {
    match verb {
        CommandKind::SetAuthorities => ProofError::Unsigned,
        _ => ProofError::SignatureRequired,
    }
}

/// Verifies a signature, and returns the proof in the form in which the audit log stores it. The
/// inner error means that the signature is not acceptable, and the outer one that the rows cannot
/// be read.
fn verify(
    ctx: &ApplyContext<'_>,
    by: &Principal,
    text: AdminCommand,
    signature: &Signature,
    trust_stores: &[&TrustStore],
) -> Result<Result<String, ProofError>, Fault> {
    let (at, now) = (signature.at, ctx.clock());
    if at.since(now).max(now.since(at)) > SIGNATURE_VALIDITY {
        return Ok(Err(ProofError::ClockSkew(at, now)));
    }
    // A proof is a certificate chain followed by signed statements. A user with a certificate
    // starts a new proof. A console session has no certificate, so it extends the proof that was
    // stored when the user logged in.
    let mut proof = match &by.credential {
        None => Proof {
            signed: Vec::new(),
            certificates: signature.certificates.clone(),
        },
        Some(id) => {
            let credential = ctx.find::<Credential>(id)?;
            let signed_in = credential.and_then(|credential| credential.row.console?.proof);
            match signed_in.as_deref().and_then(Proof::parse) {
                Some(proof) => proof,
                None => return Ok(Err(unsigned_error(text.kind))),
            }
        }
    };
    let statement = Statement {
        cluster: ctx.cluster.chain_id.clone(),
        by: by.name.clone(),
        at,
        command: text,
    };
    proof.signed.push((statement, signature.bytes.clone()));
    for store in trust_stores {
        // A successful check returns the names under which the certificate can be revoked.
        let keys = match store.check(&proof) {
            Ok(keys) => keys,
            Err(error) => return Ok(Err(ProofError::Verification(error.to_string()))),
        };
        for key in keys {
            if ctx.rows.get::<Revoked>(&key)?.is_some() {
                return Ok(Err(ProofError::Revoked(key)));
            }
        }
    }
    Ok(Ok(proof.to_string()))
}
