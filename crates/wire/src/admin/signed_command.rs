//! Signed orders (docs/internals/specification.md 23): what a client signs of a message, how the signature travels, and the authorities.

use std::any::Any;

use audit::signed_command::{AdminCommand, TrustStore, browser_key};
use decision::{DurationNs, Timestamp};
use machine::command::{Command, Members, Principal, SessionAction, SetAuthorities};
use machine::signed_command;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::admin::{self, SessionOrder};
use crate::admin::{approval, bundle};
use crate::proto::haltgate::admin::v1 as proto;
use crate::request_fingerprint::{Fingerprint, required_request};
use crate::validate::ValidationError;

/// The time in 8 bytes, big-endian, then the signature.
const METADATA: &str = "haltgate-signature-bin";
/// That of the largest RSA key.
const SIGNATURE_BYTES_MAX: usize = 1_024;

/// What has to be signed of a message; none where it orders nothing of that kind, or would be refused as it is.
pub fn of(message: &dyn Any) -> Option<AdminCommand> {
    /// A row reads: the message, and its order.
    macro_rules! first {
        ($($message:ident: |$it:ident| $order:expr;)*) => {
            $(if let Some($it) = message.downcast_ref::<proto::$message>() {
                return $order;
            })*
        };
    }
    // Who gives an order is no part of it.
    let by = || Principal::of_cluster(String::new());
    let read = |command: Result<Command, ValidationError>| signed_command::of(&command.ok()?);
    let act = |act, request_id, session_id, justification| {
        let order = SessionOrder {
            act,
            request_id,
            session_id,
            justification,
        };
        read(admin::session_act(order, by()).map(Command::Session))
    };
    first! {
        HaltsReleaseRequest: |it| read(admin::release(it, by()).map(Command::Release));
        BudgetsSetRequest: |it| read(match admin::set_meter(it, by()).transpose() {
            Some(meter) => meter.map(Command::SetMeter),
            None => admin::set_budget(it, by()).map(Command::SetBudget),
        });
        BudgetsGrantRequest: |it| read(admin::grant_budget(it, by()).map(Command::GrantBudget));
        BudgetsAdjustRequest: |it| read(admin::adjust_budget(it, by()).map(Command::AdjustSpend));
        BudgetsAllocateRequest: |it| read(admin::allocate(it, by()).map(Command::AllocateBudget));
        BudgetsReturnRequest: |it| read(admin::return_allocation(it, by()).map(Command::ReturnAllocation));
        GuardsPutRequest: |it| of(&bundle::of_one(it.clone()));
        GuardsPutBundleRequest: |it| read(bundle::put_bundle(it, by()).map(Command::PutBundle));
        ApprovalsDecideRequest: |it| read(approval::decide(it, by()).map(Command::Decide));
        SessionsResetCircuitRequest: |it| match it.scope.is_empty() {
            true => act(SessionAction::ResetCircuit, &it.request_id, &it.session_id, &it.justification),
            false => read(admin::reset_latch(it, by()).map(Command::ResetLatch)),
        };
        SessionsResumeRequest: |it| act(SessionAction::Resume, &it.request_id, &it.session_id, &it.justification);
        SessionsClearLabelsRequest: |it| read(admin::clear_labels(it, by()).map(Command::ClearLabels));
        IdentitiesReinstateRequest: |it| read(admin::reinstate(it, by()).map(Command::SetRevocation));
        IdentitiesSetAuthoritiesRequest: |it| read(set_authorities(it, by()).map(Command::SetAuthorities));
        CredentialsIssueRequest: |it| {
            let valid_for = DurationNs::from_secs(it.ttl_seconds.into());
            Some(signed_command::issue_key(&it.request_id, &it.identity, &it.agents, valid_for))
        };
        // Of no secret everybody knows the key.
        CredentialsOpenConsoleRequest: |it| (!it.secret.is_empty()).then(|| signed_command::open_console(Some(browser_key(&it.secret).public())));
        ClusterRetireKeyRequest: |it| read(admin::retire_key(it, by()).map(Command::RetireKey));
        ClusterActivateVersionRequest: |it| Some(signed_command::activate_version(it.version));
        ClusterAddLearnerRequest: |it| {
            let member = it.member.as_ref()?;
            Some(signed_command::change_members(&Members::adding(member.node_id, member.raft_id)))
        };
        ClusterPromoteRequest: |it| Some(signed_command::change_members(&Members::promoting(it.raft_id)));
        ClusterRemoveRequest: |it| Some(signed_command::change_members(&Members::removing(it.raft_id, it.force, &it.justification)));
    }
    None
}

/// Sends a signature along with a request.
pub fn attach(metadata: &mut MetadataMap, at: Timestamp, signature: &[u8]) {
    let both = [&at.nanos().to_be_bytes(), signature].concat();
    metadata.insert_bin(METADATA, MetadataValue::from_bytes(&both));
}

/// The signature that came with a request, and its time.
///
/// # Errors
/// Something came that is none.
pub fn attached(metadata: &MetadataMap) -> Result<Option<(Timestamp, Vec<u8>)>, ValidationError> {
    let read = |value: &MetadataValue<_>| {
        let both = value.to_bytes().unwrap_or_default();
        match both.split_first_chunk() {
            Some((at, signature)) if signature.len() <= SIGNATURE_BYTES_MAX => {
                Ok((Timestamp::from_nanos(u64::from_be_bytes(*at)), signature.to_vec()))
            }
            _ => Err(ValidationError::new(
                METADATA,
                "must be a time in 8 bytes, and a signature",
            )),
        }
    };
    metadata.get_bin(METADATA).map(read).transpose()
}

pub fn set_authorities(
    message: &proto::IdentitiesSetAuthoritiesRequest,
    by: Principal,
) -> Result<SetAuthorities, ValidationError> {
    let said = message.authorities.clone().unwrap_or_default();
    let authorities = TrustStore {
        trust_domain: said.trust_domain,
        certificates: said.certificates.into_iter().map(Into::into).collect(),
        required: said.require_signed_commands,
        signing_exempt: said.signing_exempt,
    };
    authorities
        .check_form()
        .map_err(|why| ValidationError::new("authorities", why))?;
    admin::justification(&message.justification)?;
    let request = required_request(&message.request_id, || {
        Fingerprint::of("set_authorities")
            .text(&authorities.order().to_string())
            .text(&message.justification)
    })?;
    Ok(SetAuthorities {
        by,
        authorities,
        justification: message.justification.clone(),
        request,
    })
}

pub fn authorities(authorities: TrustStore) -> proto::Authorities {
    proto::Authorities {
        trust_domain: authorities.trust_domain,
        certificates: authorities.certificates.into_iter().map(Into::into).collect(),
        require_signed_commands: authorities.required,
        signing_exempt: authorities.signing_exempt,
    }
}
