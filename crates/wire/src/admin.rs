//! Conversion of `haltgate.admin.v1` requests and responses.
//!
//! Most functions in this module validate one request and return its state machine command. Their
//! `caller` parameter is the authenticated identity that sent the request. They do not check that
//! the caller is authorized. Each fails with a [`ValidationError`] that names the first invalid
//! field.
//!
//! Most commands carry a fingerprint, which is a hash of the request's fields. The cluster uses it
//! to distinguish a retry from a different request that reuses the same `request_id`.
//!
//! The `two_person` flag means that two users are needed to undo a
//! [halt](haltgate_state_machine::row::Halt) or a revocation.

pub mod approval;
mod ballot;
pub mod detector;
pub mod dry_run;
pub mod effective_guard;
pub mod guard_bundle;
pub mod halt_text;
pub mod meter;
pub mod open_call;
pub mod policy_simulation;
pub mod recorded_arguments;
pub mod run;
pub mod service_token;
#[cfg(feature = "grpc")]
pub mod signed_command;
mod time_zone;
pub mod usage;

use haltgate_decision::{CredentialId, Digest, DurationNs, GuardId, MeterName, NanoUsd, Timestamp};
use haltgate_state_machine::command::{
    AdjustSpend, AllocateBudget, ClearLabels, ControlSession, DeleteBudget, EndConsole, Engage, GrantBudget,
    IssueCredential, Limit, MeterChange, Principal, PutGuard, Release, ResetLatch, RetireKey,
    ReturnAllocation, RevokeCredential, SessionAction, SetBudget, SetMeter, SetPriceTable, SetRevocation,
};
use haltgate_state_machine::query::{AccountFilter, SessionFilter};
use haltgate_state_machine::row::price::PriceFile;
use haltgate_state_machine::row::{Account, Credential, Halt, HaltMode, REVOCATION_KEY_BYTES_MAX, Revoked};
use haltgate_state_machine::{ScopeId, Guard, GuardScope, Scope};

use crate::agent::{labels, nanoseconds, session_id};
use crate::enum_map::read_session_status;
use crate::guard_config::{guard, guard_config};
use crate::money;
use crate::pagination::page;
use crate::proto::haltgate::admin::v1 as proto;
use crate::proto::haltgate::admin::v1::budgets_set_request::Limit as NewLimit;
use crate::proto::shackle::v1::GuardConfig;
use crate::request_fingerprint::Fingerprint;
use crate::scope::{owner_scope, parse_scope};
use crate::validate::{ValidationError, bounded, id, parse_enum, reject, visible_name};

/// The maximum length of a reason, justification or note, in bytes.
pub const REASON_BYTES_MAX: usize = 1_024;
/// The maximum length of an incident ID in bytes, which is enough for a URL.
pub const INCIDENT_ID_BYTES_MAX: usize = 256;

// --- Kill switch ---

/// Parses a `Halts.Engage` request. An unspecified mode means the strongest one, so that an attempt
/// to stop agents never fails because the mode was omitted.
pub fn engage(message: &proto::HaltsEngageRequest, caller: Principal) -> Result<Engage, ValidationError> {
    let scope: Scope = parse_scope(&message.scope)?;
    let mode = match parse_enum("mode", message.mode)? {
        proto::HaltMode::Unspecified | proto::HaltMode::Halt => HaltMode::Halt,
        proto::HaltMode::Pause => HaltMode::Pause,
        proto::HaltMode::Drain => HaltMode::Drain,
    };
    if message.ttl_seconds > 0 && mode != HaltMode::Drain {
        return reject("ttl_seconds", "is valid only when `mode` is `drain`");
    }
    bounded("reason", &message.reason, 1, REASON_BYTES_MAX)?;
    visible_name("incident_id", &message.incident_id, 0, INCIDENT_ID_BYTES_MAX)?;
    let request = Fingerprint::new("engage")
        .text(&scope.to_string())
        .text(&message.reason)
        .text(&message.incident_id)
        .number(u64::from(i32::from(halt_mode(mode)).unsigned_abs()))
        .number(u64::from(message.ttl_seconds))
        .flag(message.two_person)
        .finish(&message.request_id)?;
    Ok(Engage {
        by: caller,
        scope,
        reason: message.reason.clone(),
        incident_id: message.incident_id.clone(),
        request,
        mode,
        ttl: (message.ttl_seconds > 0).then(|| DurationNs::from_secs(u64::from(message.ttl_seconds))),
        two_person: message.two_person,
    })
}

/// Parses a `Halts.Release` request.
pub fn release(message: &proto::HaltsReleaseRequest, caller: Principal) -> Result<Release, ValidationError> {
    let scope: Scope = parse_scope(&message.scope)?;
    bounded("justification", &message.justification, 1, REASON_BYTES_MAX)?;
    visible_name("incident_id", &message.incident_id, 0, INCIDENT_ID_BYTES_MAX)?;
    let request = Fingerprint::new("release")
        .text(&scope.to_string())
        .text(&message.justification)
        .text(&message.incident_id)
        .finish(&message.request_id)?;
    Ok(Release {
        by: caller,
        scope,
        justification: message.justification.clone(),
        request,
        incident_id: message.incident_id.clone(),
    })
}

/// Converts an engaged halt to a message.
pub fn halt(scope: &Scope, halt: &Halt) -> proto::Halt {
    // `halt.epoch` changes each time the halt is engaged again. The message reports the epoch at
    // which it was first engaged, so look that up in the history.
    let history = halt.history.iter();
    let engagements = history.filter(|change| change.engaged && change.at == halt.at);
    let first_epoch = engagements.map(|change| change.epoch).min();
    let pending_release = halt.release_requested.as_ref();
    proto::Halt {
        scope: scope.to_string(),
        mode: halt_mode(halt.mode).into(),
        reason: halt.reason.clone(),
        incident_id: halt.incident_id.clone(),
        engaged_by: halt.by.clone(),
        engaged_at_ns: nanoseconds(halt.at),
        epoch: first_epoch.unwrap_or(halt.epoch),
        history: halt
            .history
            .iter()
            .map(|change| proto::HaltEvent {
                reason: change.reason.clone(),
                incident_id: change.incident_id.clone(),
                by: change.by.clone(),
                at_ns: nanoseconds(change.at),
                engaged: change.engaged,
                epoch: change.epoch,
            })
            .collect(),
        until_ns: halt.until.map_or(0, nanoseconds),
        two_person: halt.two_person,
        integrity: detector::integrity(halt.detector_mode).into(),
        release_requested_by: pending_release.map_or(String::new(), |pending| pending.by.clone()),
    }
}

fn halt_mode(mode: HaltMode) -> proto::HaltMode {
    match mode {
        HaltMode::Halt => proto::HaltMode::Halt,
        HaltMode::Pause => proto::HaltMode::Pause,
        HaltMode::Drain => proto::HaltMode::Drain,
    }
}

// --- Accounts ---

/// Parses a `Budgets.Set` request that changes the account's limit. A limit of 0 is rejected,
/// because it could mean either `unlimited` or `suspended`.
pub fn set_budget(
    message: &proto::BudgetsSetRequest,
    caller: Principal,
) -> Result<SetBudget, ValidationError> {
    let account: ScopeId = parse_scope(&message.scope)?;
    let limit = match message.limit {
        Some(NewLimit::AmountNanos(nanos)) => Limit::Amount(above_zero("amount_nanos", nanos)?),
        Some(NewLimit::Unlimited(())) => Limit::Unlimited,
        Some(NewLimit::Suspended(())) => Limit::Suspended,
        Some(NewLimit::Meter(_) | NewLimit::RemoveMeter(_)) | None => {
            return reject(
                "limit",
                "must set one of the fields `amount_nanos`, `unlimited` or `suspended`",
            );
        }
    };
    bounded("justification", &message.justification, 0, REASON_BYTES_MAX)?;
    let fingerprint = Fingerprint::new("set_budget")
        .text(&account.to_string())
        .text(&message.justification);
    let fingerprint = match limit {
        Limit::Amount(amount) => fingerprint.text("amount").amount(Some(amount)),
        Limit::Unlimited => fingerprint.text("unlimited"),
        Limit::Suspended => fingerprint.text("suspended"),
    };
    Ok(SetBudget {
        by: caller,
        account,
        limit,
        request: fingerprint.finish(&message.request_id)?,
        justification: message.justification.clone(),
    })
}

/// Parses a `Budgets.Grant` request.
pub fn grant_budget(
    message: &proto::BudgetsGrantRequest,
    caller: Principal,
) -> Result<GrantBudget, ValidationError> {
    let account: ScopeId = parse_scope(&message.scope)?;
    let amount = above_zero("amount_nanos", message.amount_nanos)?;
    bounded("justification", &message.justification, 0, REASON_BYTES_MAX)?;
    let request = Fingerprint::new("grant_budget")
        .text(&account.to_string())
        .amount(Some(amount))
        .text(&message.justification)
        .finish(&message.request_id)?;
    Ok(GrantBudget {
        by: caller,
        account,
        amount,
        request,
        justification: message.justification.clone(),
    })
}

/// Parses a `Budgets.Adjust` request, which corrects an account's spending by a positive or
/// negative amount.
pub fn adjust_budget(
    message: &proto::BudgetsAdjustRequest,
    caller: Principal,
) -> Result<AdjustSpend, ValidationError> {
    let account: ScopeId = parse_scope(&message.scope)?;
    let size = money::exact("amount_nanos", message.amount_nanos.saturating_abs())
        .map_err(|_| ValidationError::new("amount_nanos", "must be between -9.2 and 9.2 billion USD"))?;
    if size == NanoUsd::ZERO {
        return reject("amount_nanos", "must not be 0");
    }
    bounded("justification", &message.justification, 1, REASON_BYTES_MAX)?;
    let request = Fingerprint::new("adjust_budget")
        .text(&account.to_string())
        .text(&message.amount_nanos.to_string())
        .text(&message.justification)
        .finish(&message.request_id)?;
    Ok(AdjustSpend {
        by: caller,
        account,
        amount: NanoUsd::new(message.amount_nanos),
        request,
        justification: message.justification.clone(),
    })
}

/// Parses a `Budgets.Set` request that sets or removes a meter, which is a usage limit per calendar
/// period. Returns `None` for other requests, which [`set_budget`] handles.
pub fn set_meter(
    message: &proto::BudgetsSetRequest,
    caller: Principal,
) -> Result<Option<SetMeter>, ValidationError> {
    let change = match &message.limit {
        Some(NewLimit::Meter(input)) => {
            MeterChange::Put(meter::read(input).map_err(|error| error.nested_in("meter"))?)
        }
        Some(NewLimit::RemoveMeter(name)) => MeterChange::Remove(id("remove_meter", MeterName::parse(name))?),
        Some(NewLimit::AmountNanos(_) | NewLimit::Unlimited(()) | NewLimit::Suspended(())) | None => {
            return Ok(None);
        }
    };
    let (account, fingerprint) = account_request("set_meter", &message.scope, &message.justification)?;
    let fingerprint = fingerprint.bytes(&haltgate_state_machine::row::bytes(&change));
    Ok(Some(SetMeter {
        by: caller,
        account,
        change,
        request: fingerprint.finish(&message.request_id)?,
        justification: message.justification.clone(),
    }))
}

/// Parses a `Budgets.Allocate` request, which reserves a part of an account's budget (an
/// allocation) for one named guard.
pub fn allocate(
    message: &proto::BudgetsAllocateRequest,
    caller: Principal,
) -> Result<AllocateBudget, ValidationError> {
    let (account, fingerprint) = account_request("allocate", &message.scope, &message.justification)?;
    let guard = id("guard_id", GuardId::parse(&message.guard_id))?;
    let amount = above_zero("amount_nanos", message.amount_nanos)
        .map_err(|_| ValidationError::new("amount_nanos", "must be above 0 and at most 9.2 billion USD"))?;
    let fingerprint = fingerprint.text(guard.as_str()).amount(Some(amount));
    Ok(AllocateBudget {
        by: caller,
        account,
        guard,
        amount,
        request: fingerprint.finish(&message.request_id)?,
        justification: message.justification.clone(),
    })
}

/// Parses a `Budgets.Return` request, which gives an allocation back to the account that it came
/// from.
pub fn return_allocation(
    message: &proto::BudgetsReturnRequest,
    caller: Principal,
) -> Result<ReturnAllocation, ValidationError> {
    let (account, fingerprint) = account_request("return", &message.scope, &message.justification)?;
    Ok(ReturnAllocation {
        by: caller,
        account,
        request: fingerprint.finish(&message.request_id)?,
        justification: message.justification.clone(),
    })
}

/// Parses a `Budgets.Delete` request.
pub fn delete_budget(
    message: &proto::BudgetsDeleteRequest,
    caller: Principal,
) -> Result<DeleteBudget, ValidationError> {
    let (account, fingerprint) = account_request("delete_budget", &message.scope, &message.justification)?;
    Ok(DeleteBudget {
        by: caller,
        account,
        request: fingerprint.finish(&message.request_id)?,
        justification: message.justification.clone(),
    })
}

/// Validates the scope and justification of a budget request. Returns the account and a request
/// fingerprint that covers both fields, to which the caller adds the remaining ones.
fn account_request(
    rpc: &str,
    scope: &str,
    justification: &str,
) -> Result<(ScopeId, Fingerprint), ValidationError> {
    bounded("justification", justification, 0, REASON_BYTES_MAX)?;
    let fingerprint = Fingerprint::new(rpc).text(scope).text(justification);
    Ok((parse_scope(scope)?, fingerprint))
}

/// Parses a `Budgets.List` request.
pub fn account_filter(message: &proto::BudgetsListRequest) -> Result<AccountFilter, ValidationError> {
    let below = match message.scope.as_str() {
        "" => None,
        text => Some(parse_scope(text)?),
    };
    let page = page(message.page_size, &message.page_token)?;
    Ok(AccountFilter { below, page })
}

/// Converts an account to a message, with the usage of its meters at the time `now`.
pub fn account(id: &ScopeId, account: &Account, open_holds: u64, now: Timestamp) -> proto::Account {
    use proto::account::Limit as ProtoLimit;
    let meters = account.meters().iter().map(|state| meter::state(state, now));
    let allocation = account.allocation.as_ref();
    proto::Account {
        scope: id.to_string(),
        limit: Some(match account.limit {
            Limit::Amount(amount) => ProtoLimit::AmountNanos(amount.nanos()),
            Limit::Unlimited => ProtoLimit::Unlimited(()),
            Limit::Suspended => ProtoLimit::Suspended(()),
        }),
        spent_nanos: account.spent.nanos(),
        held_nanos: account.held.nanos(),
        available_nanos: match account.limit {
            Limit::Amount(_) => account.available().map(NanoUsd::nanos),
            Limit::Unlimited | Limit::Suspended => None,
        },
        overdraft_nanos: account.overdraft().nanos(),
        open_holds,
        meters: meters.collect(),
        estimated_nanos: account.estimated.map_or(0, NanoUsd::nanos),
        allocated_nanos: account.allocated.map_or(0, NanoUsd::nanos),
        observed: account.observed.is_some() && account.meters().is_empty(),
        allocated_from: allocation.map_or(String::new(), |allocation| allocation.source.to_string()),
    }
}

fn above_zero(field: &'static str, nanos: i64) -> Result<NanoUsd, ValidationError> {
    match money::exact(field, nanos)? {
        NanoUsd::ZERO => reject(
            field,
            "must be above 0; use `unlimited` to remove the limit, or `suspended` to block spending",
        ),
        amount => Ok(amount),
    }
}

// --- Guards ---

/// Parses an unsigned `Guards.Put` request. The server converts a signed one with
/// [`guard_bundle::from_single_put`] instead, so this function ignores `signature`.
pub fn put_guard(message: &proto::GuardsPutRequest, caller: Principal) -> Result<PutGuard, ValidationError> {
    let (scope, guard) = scoped_guard(&message.scope, message.config.as_ref())?;
    bounded("justification", &message.justification, 0, REASON_BYTES_MAX)?;
    let request = Fingerprint::new("put_guard")
        .text(&scope.to_string())
        .bytes(guard.digest().as_bytes())
        .text(&message.justification)
        .finish(&message.request_id)?;
    Ok(PutGuard {
        by: caller,
        scope,
        guard,
        request,
        justification: message.justification.clone(),
    })
}

/// Parses a `Guards.Preview` request into the command that it previews. The request ID of that
/// command is a placeholder.
pub fn preview_guards(
    message: &proto::GuardsPreviewRequest,
    caller: Principal,
) -> Result<Vec<PutGuard>, ValidationError> {
    let guards = match (&message.config, message.guards.as_slice()) {
        (Some(config), []) => vec![scoped_guard(&message.scope, Some(config))?],
        (None, []) => vec![(parse_scope(&message.scope)?, Guard::deletion(0))],
        (None, guards) if message.scope.is_empty() => guard_bundle::guards(guards)?,
        _ => return reject("guards", "must be empty if `scope` or `config` is set"),
    };
    let bundle = haltgate_state_machine::command::PutBundle {
        by: caller,
        guards,
        request: Fingerprint::new("put_guard").finish("preview")?,
        justification: String::new(),
        signature: Vec::new(),
    };
    Ok(bundle.puts())
}

/// Parses the scope of a `Guards.Get` request, and the named guard that it selects.
pub fn get_guard(
    message: &proto::GuardsGetRequest,
) -> Result<(GuardScope, Option<GuardId>), ValidationError> {
    let scope: GuardScope = parse_scope(&message.scope)?;
    let named = crate::validate::optional("guard_id", &message.guard_id, GuardId::parse)?;
    if named.is_some() && (!message.effective || scope.organization().is_none()) {
        return reject(
            "guard_id",
            "requires `effective` and a scope within an organization",
        );
    }
    for (field, name) in [("model", &message.model), ("provider", &message.provider)] {
        if name.len() > crate::agent::LABEL_BYTES_MAX || !name.is_empty() && !message.effective {
            return reject(field, "requires `effective`, and must have at most 256 bytes");
        }
    }
    Ok((scope, named))
}

/// Parses the `scope` and `config` fields of a request that writes a guard.
pub(crate) fn scoped_guard(
    scope: &str,
    config: Option<&GuardConfig>,
) -> Result<(GuardScope, Guard), ValidationError> {
    let scope = parse_scope(scope)?;
    let config = config.ok_or_else(|| ValidationError::new("config", "is required"))?;
    let guard = guard(config).map_err(|invalid| invalid.nested_in("config"))?;
    Ok((scope, guard))
}

/// Converts a stored guard to a message.
pub fn stored_guard(scope: &GuardScope, guard: &Guard) -> proto::Guard {
    proto::Guard {
        scope: scope.to_string(),
        config: Some(guard_config(guard)),
    }
}

// --- Sessions ---

/// Parses a `Sessions.List` request.
pub fn session_filter(message: &proto::SessionsListRequest) -> Result<SessionFilter, ValidationError> {
    let scope = owner_scope(&message.scope)?;
    let statuses = message.statuses.iter();
    let statuses = statuses.map(|status| read_session_status("statuses", *status));
    Ok(SessionFilter {
        scope,
        statuses: statuses.collect::<Result<_, _>>()?,
        tripped: message.tripped,
        page: page(message.page_size, &message.page_token)?,
    })
}

/// The fields that the `Sessions` requests ResetCircuit, Pause, Resume and Terminate have in
/// common.
#[derive(Debug, Clone, Copy)]
pub struct SessionCommand<'a> {
    /// The action to perform.
    pub action: SessionAction,
    /// The idempotency key.
    pub request_id: &'a str,
    /// The session to act on.
    pub session_id: &'a str,
    /// The reason for the action.
    pub justification: &'a str,
}

/// Parses a command for one session. Only resetting the circuit breaker requires a justification.
pub fn session_command(
    command: SessionCommand<'_>,
    caller: Principal,
) -> Result<ControlSession, ValidationError> {
    let session = session_id(command.session_id)?;
    let (name, min_length) = match command.action {
        SessionAction::ResetCircuit => ("reset_circuit", 1),
        SessionAction::Pause => ("pause", 0),
        SessionAction::Resume => ("resume", 0),
        SessionAction::Terminate => ("terminate", 0),
    };
    let justification = command.justification;
    bounded("justification", justification, min_length, REASON_BYTES_MAX)?;
    let fingerprint = Fingerprint::new(name).text(session.as_str()).text(justification);
    Ok(ControlSession {
        by: caller,
        session,
        action: command.action,
        justification: justification.to_owned(),
        request: fingerprint.finish(command.request_id)?,
    })
}

/// Parses a `Sessions.ClearLabels` request. A label marks a session that has, for example, read
/// untrusted data.
pub fn clear_labels(
    message: &proto::SessionsClearLabelsRequest,
    caller: Principal,
) -> Result<ClearLabels, ValidationError> {
    let session = session_id(&message.session_id)?;
    let labels = labels::parse_labels(&message.labels)?;
    justification(&message.justification)?;
    let request = Fingerprint::new("clear_labels")
        .text(session.as_str())
        .text(&message.labels.join(" "))
        .text(&message.justification)
        .finish(&message.request_id)?;
    Ok(ClearLabels {
        by: caller,
        session,
        labels,
        justification: message.justification.clone(),
        request,
    })
}

/// Parses a `Sessions.ResetCircuit` request whose target is an agent or a named guard, and not a
/// single session. It clears the latch, which is a tripped circuit breaker that stays open until it
/// is reset.
pub fn reset_latch(
    message: &proto::SessionsResetCircuitRequest,
    caller: Principal,
) -> Result<ResetLatch, ValidationError> {
    if !message.session_id.is_empty() {
        return reject("scope", "must be empty if session_id is set");
    }
    let scope: ScopeId = parse_scope(&message.scope)?;
    bounded("justification", &message.justification, 1, REASON_BYTES_MAX)?;
    let request = Fingerprint::new("reset_latch")
        .text(&scope.to_string())
        .text(&message.justification)
        .finish(&message.request_id)?;
    Ok(ResetLatch {
        by: caller,
        scope,
        justification: message.justification.clone(),
        request,
    })
}

// --- Identities ---

/// Parses an `Identities.Revoke` request.
pub fn revoke(
    message: &proto::IdentitiesRevokeRequest,
    caller: Principal,
) -> Result<SetRevocation, ValidationError> {
    bounded("reason", &message.reason, 1, REASON_BYTES_MAX)?;
    set_revocation(
        &message.request_id,
        &message.identity,
        &message.reason,
        true,
        message.two_person,
        caller,
    )
}

/// Parses an `Identities.Reinstate` request.
pub fn reinstate(
    message: &proto::IdentitiesReinstateRequest,
    caller: Principal,
) -> Result<SetRevocation, ValidationError> {
    bounded("justification", &message.justification, 1, REASON_BYTES_MAX)?;
    set_revocation(
        &message.request_id,
        &message.identity,
        &message.justification,
        false,
        false,
        caller,
    )
}

/// Builds the command that revokes (`revoke` is `true`) or reinstates an identity. `revocation_key`
/// is an identity name, a certificate's `serial/<number>` or a public key's `spki/<hash>`.
fn set_revocation(
    request_id: &str,
    revocation_key: &str,
    reason: &str,
    revoke: bool,
    two_person: bool,
    caller: Principal,
) -> Result<SetRevocation, ValidationError> {
    visible_name("identity", revocation_key, 1, REVOCATION_KEY_BYTES_MAX)?;
    let request = Fingerprint::new("identities")
        .text(revocation_key)
        .flag(revoke)
        .text(reason)
        .flag(two_person)
        .finish(request_id)?;
    Ok(SetRevocation {
        by: caller,
        revocation_key: normalize_revocation_key(revocation_key),
        revoke,
        reason: reason.to_owned(),
        request,
        caller_keys: Vec::new(),
        two_person,
        quorum_checked_at: None,
    })
}

/// Converts a serial number or key hash from the form that tools print, such as `serial/0A:1B`, to
/// the form that is derived from certificates, such as `serial/a1b`.
fn normalize_revocation_key(revocation_key: &str) -> String {
    let lowercase = |digits: &str| digits.replace(':', "").to_ascii_lowercase();
    if let Some(digits) = revocation_key.strip_prefix("serial/") {
        format!("serial/{}", lowercase(digits).trim_start_matches('0'))
    } else if let Some(digits) = revocation_key.strip_prefix("spki/") {
        format!("spki/{}", lowercase(digits))
    } else {
        revocation_key.to_owned()
    }
}

/// Converts a revocation to a message.
pub fn revoked(revocation_key: &str, revoked: &Revoked) -> proto::RevokedIdentity {
    let pending_reinstatement = revoked.reinstate_requested.as_ref();
    proto::RevokedIdentity {
        identity: revocation_key.to_owned(),
        revoked_by: revoked.by.clone(),
        revoked_at_ns: nanoseconds(revoked.at),
        reason: revoked.reason.clone(),
        two_person: revoked.two_person,
        reinstate_requested_by: pending_reinstatement.map_or(String::new(), |pending| pending.by.clone()),
    }
}

// --- API keys and console sessions ---

/// Parses a `Credentials.Issue` request. The caller must parse the key's `holder` from the request,
/// and generate the key's ID and the hash of its secret.
pub fn issue_credential(
    message: &proto::CredentialsIssueRequest,
    caller: Principal,
    holder: Principal,
    (id, secret): (CredentialId, Digest),
) -> Result<IssueCredential, ValidationError> {
    let mut fingerprint = Fingerprint::new("issue_credential").text(&message.identity);
    for agent in &message.agents {
        fingerprint = fingerprint.text(agent);
    }
    let fingerprint = fingerprint
        .number(u64::from(message.ttl_seconds))
        .flag(message.shared_sessions);
    Ok(IssueCredential {
        by: caller,
        id,
        holder,
        secret,
        valid_for: DurationNs::from_secs(u64::from(message.ttl_seconds)),
        shared_sessions: message.shared_sessions,
        request: fingerprint.finish(&message.request_id)?,
    })
}

/// Parses a `Credentials.Revoke` request.
pub fn revoke_credential(
    message: &proto::CredentialsRevokeRequest,
    caller: Principal,
) -> Result<RevokeCredential, ValidationError> {
    let key_id = id("key_id", CredentialId::parse(&message.key_id))?;
    bounded("reason", &message.reason, 1, REASON_BYTES_MAX)?;
    let request = Fingerprint::new("revoke_credential")
        .text(&message.key_id)
        .text(&message.reason)
        .finish(&message.request_id)?;
    Ok(RevokeCredential {
        by: caller,
        id: key_id,
        reason: message.reason.clone(),
        request,
    })
}

/// Parses a `Credentials.EndConsole` request, which signs a user out of the console. The caller
/// must parse `user` from the request's `identity` field.
pub fn end_console(
    message: &proto::CredentialsEndConsoleRequest,
    caller: Principal,
    user: Principal,
) -> Result<EndConsole, ValidationError> {
    bounded("reason", &message.reason, 1, REASON_BYTES_MAX)?;
    Ok(EndConsole {
        by: caller,
        user,
        only: None,
        reason: message.reason.clone(),
    })
}

/// Converts an API key to a message, without its secret.
pub fn credential(id: &CredentialId, credential: &Credential) -> proto::Credential {
    let holder = &credential.holder;
    // Only a sidecar's key acts for a list of agents.
    let agents = holder.agents.iter().filter(|_| holder.name.contains("/sidecar/"));
    proto::Credential {
        key_id: id.as_str().to_owned(),
        identity: holder.name.clone(),
        agents: agents.map(ToString::to_string).collect(),
        issued_by: credential.issued_by.clone(),
        issued_at_ns: nanoseconds(credential.issued_at),
        expires_at_ns: nanoseconds(credential.expires_at),
        shared_sessions: credential.shared_sessions,
    }
}

// --- Cluster ---

/// Parses a `Cluster.RetireKey` request, which retires a key that signs the audit log.
pub fn retire_key(
    message: &proto::ClusterRetireKeyRequest,
    caller: Principal,
) -> Result<RetireKey, ValidationError> {
    visible_name("key_id", &message.key_id, 1, INCIDENT_ID_BYTES_MAX)?;
    justification(&message.justification)?;
    let request = Fingerprint::new("retire_key")
        .text(&message.key_id)
        .text(&message.justification)
        .finish(&message.request_id)?;
    Ok(RetireKey {
        by: caller,
        key_id: message.key_id.clone(),
        justification: message.justification.clone(),
        request,
    })
}

/// The maximum size of a compressed price table. It is several times that of the current table, and
/// fits into a request and a log entry.
pub const PRICE_FILE_BYTES_MAX: usize = 512 << 10;

/// Parses a `Cluster.SetPriceTable` request. The node must also check the contents of the table.
pub fn set_price_table(
    message: &proto::ClusterSetPriceTableRequest,
    caller: Principal,
) -> Result<SetPriceTable, ValidationError> {
    bounded("justification", &message.justification, 0, REASON_BYTES_MAX)?;
    if message.table_gzip.len() > PRICE_FILE_BYTES_MAX {
        return reject("table_gzip", "must be at most 512 KiB");
    }
    let file = match (message.table_gzip.is_empty(), u64::try_from(message.date_ns)) {
        (true, Ok(0)) => None,
        (true, _) => return reject("date_ns", "must be omitted if there is no table"),
        (false, Ok(0) | Err(_)) => return reject("date_ns", "must be the date of the table"),
        (false, Ok(nanos)) => Some(PriceFile {
            gzip: message.table_gzip.to_vec(),
            date: Timestamp::from_nanos(nanos),
        }),
    };
    let request = Fingerprint::new("set_price_table")
        .bytes(&message.table_gzip)
        .number(message.date_ns.unsigned_abs())
        .text(&message.justification)
        .finish(&message.request_id)?;
    Ok(SetPriceTable {
        by: caller,
        file,
        justification: message.justification.clone(),
        request,
    })
}

/// Validates a required justification.
pub fn justification(text: &str) -> Result<(), ValidationError> {
    bounded("justification", text, 1, REASON_BYTES_MAX)
}
