//! Signed admin commands (docs/internals/specification.md, section 23).
//!
//! A client derives the text to sign from its request, and the state machine derives the same text
//! from the command. Both use the parsers in this crate, so the two texts match unless a node has
//! altered the command. The signature travels in the request's gRPC metadata.
//!
//! Users sign commands such as releasing the kill switch or raising a budget, so that a compromised
//! node cannot forge them.

use std::any::Any;

use haltgate_audit::signed_command::{AdminCommand, TrustStore, browser_key};
use haltgate_decision::{CredentialId, Digest, DurationNs, Timestamp};
use haltgate_state_machine::command::{Command, Principal, RecordMembership, SessionAction, SetAuthorities};
use haltgate_state_machine::signed_command;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::admin::{self, SessionCommand};
use crate::admin::{approval, guard_bundle, recorded_arguments, service_token};
use crate::proto::haltgate::admin::v1 as proto;
use crate::request_fingerprint::Fingerprint;
use crate::validate::{ValidationError, reject};

/// The metadata key of the signature. Its value is the signing time as 8 big-endian bytes, followed
/// by the signature.
const METADATA: &str = "haltgate-signature-bin";
/// The maximum size of a signature in bytes, which is that of an 8,192-bit RSA key.
const SIGNATURE_BYTES_MAX: usize = 1_024;

/// Returns the command that a user must sign for a request message. Returns `None` if the request
/// needs no signature, or if it is invalid and the server will reject it anyway.
pub fn for_request(message: &dyn Any) -> Option<AdminCommand> {
    /// Takes a list of message types, each with an expression that builds its command. Returns from
    /// the enclosing function with the command for the type of `message`.
    macro_rules! match_request {
        ($($message:ident: |$request:ident| $command:expr;)*) => {
            $(if let Some($request) = message.downcast_ref::<proto::$message>() {
                return $command;
            })*
        };
    }
    // The caller's identity is not part of the command text, so a placeholder is sufficient.
    let caller = || Principal::cluster_wide(String::new());
    let to_signable =
        |command: Result<Command, ValidationError>| signed_command::from_command(&command.ok()?);
    let for_session = |action, request_id, session_id, justification| {
        let command = SessionCommand {
            action,
            request_id,
            session_id,
            justification,
        };
        to_signable(admin::session_command(command, caller()).map(Command::Session))
    };
    match_request! {
        HaltsReleaseRequest: |request| to_signable(admin::release(request, caller()).map(Command::Release));
        // A node could use the signature of a dry run to make the change.
        ChannelsSetRequest: |request| to_signable(admin::channel::set(request, caller()).map(Command::ChangeChannel)).filter(|_| !request.dry_run);
        ChannelsDeleteRequest: |request| to_signable(admin::channel::delete(request, caller()).map(Command::ChangeChannel));
        DetectorsRequireRequest: |request| to_signable(admin::detector::require(request, caller()).map(Command::RequireCheckIn));
        BudgetsSetRequest: |request| to_signable(admin::budget::set(request, caller()).map(Command::ChangeBudget));
        BudgetsDeleteRequest: |request| to_signable(admin::budget::delete(request, caller()).map(Command::ChangeBudget));
        BudgetsOverrideRequest: |request| to_signable(admin::budget::set_override(request, caller()).map(Command::ChangeBudget));
        BudgetsAddRequest: |request| to_signable(admin::budget::add(request, caller()).map(Command::ChangeBudget));
        BudgetsAdjustRequest: |request| to_signable(admin::budget::adjust(request, caller()).map(Command::ChangeBudget));
        GuardsDeleteRequest: |request| to_signable(guard_bundle::delete_guard(request, caller()).map(Command::PutBundle));
        GuardsPutRequest: |request| for_request(&guard_bundle::from_single_put(request.clone()));
        GuardsPutBundleRequest: |request| to_signable(guard_bundle::put_bundle(request, caller()).map(Command::PutBundle));
        ApprovalsDecideRequest: |request| to_signable(approval::decide(request, caller()).map(Command::Decide));
        // A request without a scope resets one session's circuit breaker. A request with a scope
        // resets that of an agent or a guard, which is called a latch.
        SessionsResetCircuitRequest: |request| match request.scope.is_empty() {
            true => for_session(SessionAction::ResetCircuit, &request.request_id, &request.session_id, &request.justification),
            false => to_signable(admin::reset_latch(request, caller()).map(Command::ResetLatch)),
        };
        SessionsResumeRequest: |request| for_session(SessionAction::Resume, &request.request_id, &request.session_id, &request.justification);
        SessionsClearLabelsRequest: |request| to_signable(admin::clear_labels(request, caller()).map(Command::ClearLabels));
        SessionsReconcileCallRequest: |request| to_signable(admin::open_call::reconcile(request, caller()).map(Command::ReconcileCall));
        ArgumentsEraseRequest: |request| to_signable(recorded_arguments::erase(request, caller()).map(Command::EraseArguments));
        IdentitiesReinstateRequest: |request| to_signable(admin::reinstate(request, caller()).map(Command::SetRevocation));
        IdentitiesSetAuthoritiesRequest: |request| to_signable(set_authorities(request, caller()).map(Command::SetAuthorities));
        IssuersSetRequest: |request| to_signable(admin::issuer::set(request, caller()).map(Command::SetIssuer));
        CredentialsIssueRequest: |request| {
            let valid_for = DurationNs::from_secs(request.ttl_seconds.into());
            let attribution = crate::attribution::parse(&request.team, &request.user, &request.tags).ok()?;
            Some(signed_command::issue_key(
                &request.request_id, &request.identity, &request.agents, valid_for, request.shared_sessions, &attribution, &request.label,
            ))
        };
        // The node generates the ID and the secret, so they are not part of the text.
        TokensIssueRequest: |request| {
            let placeholders = (CredentialId::below_all(), Digest::sha256(&[]));
            to_signable(service_token::issue(request, caller(), placeholders).map(Command::IssueToken))
        };
        // This command authorizes a browser key that is derived from `secret`. Anyone can derive
        // the key for an empty secret, so never sign a command that authorizes it.
        CredentialsOpenConsoleRequest: |request| (!request.secret.is_empty()).then(|| signed_command::open_console(Some(browser_key(&request.secret).public())));
        ClusterRetireKeyRequest: |request| to_signable(admin::retire_key(request, caller()).map(Command::RetireKey));
        ClusterSetPriceTableRequest: |request| to_signable(admin::set_price_table(request, caller()).map(Command::SetPriceTable));
        ClusterActivateVersionRequest: |request| Some(signed_command::activate_version(request.version));
        ClusterAddLearnerRequest: |request| {
            let member = request.member.as_ref()?;
            Some(signed_command::change_members(&RecordMembership::adding(member.node_id, member.raft_id)))
        };
        ClusterPromoteRequest: |request| Some(signed_command::change_members(&RecordMembership::promoting(request.raft_id)));
        ClusterRemoveRequest: |request| Some(signed_command::change_members(&RecordMembership::removing(request.raft_id, request.force, &request.justification)));
    }
    None
}

/// Adds a signature and its signing time to the metadata of a request.
pub fn attach(metadata: &mut MetadataMap, signed_at: Timestamp, signature: &[u8]) {
    let encoded = [&signed_at.nanos().to_be_bytes(), signature].concat();
    metadata.insert_bin(METADATA, MetadataValue::from_bytes(&encoded));
}

/// Returns the signing time and the signature from the metadata of a request, if it has them.
///
/// # Errors
/// Fails if the metadata value is malformed or the signature is too long.
pub fn signature_from_metadata(
    metadata: &MetadataMap,
) -> Result<Option<(Timestamp, Vec<u8>)>, ValidationError> {
    let Some(value) = metadata.get_bin(METADATA) else {
        return Ok(None);
    };
    let encoded = value.to_bytes().unwrap_or_default();
    match encoded.split_first_chunk() {
        Some((time, signature)) if signature.len() <= SIGNATURE_BYTES_MAX => {
            let signed_at = Timestamp::from_nanos(u64::from_be_bytes(*time));
            Ok(Some((signed_at, signature.to_vec())))
        }
        _ => reject(
            METADATA,
            "must contain an 8-byte timestamp followed by a signature of at most 1,024 bytes",
        ),
    }
}

/// Parses an `Identities.SetAuthorities` request, which sets the CAs whose users may sign commands.
pub fn set_authorities(
    message: &proto::IdentitiesSetAuthoritiesRequest,
    caller: Principal,
) -> Result<SetAuthorities, ValidationError> {
    let input = message.authorities.clone().unwrap_or_default();
    let authorities = TrustStore {
        trust_domain: input.trust_domain,
        certificates: input.certificates.into_iter().map(Into::into).collect(),
        required: input.require_signed_commands,
        signing_exempt: input.signing_exempt,
    };
    authorities
        .check_well_formed()
        .map_err(|error| ValidationError::new("authorities", error.to_string()))?;
    admin::justification(&message.justification)?;
    let request = Fingerprint::new("set_authorities")
        .text(&authorities.to_command().to_string())
        .text(&message.justification)
        .finish(&message.request_id)?;
    Ok(SetAuthorities {
        by: caller,
        authorities,
        justification: message.justification.clone(),
        request,
    })
}

/// Converts the command-signing CAs and their settings to a message.
pub fn authorities(authorities: TrustStore) -> proto::Authorities {
    proto::Authorities {
        trust_domain: authorities.trust_domain,
        certificates: authorities.certificates.into_iter().map(Into::into).collect(),
        require_signed_commands: authorities.required,
        signing_exempt: authorities.signing_exempt,
    }
}
