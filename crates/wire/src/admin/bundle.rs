//! `Guards.PutBundle`: several guards at once, and a signature over them.

use machine::command::{BUNDLE_GUARDS_MAX, Principal, PutBundle};
use machine::{Guard, GuardScope};

use crate::admin::{REASON_BYTES_MAX, scoped_guard};
use crate::proto::haltgate::admin::v1 as proto;
use crate::request_fingerprint::{Fingerprint, required_request};
use crate::validate::{ValidationError, bounded};

pub fn put_bundle(
    message: &proto::GuardsPutBundleRequest,
    by: Principal,
) -> Result<PutBundle, ValidationError> {
    let guards = guards(&message.guards)?;
    bounded("justification", &message.justification, 0, REASON_BYTES_MAX)?;
    if !matches!(message.signature.len(), 0 | 64) {
        return Err(ValidationError::new("signature", "must be 64 bytes, or empty"));
    }
    let request = required_request(&message.request_id, || {
        Fingerprint::of("put_bundle")
            .text(PutBundle::signed(&guards).text())
            .text(&message.justification)
            .bytes(&message.signature)
    })?;
    Ok(PutBundle {
        by,
        guards,
        request,
        justification: message.justification.clone(),
        signature: message.signature.clone(),
    })
}

pub fn guards(said: &[proto::Guard]) -> Result<Vec<(GuardScope, Guard)>, ValidationError> {
    if !(1..=BUNDLE_GUARDS_MAX).contains(&said.len()) {
        return Err(ValidationError::new(
            "guards",
            format!("must be 1 to {BUNDLE_GUARDS_MAX}"),
        ));
    }
    let mut guards: Vec<(GuardScope, Guard)> = Vec::new();
    for (place, said) in said.iter().enumerate() {
        let within = |invalid: ValidationError| invalid.within(&format!("guards[{place}]"));
        let (scope, guard) = scoped_guard(&said.scope, said.config.as_ref()).map_err(within)?;
        if guards.iter().any(|(earlier, _)| *earlier == scope) {
            return Err(within(ValidationError::new("scope", "is in the bundle already")));
        }
        guards.push((scope, guard));
    }
    Ok(guards)
}

/// A put with a signature is a bundle of one.
pub fn of_one(put: proto::GuardsPutRequest) -> proto::GuardsPutBundleRequest {
    proto::GuardsPutBundleRequest {
        request_id: put.request_id,
        guards: vec![proto::Guard {
            scope: put.scope,
            config: put.config,
            ..proto::Guard::default()
        }],
        justification: put.justification,
        signature: put.signature,
    }
}
