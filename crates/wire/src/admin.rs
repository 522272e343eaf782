//! `haltgate.admin.v1`: what operators ask and order, and what they are told.

pub mod approval;
pub mod bundle;
pub mod dry_run;
pub mod halt_text;
pub mod meter;
pub mod signed_command;

use std::str::FromStr;

use decision::{
    CredentialId, Digest, DurationNs, GuardId, MeterName, NanoUsd, OrganizationId, SessionId, Timestamp,
};
use machine::command::{
    AdjustSpend, AllocateBudget, ClearLabels, EndConsole, Engage, GrantBudget, IssueCredential, Limit,
    MeterChange, Principal, PutGuard, Release, ResetLatch, RetireKey, ReturnAllocation, RevokeCredential,
    SessionAct, SessionAction, SetBudget, SetMeter, SetRevocation,
};
use machine::query::{AccountsWanted, CredentialPlace, SessionFilter};
use machine::row::{Account, Credential, Halt, HaltMode, MARK_BYTES_MAX, Revoked};
use machine::{AccountId, Guard, GuardScope, InvalidScope, Scope};

use crate::agent::labels;
use crate::agent::nanoseconds;
use crate::enum_map::read_session_status;
use crate::guard_config::{guard, guard_config};
use crate::money;
use crate::pagination::{self, Page, page};
use crate::proto::haltgate::admin::v1 as proto;
use crate::proto::shackle::v1::GuardConfig;
use crate::request_fingerprint::{Fingerprint, required_request};
use crate::validate::{ValidationError, bounded, id, known, label};

/// Longest reason or justification, bytes: a sentence for whoever reads the audit chain.
pub const REASON_BYTES_MAX: usize = 1_024;
/// Longest ticket, bytes: a number or an address.
pub const INCIDENT_ID_BYTES_MAX: usize = 256;

// --- the kill switch --------------------------------------------------------------------------------

/// Reads an order to halt a scope. A mode that is not said is the strongest: a stop must not fail for a word.
pub fn engage(message: &proto::HaltsEngageRequest, by: Principal) -> Result<Engage, ValidationError> {
    let scope = scope("scope", &message.scope)?;
    let mode = match known("mode", message.mode)? {
        proto::HaltMode::Unspecified | proto::HaltMode::Halt => HaltMode::Halt,
        proto::HaltMode::Pause => HaltMode::Pause,
        proto::HaltMode::Drain => HaltMode::Drain,
    };
    if message.ttl_seconds > 0 && mode != HaltMode::Drain {
        return Err(ValidationError::new(
            "ttl_seconds",
            "only a drain may end by itself",
        ));
    }
    bounded("reason", &message.reason, 1, REASON_BYTES_MAX)?;
    label("incident_id", &message.incident_id, 0, INCIDENT_ID_BYTES_MAX)?;
    let request = required_request(&message.request_id, || {
        Fingerprint::of("engage")
            .text(&scope.to_string())
            .text(&message.reason)
            .text(&message.incident_id)
            .number(u64::from(i32::from(halt_mode(mode)).unsigned_abs()))
            .number(u64::from(message.ttl_seconds))
            .flag(message.two_person)
    })?;
    Ok(Engage {
        by,
        scope,
        reason: message.reason.clone(),
        incident_id: message.incident_id.clone(),
        request,
        mode,
        ttl: (message.ttl_seconds > 0).then(|| DurationNs::from_secs(u64::from(message.ttl_seconds))),
        two_person: message.two_person,
    })
}

/// Reads an order to let a scope go on.
pub fn release(message: &proto::HaltsReleaseRequest, by: Principal) -> Result<Release, ValidationError> {
    let scope = scope("scope", &message.scope)?;
    bounded("justification", &message.justification, 1, REASON_BYTES_MAX)?;
    label("incident_id", &message.incident_id, 0, INCIDENT_ID_BYTES_MAX)?;
    let request = required_request(&message.request_id, || {
        Fingerprint::of("release")
            .text(&scope.to_string())
            .text(&message.justification)
            .text(&message.incident_id)
    })?;
    Ok(Release {
        by,
        scope,
        justification: message.justification.clone(),
        request,
        incident_id: message.incident_id.clone(),
    })
}

pub fn halt(scope: &Scope, halt: &Halt) -> proto::Halt {
    proto::Halt {
        scope: scope.to_string(),
        mode: halt_mode(halt.mode).into(),
        reason: halt.reason.clone(),
        incident_id: halt.incident_id.clone(),
        engaged_by: halt.by.clone(),
        engaged_at_ns: nanoseconds(halt.at),
        // The first engagement's: `halt.epoch` is the newest change's.
        epoch: halt
            .history
            .iter()
            .filter(|change| change.engaged && change.at == halt.at)
            .map(|change| change.epoch)
            .min()
            .unwrap_or(halt.epoch),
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
        release_requested_by: halt
            .release_requested
            .as_ref()
            .map_or(String::new(), |asked| asked.by.clone()),
    }
}

fn halt_mode(mode: HaltMode) -> proto::HaltMode {
    match mode {
        HaltMode::Halt => proto::HaltMode::Halt,
        HaltMode::Pause => proto::HaltMode::Pause,
        HaltMode::Drain => proto::HaltMode::Drain,
    }
}

// --- accounts ---------------------------------------------------------------------------------------

/// Reads an order to set an account's limit. There is no 0: it is said as `suspended`.
pub fn set_budget(message: &proto::BudgetsSetRequest, by: Principal) -> Result<SetBudget, ValidationError> {
    let account = account_id("scope", &message.scope)?;
    let limit = limit(message.limit.as_ref())?;
    bounded("justification", &message.justification, 0, REASON_BYTES_MAX)?;
    let request = required_request(&message.request_id, || {
        let payload = Fingerprint::of("set_budget")
            .text(&account.to_string())
            .text(&message.justification);
        match limit {
            Limit::Amount(amount) => payload.text("amount").amount(Some(amount)),
            Limit::Unlimited => payload.text("unlimited"),
            Limit::Suspended => payload.text("suspended"),
        }
    })?;
    Ok(SetBudget {
        by,
        account,
        limit,
        request,
        justification: message.justification.clone(),
    })
}

fn limit(said: Option<&proto::budgets_set_request::Limit>) -> Result<Limit, ValidationError> {
    use proto::budgets_set_request::Limit as Said;
    match said {
        Some(Said::AmountNanos(nanos)) => above_zero("amount_nanos", *nanos).map(Limit::Amount),
        Some(Said::Unlimited(())) => Ok(Limit::Unlimited),
        Some(Said::Suspended(())) => Ok(Limit::Suspended),
        Some(Said::Meter(_) | Said::RemoveMeter(_)) | None => Err(ValidationError::new(
            "limit",
            "must be one of amount_nanos, unlimited, suspended",
        )),
    }
}

/// Reads an order to add to an account's limit.
pub fn grant_budget(
    message: &proto::BudgetsGrantRequest,
    by: Principal,
) -> Result<GrantBudget, ValidationError> {
    let account = account_id("scope", &message.scope)?;
    let amount = above_zero("amount_nanos", message.amount_nanos)?;
    bounded("justification", &message.justification, 0, REASON_BYTES_MAX)?;
    let request = required_request(&message.request_id, || {
        Fingerprint::of("grant_budget")
            .text(&account.to_string())
            .amount(Some(amount))
            .text(&message.justification)
    })?;
    Ok(GrantBudget {
        by,
        account,
        amount,
        request,
        justification: message.justification.clone(),
    })
}

/// Reads an order to correct what an account was charged, by an entry of its own.
pub fn adjust_budget(
    message: &proto::BudgetsAdjustRequest,
    by: Principal,
) -> Result<AdjustSpend, ValidationError> {
    let account = account_id("scope", &message.scope)?;
    let size = money::exact("amount_nanos", message.amount_nanos.saturating_abs())
        .map_err(|_| ValidationError::new("amount_nanos", "must be at most 9.2e9 USD, either way"))?;
    if size == NanoUsd::ZERO {
        return Err(ValidationError::new("amount_nanos", "must not be 0"));
    }
    bounded("justification", &message.justification, 1, REASON_BYTES_MAX)?;
    let request = required_request(&message.request_id, || {
        Fingerprint::of("adjust_budget")
            .text(&account.to_string())
            .text(&message.amount_nanos.to_string())
            .text(&message.justification)
    })?;
    Ok(AdjustSpend {
        by,
        account,
        amount: NanoUsd::new(message.amount_nanos),
        request,
        justification: message.justification.clone(),
    })
}

/// Reads an order about a meter; none where the message is about the account's own limit.
pub fn set_meter(
    message: &proto::BudgetsSetRequest,
    by: Principal,
) -> Result<Option<SetMeter>, ValidationError> {
    use proto::budgets_set_request::Limit as Said;
    let change = match &message.limit {
        Some(Said::Meter(said)) => MeterChange::Put(meter::read(said).map_err(|it| it.within("meter"))?),
        Some(Said::RemoveMeter(name)) => MeterChange::Remove(id("remove_meter", MeterName::parse(name))?),
        Some(Said::AmountNanos(_) | Said::Unlimited(()) | Said::Suspended(())) | None => return Ok(None),
    };
    let (account, justification, payload) =
        about_account("set_meter", &message.scope, &message.justification)?;
    let request = required_request(&message.request_id, || {
        payload.bytes(&machine::row::bytes(&change))
    })?;
    Ok(Some(SetMeter {
        by,
        account,
        change,
        request,
        justification,
    }))
}

pub fn allocate(message: &proto::BudgetsAllocateRequest, by: Principal) -> Result<AllocateBudget, ValidationError> {
    let (account, justification, payload) = about_account("allocate", &message.scope, &message.justification)?;
    let guard = id("guard_id", GuardId::parse(&message.guard_id))?;
    let amount = above_zero("amount_nanos", message.amount_nanos)
        .map_err(|_| ValidationError::new("amount_nanos", "must be above 0, and at most 9.2e9 USD"))?;
    let request = required_request(&message.request_id, || {
        payload.text(guard.as_str()).amount(Some(amount))
    })?;
    Ok(AllocateBudget {
        by,
        account,
        guard,
        amount,
        request,
        justification,
    })
}

pub fn return_allocation(
    message: &proto::BudgetsReturnRequest,
    by: Principal,
) -> Result<ReturnAllocation, ValidationError> {
    let (account, justification, payload) = about_account("return", &message.scope, &message.justification)?;
    let request = required_request(&message.request_id, || payload)?;
    Ok(ReturnAllocation {
        by,
        account,
        request,
        justification,
    })
}

fn about_account(
    rpc: &str,
    scope: &str,
    why: &str,
) -> Result<(AccountId, String, Fingerprint), ValidationError> {
    bounded("justification", why, 0, REASON_BYTES_MAX)?;
    Ok((
        account_id("scope", scope)?,
        why.to_owned(),
        Fingerprint::of(rpc).text(scope).text(why),
    ))
}

pub fn account_id(field: &'static str, text: &str) -> Result<AccountId, ValidationError> {
    parsed(field, text)
}

pub fn accounts_wanted(message: &proto::BudgetsListRequest) -> Result<AccountsWanted, ValidationError> {
    let below = match message.scope.as_str() {
        "" => None,
        text => Some(account_id("scope", text)?),
    };
    let page = page(message.page_size, &message.page_token)?;
    Ok(AccountsWanted { below, page })
}

pub fn account(id: &AccountId, account: &Account, open_holds: u64, now: Timestamp) -> proto::Account {
    use proto::account::Limit as Said;
    proto::Account {
        scope: id.to_string(),
        limit: Some(match account.limit {
            Limit::Amount(amount) => Said::AmountNanos(amount.nanos()),
            Limit::Unlimited => Said::Unlimited(()),
            Limit::Suspended => Said::Suspended(()),
        }),
        spent_nanos: account.spent.nanos(),
        held_nanos: account.held.nanos(),
        available_nanos: match account.limit {
            Limit::Amount(_) => account.available().map(NanoUsd::nanos),
            Limit::Unlimited | Limit::Suspended => None,
        },
        overdraft_nanos: account.overdraft().nanos(),
        open_holds,
        meters: account
            .meters()
            .iter()
            .map(|state| meter::state(state, now))
            .collect(),
        estimated_nanos: account.estimated.map_or(0, NanoUsd::nanos),
        allocated_nanos: account.allocated.map_or(0, NanoUsd::nanos),
        allocated_from: account
            .allocation
            .as_ref()
            .map_or(String::new(), |allocation| allocation.of.to_string()),
    }
}

fn above_zero(field: &'static str, nanos: i64) -> Result<NanoUsd, ValidationError> {
    match money::exact(field, nanos)? {
        NanoUsd::ZERO => Err(ValidationError::new(
            field,
            "must be above 0: say unlimited or suspended instead",
        )),
        amount => Ok(amount),
    }
}

// --- guards -----------------------------------------------------------------------------------------

pub fn put_guard(message: &proto::GuardsPutRequest, by: Principal) -> Result<PutGuard, ValidationError> {
    let (scope, guard) = scoped_guard(&message.scope, message.config.as_ref())?;
    bounded("justification", &message.justification, 0, REASON_BYTES_MAX)?;
    let request = required_request(&message.request_id, || {
        Fingerprint::of("put_guard")
            .text(&scope.to_string())
            .bytes(guard.digest().as_bytes())
            .text(&message.justification)
    })?;
    Ok(PutGuard {
        by,
        scope,
        guard,
        request,
        justification: message.justification.clone(),
    })
}

pub(crate) fn scoped_guard(
    scope: &str,
    config: Option<&GuardConfig>,
) -> Result<(GuardScope, Guard), ValidationError> {
    let scope = guard_scope("scope", scope)?;
    let config = config.ok_or_else(|| ValidationError::new("config", "is needed"))?;
    Ok((scope, guard(config).map_err(|invalid| invalid.within("config"))?))
}

pub fn guard_scope(field: &'static str, text: &str) -> Result<GuardScope, ValidationError> {
    parsed(field, text)
}

/// Writes a guard as it is stored.
pub fn stored_guard(scope: &GuardScope, guard: &Guard) -> proto::Guard {
    proto::Guard {
        scope: scope.to_string(),
        config: Some(guard_config(guard)),
        updated_by: String::new(),
        updated_at_ns: 0,
    }
}

// --- sessions ---------------------------------------------------------------------------------------

pub fn sessions_wanted(message: &proto::SessionsListRequest) -> Result<SessionFilter, ValidationError> {
    let of = match message.scope.as_str() {
        "" => None,
        text => match scope("scope", text)? {
            of @ (Scope::Organization(_) | Scope::Agent(..)) => Some(of),
            Scope::Global | Scope::Session(_) | Scope::Guard(..) => {
                return Err(ValidationError::new(
                    "scope",
                    "must be org/ORG, org/ORG/agent/AGENT, or empty",
                ));
            }
        },
    };
    let statuses = message
        .statuses
        .iter()
        .map(|status| read_session_status("statuses", *status))
        .collect::<Result<_, _>>()?;
    let page = page(message.page_size, &message.page_token)?;
    Ok(SessionFilter {
        of,
        statuses,
        tripped: message.tripped,
        page,
    })
}

/// An order about one session, as each of the four messages carries it.
#[derive(Debug, Clone, Copy)]
pub struct SessionOrder<'a> {
    pub act: SessionAction,
    pub request_id: &'a str,
    pub session_id: &'a str,
    pub justification: &'a str,
}

/// Reads an order about one session. Closing a circuit needs a justification.
pub fn session_act(order: SessionOrder<'_>, by: Principal) -> Result<SessionAct, ValidationError> {
    let session = id("session_id", SessionId::parse(order.session_id))?;
    let (word, justified) = match order.act {
        SessionAction::ResetCircuit => ("reset_circuit", 1),
        SessionAction::Pause => ("pause", 0),
        SessionAction::Resume => ("resume", 0),
        SessionAction::Terminate => ("terminate", 0),
    };
    bounded("justification", order.justification, justified, REASON_BYTES_MAX)?;
    let request = required_request(order.request_id, || {
        Fingerprint::of(word)
            .text(session.as_str())
            .text(order.justification)
    })?;
    Ok(SessionAct {
        by,
        session,
        act: order.act,
        justification: order.justification.to_owned(),
        request,
    })
}

pub fn clear_labels(
    message: &proto::SessionsClearLabelsRequest,
    by: Principal,
) -> Result<ClearLabels, ValidationError> {
    let session = id("session_id", SessionId::parse(&message.session_id))?;
    let labels = labels::named(&message.labels)?;
    justification(&message.justification)?;
    let request = required_request(&message.request_id, || {
        Fingerprint::of("clear_labels")
            .text(session.as_str())
            .text(&message.labels.join(" "))
            .text(&message.justification)
    })?;
    Ok(ClearLabels {
        by,
        session,
        labels,
        justification: message.justification.clone(),
        request,
    })
}

/// Reads an order to let an agent, or what runs below a guard, go on after a trip.
pub fn reset_latch(
    message: &proto::SessionsResetCircuitRequest,
    by: Principal,
) -> Result<ResetLatch, ValidationError> {
    if !message.session_id.is_empty() {
        return Err(ValidationError::new(
            "scope",
            "must be empty where a session is named",
        ));
    }
    let scope = account_id("scope", &message.scope)?;
    bounded("justification", &message.justification, 1, REASON_BYTES_MAX)?;
    let request = required_request(&message.request_id, || {
        Fingerprint::of("reset_latch")
            .text(&scope.to_string())
            .text(&message.justification)
    })?;
    Ok(ResetLatch {
        by,
        scope,
        justification: message.justification.clone(),
        request,
    })
}

// --- identities -------------------------------------------------------------------------------------

pub fn revoke(
    message: &proto::IdentitiesRevokeRequest,
    by: Principal,
) -> Result<SetRevocation, ValidationError> {
    bounded("reason", &message.reason, 1, REASON_BYTES_MAX)?;
    let two_person = message.two_person.then_some(true);
    identities(
        &message.request_id,
        &message.identity,
        &message.reason,
        true,
        two_person,
        by,
    )
}

/// Reads an order to take a revoked certificate back in.
pub fn reinstate(
    message: &proto::IdentitiesReinstateRequest,
    by: Principal,
) -> Result<SetRevocation, ValidationError> {
    bounded("justification", &message.justification, 1, REASON_BYTES_MAX)?;
    identities(
        &message.request_id,
        &message.identity,
        &message.justification,
        false,
        None,
        by,
    )
}

fn identities(
    id: &str,
    mark: &str,
    reason: &str,
    revoke: bool,
    two_person: Option<bool>,
    by: Principal,
) -> Result<SetRevocation, ValidationError> {
    label("identity", mark, 1, MARK_BYTES_MAX)?;
    let request = required_request(id, || {
        let said = Fingerprint::of("identities").text(mark).flag(revoke).text(reason);
        // Where it is not set, the request is what it was before there was this field.
        match two_person {
            Some(two_person) => said.flag(two_person),
            None => said,
        }
    })?;
    Ok(SetRevocation {
        by,
        mark: as_certificates_have_it(mark),
        revoke,
        reason: reason.to_owned(),
        request,
        own: Vec::new(),
        two_person,
        judged_at: None,
    })
}

/// A serial number as tools print it, `0A:1B`, is that of the certificate: `a1b`.
fn as_certificates_have_it(mark: &str) -> String {
    let small = |digits: &str| digits.replace(':', "").to_ascii_lowercase();
    match (mark.strip_prefix("serial/"), mark.strip_prefix("spki/")) {
        (Some(digits), _) => format!("serial/{}", small(digits).trim_start_matches('0')),
        (_, Some(digits)) => format!("spki/{}", small(digits)),
        (None, None) => mark.to_owned(),
    }
}

pub fn revoked(mark: &str, revoked: &Revoked) -> proto::RevokedIdentity {
    proto::RevokedIdentity {
        identity: mark.to_owned(),
        revoked_by: revoked.by.clone(),
        revoked_at_ns: nanoseconds(revoked.at),
        reason: revoked.reason.clone(),
        two_person: revoked.two_person == Some(true),
        reinstate_requested_by: revoked
            .reinstate_requested
            .as_ref()
            .map_or(String::new(), |asked| asked.by.clone()),
    }
}

// --- keys of callers without a certificate ----------------------------------------------------------

/// Reads an order for a key. Its id and secret are the caller's to draw, its holder to read.
pub fn issue_credential(
    message: &proto::CredentialsIssueRequest,
    by: Principal,
    holder: Principal,
    (id, secret): (CredentialId, Digest),
) -> Result<IssueCredential, ValidationError> {
    let request = required_request(&message.request_id, || {
        message
            .agents
            .iter()
            .fold(
                Fingerprint::of("issue_credential").text(&message.identity),
                |said, agent| said.text(agent),
            )
            .number(u64::from(message.ttl_seconds))
    })?;
    Ok(IssueCredential {
        by,
        id,
        holder,
        secret,
        valid_for: DurationNs::from_secs(u64::from(message.ttl_seconds)),
        request,
    })
}

pub fn revoke_credential(
    message: &proto::CredentialsRevokeRequest,
    by: Principal,
) -> Result<RevokeCredential, ValidationError> {
    let named = id("key_id", CredentialId::parse(&message.key_id))?;
    bounded("reason", &message.reason, 1, REASON_BYTES_MAX)?;
    let request = required_request(&message.request_id, || {
        Fingerprint::of("revoke_credential")
            .text(&message.key_id)
            .text(&message.reason)
    })?;
    Ok(RevokeCredential {
        by,
        id: named,
        reason: message.reason.clone(),
        request,
    })
}

/// Reads whose browser sessions shall end; the caller reads the name.
pub fn end_console(
    message: &proto::CredentialsEndConsoleRequest,
    by: Principal,
    person: Principal,
) -> Result<EndConsole, ValidationError> {
    bounded("reason", &message.reason, 1, REASON_BYTES_MAX)?;
    Ok(EndConsole {
        by,
        person,
        only: None,
        reason: message.reason.clone(),
    })
}

pub fn credentials_page(
    message: &proto::CredentialsListRequest,
) -> Result<Page<CredentialPlace>, ValidationError> {
    pagination::parse(message.page_size, &message.page_token, |token| {
        let (organization, id) = token.split_once('/')?;
        Some((
            OrganizationId::parse(organization).ok()?,
            CredentialId::parse(id).ok()?,
        ))
    })
}

pub fn credential(id: &CredentialId, credential: &Credential) -> proto::Credential {
    let holder = &credential.holder;
    let is_sidecar = holder.name.contains("/sidecar/");
    proto::Credential {
        key_id: id.as_str().to_owned(),
        identity: holder.name.clone(),
        agents: holder
            .agents
            .iter()
            .filter(|_| is_sidecar)
            .map(ToString::to_string)
            .collect(),
        issued_by: credential.issued_by.clone(),
        issued_at_ns: nanoseconds(credential.issued_at),
        expires_at_ns: nanoseconds(credential.expires_at),
    }
}

// --- the cluster ------------------------------------------------------------------------------------

pub fn retire_key(
    message: &proto::ClusterRetireKeyRequest,
    by: Principal,
) -> Result<RetireKey, ValidationError> {
    label("key_id", &message.key_id, 1, INCIDENT_ID_BYTES_MAX)?;
    justification(&message.justification)?;
    let request = required_request(&message.request_id, || {
        Fingerprint::of("retire_key")
            .text(&message.key_id)
            .text(&message.justification)
    })?;
    Ok(RetireKey {
        by,
        key_id: message.key_id.clone(),
        justification: message.justification.clone(),
        request,
    })
}

/// Reads the reason of a change that cannot be taken back.
pub fn justification(text: &str) -> Result<(), ValidationError> {
    bounded("justification", text, 1, REASON_BYTES_MAX)
}

fn scope(field: &'static str, text: &str) -> Result<Scope, ValidationError> {
    parsed(field, text)
}

fn parsed<T: FromStr<Err = InvalidScope>>(field: &'static str, text: &str) -> Result<T, ValidationError> {
    text.parse()
        .map_err(|error: InvalidScope| ValidationError::new(field, error.to_string()))
}
