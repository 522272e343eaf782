//! Whether a person gave an order, or a node only says so.

use audit::signed_command::{AdminCommand, CommandKind, Proof, Signature, Statement, TrustStore, person};
use decision::{DurationNs, OrganizationId};

use crate::command::{Command, Principal};
use crate::context::{ApplyContext, ApplyResult};
use crate::row::{Credential, Fault, Read as _, Revoked};
use crate::signed_command;

/// How far the signer's clock may be from the cluster's. So long a node can keep an order to itself, and bring it out later.
pub const ORDER_GOOD: DurationNs = DurationNs::from_secs(300);

/// Refuses an order that has to be signed and is not; a proof that holds goes into the order's entries.
///
/// INVARIANT: a signed order is carried out once: its request id is remembered far longer than its signature is good.
pub(crate) fn admit(turn: &mut ApplyContext<'_>, command: &Command) -> ApplyResult<()> {
    let (Some(by), Some(order)) = (command.by(), signed_command::of(command)) else {
        return Ok(());
    };
    let present = turn.rows.get::<TrustStore>(&())?;
    let next = TrustStore::of(&order);
    let judges = Vec::from_iter(TrustStore::judges(present.as_ref(), next.as_ref()));
    let (verb, Some(first)) = (order.verb, judges.first()) else {
        return Ok(());
    };
    let own = by.organization.as_ref().map(OrganizationId::as_str);
    if !verb.is_for(&by.name) || person(&by.name).is_none_or(|(named, _)| named != own) {
        return Err(turn.permission_denied(by, format!("{verb}: that is not for its role")));
    }
    let proof = match &by.signature {
        Some(signature) => proven(turn, by, order, signature, &judges)?,
        None => Err(unsigned(verb).to_owned()),
    };
    match proof {
        Ok(proof) => turn.proof = Some(proof),
        Err(why) if first.demand(verb, &by.name) => {
            return Err(turn.permission_denied(by, format!("{verb}: {why}")));
        }
        Err(_node_is_believed) => {}
    }
    Ok(())
}

const fn unsigned(verb: CommandKind) -> &'static str {
    match verb {
        CommandKind::SetAuthorities => "the order is not signed",
        _ => {
            "the order is not signed, and the cluster has require_signed_commands: use the command line, or a browser that \
             `haltgate console` has signed in; who cannot is named by `haltgate command-signing set --signing-exempt`"
        }
    }
}

/// The proof as it stands in the chain, or why there is none.
fn proven(
    turn: &ApplyContext<'_>,
    by: &Principal,
    order: AdminCommand,
    signature: &Signature,
    judges: &[&TrustStore],
) -> Result<Result<String, String>, Fault> {
    let (at, now) = (signature.at, turn.clock());
    if at.since(now).max(now.since(at)) > ORDER_GOOD {
        let (at, now) = (at.utc(), now.utc());
        return Ok(Err(format!(
            "it was signed at {at}, and the cluster's clocks say {now}: set the clock that is wrong"
        )));
    }
    let mut proof = match &by.credential {
        None => Proof {
            signed: Vec::new(),
            certificates: signature.certificates.clone(),
        },
        Some(id) => {
            let signed_in = turn.find::<Credential>(id)?.and_then(|it| it.row.console?.proof);
            match signed_in.as_deref().and_then(Proof::parse) {
                Some(proof) => proof,
                None => return Ok(Err(unsigned(order.verb).to_owned())),
            }
        }
    };
    let statement = Statement {
        cluster: turn.cluster.chain_id.clone(),
        by: by.name.clone(),
        at,
        order,
    };
    proof.signed.push((statement, signature.bytes.clone()));
    for judge in judges {
        let marks = match judge.check(&proof) {
            Ok(marks) => marks,
            Err(why) => return Ok(Err(why.to_string())),
        };
        for mark in marks {
            if turn.rows.get::<Revoked>(&mark)?.is_some() {
                return Ok(Err(format!("its certificate was revoked, by {mark}")));
            }
        }
    }
    Ok(Ok(proof.to_string()))
}
