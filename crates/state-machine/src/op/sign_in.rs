//! Signs [users](crate::row::user) in, and suspends them.
//!
//! INVARIANT: a sign-in writes only users and credentials. Sessions, balances and stops belong to
//! the user's name, so only an admin can give an account another name.

use std::collections::BTreeSet;

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::Timestamp;
use haltgate_decision::identity::{member_identity, role_identity};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{SignIn, SignInPurpose, SuspendUser};
use crate::credential_check::is_issuer_current;
use crate::row::issuer::LoginSettings;
use crate::row::login::{
    CONSOLE_LINK_TTL, CONSOLE_SESSION_TTL, ConsoleSession, LOGIN_IDLE_TIMEOUT, LoginRequest, Refresh,
    SavedLogin,
};
use crate::row::refusal::{AccessError, PreconditionError, Refusal};
use crate::row::reply::{Issued, Reply};
use crate::row::user::{EARLIER_TEAMS_MAX, USERS_MAX};
use crate::row::{Credential, Fault, Issuer, IssuerState, Read as _, Record, Revoked, Subject, Timer, User};
use crate::step::{credential, pending_actions, revocation, user};

/// Records a sign-in, and creates or renews its login.
pub(crate) fn apply(ctx: &mut ApplyContext<'_>, command: &SignIn) -> ApplyResult {
    let name = &command.issuer.name;
    let state = ctx.find::<IssuerState>(name)?;
    let mut state =
        state.ok_or_else(|| Refusal::PermissionDenied(AccessError::IssuerDeleted(name.clone())))?;
    if state.revision != command.issuer.revision {
        return Err(Refusal::Busy.into());
    }
    let issuer = ctx.require::<Issuer>(name)?.row;
    let exceeds_issuer = || AccessError::ExceedsIssuer(name.clone());
    let login = issuer
        .login
        .as_ref()
        .ok_or_else(|| Refusal::PermissionDenied(exceeds_issuer()))?;
    let subject = Subject::id(&issuer.url, &command.subject);
    let pinned = match ctx.rows.get::<Subject>(&subject)? {
        Some(pin) => Some(ctx.require::<User>(&pin.user)?.row),
        None => None,
    };
    let mut new = User {
        name_template: issuer.user.clone(),
        ..resolve(ctx, command, login, subject)
    };
    let can_grant = |role: &String| login.roles.iter().any(|rule| rule.role == *role);
    if !issuer.permits_organization(&command.organization) || !command.roles.iter().all(can_grant) {
        return Err(ctx.permission_denied(&new.member(), exceeds_issuer()));
    }
    let old = ctx.rows.get::<User>(&new.id())?;
    if !may_have_name(ctx, command, login, &new, old.as_ref())? {
        return Err(ctx.permission_denied(&new.member(), AccessError::NameTaken(new.id())));
    }
    let earlier = Vec::from_iter(pinned.iter().chain(&old));
    if let Some(previous) = earlier.last() {
        keep_history(previous, &mut new);
    }
    if login.roles.is_empty() {
        check_no_issuer_with_roles(ctx, &earlier, &new)?;
    }
    apply_revocations(ctx, &earlier, &mut new)?;
    // Refuse a changed name unless an admin has caused it. Accepting it would bypass halts on the old
    // name, and ignoring it would bypass halts on the new one.
    if let Some(pinned) = pinned.as_ref().filter(|pinned| pinned.name != new.name)
        && !login.names.contains_key(&command.subject)
        && (pinned.issuer.name != *name || pinned.name_template == new.name_template)
    {
        let error = AccessError::Renamed(new.name.to_string(), pinned.name.to_string());
        return Err(ctx.permission_denied(&pinned.member(), error));
    }
    let existing = ctx.find::<Credential>(&command.id)?;
    let existing = existing.filter(|found| found.secret == command.secret && found.holder.name == new.id());
    let previous = match (existing, command.purpose) {
        (existing, SignInPurpose::Renewal) => {
            let is_same_account = old.as_ref().is_some_and(|old| old.subject_id == new.subject_id);
            let is_renewable = |found: &Record<Credential>| {
                let origin = found.user.as_ref().filter(|_| found.saved_login.is_some());
                origin.is_some_and(|origin| {
                    origin.issuer.name == *name && origin.issuer.revision >= state.first_trusted_revision
                })
            };
            let Some(found) = existing.filter(|found| is_same_account && is_renewable(found)) else {
                return Err(
                    ctx.permission_denied(&new.member(), AccessError::OtherAccount(new.name.to_string()))
                );
            };
            credential::remove(ctx, found.clone())?;
            found.row.saved_login.map(|saved| *saved)
        }
        // The command is retried with the same ID if its reply was lost.
        (Some(existing), _) => {
            return Ok(Reply::Issued(Issued {
                id: command.id.clone(),
                expires_at: existing.expires_at,
                position: ctx.position(0),
            }));
        }
        (None, _) => {
            credential::check_unused(ctx, &command.id)?;
            None
        }
    };
    match &old {
        Some(old) => update_credentials(ctx, old, &new)?,
        None if state.users >= USERS_MAX => {
            return Err(PreconditionError::TooManyUsers(name.clone(), USERS_MAX).into());
        }
        None => {
            state.users = state.users.saturating_add(1);
            ctx.save(state);
        }
    }
    pin(ctx, pinned, old, &new)?;
    user::save(ctx, new.clone())?;
    Ok(Reply::Issued(save_login(
        ctx,
        command,
        login,
        &new,
        previous.unwrap_or_default(),
    )?))
}

/// Returns the user that results from a sign-in.
fn resolve(ctx: &ApplyContext<'_>, command: &SignIn, login: &LoginSettings, subject_id: String) -> User {
    let name = login.names.get(&command.subject).unwrap_or(&command.name);
    let organization = &command.organization;
    let roles = command
        .roles
        .iter()
        .map(|role| role_identity(organization, role, name));
    User {
        organization: organization.clone(),
        name: name.clone(),
        issuer: command.issuer.clone(),
        subject_id,
        agent: command.agent.clone(),
        tags: command.tags.clone(),
        name_template: None,
        team: command.team.clone(),
        identities: std::iter::once(member_identity(organization, name))
            .chain(roles)
            .collect(),
        signed_in_at: ctx.now(),
        sign_in_due: Some(ctx.now().plus(login.sign_in_interval)),
        removed_identities: BTreeSet::new(),
        daily_sessions: (0, 0),
        earlier_teams: Vec::new(),
    }
}

/// Keeps the part of a user's previous record that signing in must not reset.
fn keep_history(previous: &User, new: &mut User) {
    new.daily_sessions = previous.daily_sessions;
    new.earlier_teams = previous
        .team
        .iter()
        .chain(&previous.earlier_teams)
        .filter(|team| new.team.as_ref() != Some(*team))
        .take(EARLIER_TEAMS_MAX)
        .cloned()
        .collect();
}

/// Returns whether the subject may have the name of `new`, which `old` has now.
fn may_have_name(
    ctx: &ApplyContext<'_>,
    command: &SignIn,
    login: &LoginSettings,
    new: &User,
    old: Option<&User>,
) -> Result<bool, Fault> {
    if let Some((subject, _)) = login.names.iter().find(|(_, name)| **name == new.name) {
        return Ok(*subject == command.subject);
    }
    let Some(old) = old.filter(|old| old.subject_id != new.subject_id) else {
        return Ok(true);
    };
    // After a move to another identity provider, everyone has a new subject.
    for name in [&old.issuer.name, &new.issuer.name] {
        if ctx
            .rows
            .get::<Issuer>(name)?
            .is_some_and(|issuer| old.subject_id.starts_with(&Subject::prefix(&issuer.url)))
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Refuses to change the users of an issuer that grants roles. One admin can add an issuer without
/// roles, and could otherwise rename those users with it.
fn check_no_issuer_with_roles(ctx: &mut ApplyContext<'_>, earlier: &[&User], new: &User) -> ApplyResult<()> {
    for name in earlier
        .iter()
        .map(|user| &user.issuer.name)
        .filter(|name| **name != new.issuer.name)
    {
        if ctx
            .rows
            .get::<Issuer>(name)?
            .is_some_and(|issuer| !issuer.roles().is_empty())
        {
            return Err(ctx.permission_denied(&new.member(), AccessError::OtherIssuer(name.clone())));
        }
    }
    Ok(())
}

/// Refuses a revoked user. Earlier identities count too, so that leaving a group does not help.
///
/// INVARIANT: an organization's revocation never blocks a cluster-wide role. The user signs in
/// without any identity in the organization instead.
fn apply_revocations(ctx: &mut ApplyContext<'_>, earlier: &[&User], new: &mut User) -> ApplyResult<()> {
    let mut identities = new.identities.clone();
    for user in earlier {
        identities.extend(user.revocation_keys());
    }
    for identity in identities {
        let Some(revoked) = ctx.rows.get::<Revoked>(&identity)? else {
            continue;
        };
        if revoked.owner() >= new.owner() {
            return Err(ctx.permission_denied(&new.member(), AccessError::UserRevoked(identity)));
        }
        new.keep_only_cluster_roles();
        new.removed_identities.insert(identity);
    }
    Ok(())
}

/// Ends the credentials that must not outlive a sign-in, and moves personal keys to the user's new
/// team and tags. A key stays with the issuer that created it, so that deleting the issuer ends it.
///
/// INVARIANT: a credential never gets the roles from a sign-in with another subject or issuer.
fn update_credentials(ctx: &mut ApplyContext<'_>, old: &User, new: &User) -> Result<(), Fault> {
    let mut outdated = Vec::new();
    for origin in user::credentials(ctx, &new.id())?
        .into_iter()
        .filter_map(|found| found.row.user)
    {
        let state = ctx.rows.get::<IssuerState>(&origin.issuer.name)?;
        if state.is_none_or(|state| origin.issuer.revision < state.first_trusted_revision) {
            outdated.push(Some(origin));
        }
    }
    user::end_credentials(ctx, &new.id(), |found| {
        let ends_kind = if found.is_personal_key() {
            !new.is_member()
        } else {
            old.issuer.name != new.issuer.name
        };
        ends_kind || old.subject_id != new.subject_id || outdated.contains(&found.user)
    })?;
    if old.key_holder() != new.key_holder() {
        for mut key in user::credentials(ctx, &new.id())?
            .into_iter()
            .filter(|found| found.is_personal_key())
        {
            key.holder = new.key_holder();
            ctx.save(key);
        }
    }
    Ok(())
}

/// Pins the subject to `new`, so that each subject has one user and each user one subject.
fn pin(ctx: &mut ApplyContext<'_>, pinned: Option<User>, old: Option<User>, new: &User) -> Result<(), Fault> {
    if let Some(mut previous) = pinned.filter(|pinned| pinned.id() != new.id()) {
        user::end_credentials(ctx, &previous.id(), |_| true)?;
        previous.identities = vec![previous.id()];
        user::save(ctx, previous)?;
    }
    if let Some(old) = old.filter(|old| old.subject_id != new.subject_id)
        && ctx
            .rows
            .get::<Subject>(&old.subject_id)?
            .is_some_and(|pin| pin.user == new.id())
    {
        ctx.remove::<Subject>(&old.subject_id);
    }
    ctx.save(Record::new(new.subject_id.clone(), Subject { user: new.id() }));
    Ok(())
}

/// Stores the login of a sign-in, and consumes its request. `saved` is the state before a renewal.
fn save_login(
    ctx: &mut ApplyContext<'_>,
    command: &SignIn,
    settings: &LoginSettings,
    user: &User,
    mut saved: SavedLogin,
) -> Result<Issued, Fault> {
    let (now, interval, mut reason) = (ctx.now(), settings.sign_in_interval, String::new());
    if let Some(code) = &command.request
        && let Some(request) = ctx.rows.get::<LoginRequest>(code)?
    {
        ctx.cancel(request.expires_at, Timer::LoginRequestExpiry(code.clone()));
        ctx.remove::<LoginRequest>(code);
        let purpose = request.action.as_ref().map_or("a login", |action| &action.method);
        reason = format!("confirmed {purpose} for {}", request.address);
        saved.confirmed = request.action.map(|action| (now, action.digest));
    }
    if let Some(token) = &command.refresh_token {
        saved.refresh = Some(Refresh {
            encrypted_token: token.clone(),
            refreshed_at: now,
            attempted_at: Timestamp::ZERO,
            claim: None,
        });
    }
    let is_for_console = command.purpose == SignInPurpose::Console;
    let expires_at = now.plus(match saved.refresh {
        Some(_) => LOGIN_IDLE_TIMEOUT.max(interval),
        None if is_for_console => CONSOLE_LINK_TTL.min(interval),
        None => interval,
    });
    let login = Credential {
        console: is_for_console.then(|| ConsoleSession {
            revocation_keys: Vec::new(),
            until: now.plus(CONSOLE_SESSION_TTL.min(interval)),
            is_link: true,
        }),
        saved_login: (!is_for_console).then(|| Box::new(saved)),
        ..user::new_credential(ctx, user, user.member(), command.secret, expires_at)
    };
    credential::insert(ctx, &command.id, login)?;
    let sequence = ctx.record(Entry {
        detail: Detail::SignedIn {
            id: command.id.to_string(),
            issuer: command.issuer.name.to_string(),
            subject: command.subject.clone(),
            identities: user.identities.clone(),
        },
        reason,
        ..entry(ctx, Kind::SignedIn, user)
    });
    Ok(Issued {
        id: command.id.clone(),
        expires_at,
        position: ctx.position(sequence),
    })
}

/// Suspends a user that the issuer no longer permits. Repeating this command has no effect.
pub(crate) fn suspend(ctx: &mut ApplyContext<'_>, command: &SuspendUser) -> ApplyResult {
    let mut sequence = 0;
    if is_issuer_current(&*ctx.rows, &command.issuer)?
        && let Some(issuer) = ctx.rows.get::<Issuer>(&command.issuer.name)?
        && let Some(pin) = ctx
            .rows
            .get::<Subject>(&Subject::id(&issuer.url, &command.subject))?
        && let Some(user) = ctx.rows.get::<User>(&pin.user)?
        && user.issuer.name == command.issuer.name
        && user.sign_in_due.is_some()
    {
        user::suspend(ctx, &pin.user)?;
        revocation::cancel_pending_actions(ctx, &pending_actions::user_key(&pin.user))?;
        sequence = ctx.record(Entry {
            reason: "the claims no longer satisfy the issuer".to_owned(),
            ..entry(ctx, Kind::SignedOut, &user)
        });
    }
    Ok(Reply::Done(ctx.position(sequence)))
}

fn entry(ctx: &ApplyContext<'_>, kind: Kind, user: &User) -> Entry {
    Entry {
        operator_id: user.id(),
        organization_id: user.organization.to_string(),
        attribution: user.key_holder().attribution().to_text(),
        ..ctx.entry(kind)
    }
}
