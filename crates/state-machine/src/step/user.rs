//! Stores [users](crate::row::user), and creates and ends their credentials.

use haltgate_decision::identity::{member_identity, parse_user};
use haltgate_decision::{Digest, Timestamp};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{Command, Delegate, PreExec};
use crate::principal::{Principal, SessionOwner};
use crate::row::key::key_index_range;
use crate::row::refusal::PreconditionError;
use crate::row::user::{DAILY_SESSIONS_MAX, UserCredential};
use crate::row::{Credential, Fault, Key, Read as _, Record, Session, User};
use crate::scope::{RunId, Scope};
use crate::step::credential;

/// Returns the user whose login the caller presented, if it did.
pub(crate) fn of_caller(ctx: &ApplyContext<'_>, by: &Principal) -> Result<Option<User>, Fault> {
    ctx.rows
        .sign_in_of(by)?
        .map_or(Ok(None), |origin| ctx.rows.get(&origin.member))
}

/// Returns the member identity of the user for whom a sidecar starts new work, if it does.
pub(crate) fn member_for_sidecar_request(
    ctx: &ApplyContext<'_>,
    by: &Principal,
    command: &Command,
) -> Result<Option<String>, Fault> {
    let Some(organization) = by.organization.as_ref().filter(|_| by.is_sidecar()) else {
        return Ok(None);
    };
    let user = match command {
        Command::Register(register) => register.attribution().user.clone(),
        Command::PreExec(PreExec { session: id, .. }) | Command::Delegate(Delegate { parent: id, .. }) => {
            let session = ctx
                .rows
                .session(id)?
                .filter(|session| session.is_usable_by(id, by));
            session.and_then(|session| session.user().cloned())
        }
        _ => None,
    };
    Ok(user.map(|name| member_identity(organization, &name)))
}

/// Returns the users who have an identity. Only a cluster-wide identity can have several.
pub(crate) fn with_identity(ctx: &ApplyContext<'_>, identity: &str) -> Result<Vec<User>, Fault> {
    let [first, last] =
        [String::new(), char::MAX.to_string()].map(|member| Key::UserIndex(identity.to_owned(), member));
    let mut users = Vec::new();
    for (key, _) in ctx.scan(&first, &last, usize::MAX)? {
        if let Key::UserIndex(_, member) = key {
            users.push(ctx.require::<User>(&member)?.row);
        }
    }
    Ok(users)
}

/// Saves a user, and updates the index of identities.
pub(crate) fn save(ctx: &mut ApplyContext<'_>, user: User) -> Result<(), Fault> {
    let id = user.id();
    let old = ctx
        .rows
        .get::<User>(&id)?
        .map(|old| old.revocation_keys())
        .unwrap_or_default();
    let new = user.revocation_keys();
    if old != new {
        for identity in old {
            ctx.delete_key(Key::UserIndex(identity, id.clone()));
        }
        for identity in new {
            ctx.put_key(Key::UserIndex(identity, id.clone()));
        }
    }
    ctx.save(Record::new(id, user));
    Ok(())
}

/// Returns a user's logins and personal keys.
pub(crate) fn credentials(ctx: &ApplyContext<'_>, member: &str) -> Result<Vec<Record<Credential>>, Fault> {
    let organization = parse_user(member).and_then(|(organization, _)| organization);
    let mut all = credential::logins(ctx, member)?;
    all.extend(credential::in_index(
        ctx,
        key_index_range(organization.or(Some("")), Some(member)),
    )?);
    Ok(all)
}

/// Ends the selected credentials of a user permanently.
pub(crate) fn end_credentials(
    ctx: &mut ApplyContext<'_>,
    member: &str,
    is_selected: impl Fn(&Credential) -> bool,
) -> Result<(), Fault> {
    for found in credentials(ctx, member)?
        .into_iter()
        .filter(|found| is_selected(&found.row))
    {
        match found.is_personal_key() {
            true => credential::revoke(ctx, found)?,
            false => credential::remove(ctx, found)?,
        }
    }
    Ok(())
}

/// Ends a user's logins, and suspends personal keys until the next sign-in.
pub(crate) fn suspend(ctx: &mut ApplyContext<'_>, member: &str) -> Result<(), Fault> {
    let id = member.to_owned();
    let mut user = ctx.require::<User>(&id)?;
    user.sign_in_due = None;
    ctx.save(user);
    end_credentials(ctx, member, |found| !found.is_personal_key())
}

/// Refuses the session of a personal key if its run is halted under a
/// [name with a team](Session::run_id_with_team) that the user has left.
pub(crate) fn check_earlier_teams(ctx: &ApplyContext<'_>, session: &Session) -> ApplyResult<()> {
    if let Some(name) = session.is_personal.and(session.user())
        && let Some(run) = session.run_id()
        && let Some(user) = ctx
            .rows
            .get::<User>(&member_identity(&session.organization, name))?
    {
        // The two keys differ for a worker, which obeys the halts of both.
        let own_key = session.key.as_ref().filter(|key| **key != run.key);
        for key in own_key.into_iter().chain([&run.key]) {
            for team in &user.earlier_teams {
                let scope = Scope::Run(RunId {
                    owner: SessionOwner::new(Some(team.clone()), Some(name.clone())),
                    ..session.run_with_key(key.clone())
                });
                if ctx.rows.halts(&scope)?.is_engaged() {
                    return Err(PreconditionError::HaltedInEarlierTeam(scope.to_string()).into());
                }
            }
        }
    }
    Ok(())
}

/// Returns a new credential of a user.
pub(crate) fn new_credential(
    ctx: &ApplyContext<'_>,
    user: &User,
    holder: Principal,
    secret: Digest,
    expires_at: Timestamp,
) -> Credential {
    Credential {
        issued_by: user.id(),
        user: Some(Box::new(UserCredential {
            member: user.id(),
            issuer: user.issuer.clone(),
        })),
        ..Credential::new(holder, secret, ctx.now(), expires_at)
    }
}

/// Runs `open`, which opens a session. If the caller's credential is a personal key or was delegated
/// from one, the session counts toward [`DAILY_SESSIONS_MAX`].
pub(crate) fn with_session_quota<'t, T>(
    ctx: &mut ApplyContext<'t>,
    by: &Principal,
    open: impl FnOnce(&mut ApplyContext<'t>) -> ApplyResult<T>,
) -> ApplyResult<T> {
    let (mut next, mut origin) = (by.attribution().user.as_ref().and(by.credential.clone()), None);
    while let Some(id) = next {
        let found = ctx.require::<Credential>(&id)?.row;
        next = found.issuing_key().cloned();
        origin = found.user;
    }
    let Some(origin) = origin else { return open(ctx) };
    let mut user = ctx.require::<User>(&origin.member)?;
    let today = ctx.now().since(Timestamp::ZERO).secs() / 86_400;
    let (day, count) = user.daily_sessions;
    let count = if day == today { count } else { 0 };
    if count >= DAILY_SESSIONS_MAX {
        return Err(PreconditionError::TooManyDailySessions(DAILY_SESSIONS_MAX).into());
    }
    let opened = open(ctx)?;
    user.daily_sessions = (today, count.saturating_add(1));
    ctx.save(user);
    Ok(opened)
}
