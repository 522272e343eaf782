//! The guards a session runs under, and what they come to together: the tightest of each limit.

use decision::facts::Mode;
use decision::{AgentId, Digest, GuardId, NanoUsd, OrganizationId, ToolName};

use crate::row::{Account, Fault, Guard, Key, Read, Rows, Session, SharedGuard};
use crate::scope::{AccountId, GuardScope};

/// Guards on one path at most: a tree is no deeper.
pub const GUARD_DEPTH_MAX: usize = 16;

/// The guards above a session, outermost first, and the ceiling behind them; never empty.
#[derive(Debug, Clone)]
pub struct GuardPath {
    guards: Vec<(GuardScope, SharedGuard)>,
    effective: SharedGuard,
    /// Of those that enforce, where some only observe.
    enforced: Option<SharedGuard>,
    digest: Digest,
}

impl GuardPath {
    /// The path of a session as it is now.
    pub fn of(rows: &(impl Rows + ?Sized), session: &Session) -> Result<Self, Fault> {
        let path = Self::under(
            rows,
            &session.organization,
            &session.agent,
            session.guard.as_ref(),
        )?;
        if session.shared_session != Some(true) || path.effective.shared_session == Some(false) {
            return Ok(path);
        }
        Ok(Self {
            effective: path.effective.for_shared_session().into(),
            enforced: path.enforced.map(|guard| guard.for_shared_session().into()),
            ..path
        })
    }

    /// The agent's own guard (else the organization's, else the default), the tree that this one runs in, and the
    /// branch that the session named.
    pub fn under(
        rows: &(impl Rows + ?Sized),
        organization: &OrganizationId,
        agent: &AgentId,
        named: Option<&GuardId>,
    ) -> Result<Self, Fault> {
        let own = assigned(rows, organization, agent)?;
        // Whose account is looked at first is the agent's own guard's word, in whatever tree it runs.
        let (budget, scope) = (own.1.budget, own.1.budget_scope);
        let mut guards = branch(rows, organization, own.1.parent.as_ref())?;
        guards.push(own);
        for (scope, guard) in branch(rows, organization, named)? {
            if !guards.iter().any(|(known, _)| *known == scope) {
                guards.push((scope, guard));
            }
        }
        let ceiling = rows.guard(&GuardScope::Ceiling)?;
        let merged = |enforcing: bool| {
            if let ([(_, only)], None, false) = (guards.as_slice(), &ceiling, enforcing) {
                return only.clone();
            }
            let mut counted = guards
                .iter()
                .map(|(_, guard)| &**guard)
                .filter(|guard| !enforcing || guard.mode == Mode::Enforce);
            let mut sum = counted.next().cloned().unwrap_or_else(Guard::unlimited);
            counted.for_each(|guard| sum.tighten(guard));
            ceiling.iter().for_each(|ceiling| sum.stay_below(ceiling));
            (sum.budget, sum.budget_scope) = (budget, scope);
            sum.into()
        };
        let observing = guards.iter().any(|(_, guard)| guard.mode == Mode::Observe);
        let (effective, enforced) = (merged(false), observing.then(|| merged(true)));
        // The last of the path: lists, prices and rules of its own count beside the others'.
        guards.extend(ceiling.map(|ceiling| (GuardScope::Ceiling, ceiling)));
        Ok(Self {
            effective,
            enforced,
            digest: digest_of(&guards),
            guards,
        })
    }

    /// What all guards come to.
    pub fn effective(&self) -> &Guard {
        &self.effective
    }

    /// What the enforcing guards come to, where some only observe.
    pub fn enforced(&self) -> Option<&Guard> {
        self.enforced.as_deref()
    }

    /// What may trip a session: the enforcing guards alone.
    pub fn tripping(&self) -> &Guard {
        self.enforced().unwrap_or(&self.effective)
    }

    /// Says whether the guard enforces that has the account which R5 looks at.
    pub fn enforces_own_account(&self) -> bool {
        self.guards
            .iter()
            .filter(|(scope, _)| scope.named().is_none())
            .all(|(_, guard)| guard.mode == Mode::Enforce)
    }

    /// The provider's guard above all others, where one was put.
    pub fn ceiling(&self) -> Option<&Guard> {
        let (scope, last) = self.guards.last()?;
        (*scope == GuardScope::Ceiling).then_some(last)
    }

    /// The guards themselves, outermost first.
    pub fn guards(&self) -> &[(GuardScope, SharedGuard)] {
        &self.guards
    }

    /// The same with their places, from the ceiling down.
    pub(crate) fn downwards(&self) -> impl Iterator<Item = (usize, &Guard)> {
        let below = self.guards.len() - usize::from(self.ceiling().is_some());
        let all = self.guards.iter().map(|(_, guard)| &**guard).enumerate();
        all.clone().skip(below).chain(all.take(below))
    }

    pub fn has_rules(&self) -> bool {
        self.guards.iter().any(|(_, guard)| !guard.rules.is_empty())
    }

    /// Says whether calls are inspected.
    pub fn reads_content(&self) -> bool {
        self.guards.iter().any(|(_, guard)| guard.reads_content())
    }

    /// What a call is expected to cost: what it names, else the dearest price of its tool, else the default.
    pub(crate) fn price(&self, tool: &ToolName, named: Option<NanoUsd>) -> NanoUsd {
        let listed = || {
            self.guards
                .iter()
                .filter_map(|(_, guard)| guard.prices.of_tool(tool))
                .max()
        };
        named.or_else(listed).unwrap_or(self.effective.default_cost)
    }

    /// The named guards above the session, outermost first.
    pub fn named(&self) -> impl DoubleEndedIterator<Item = (&GuardId, &Guard)> {
        self.guards
            .iter()
            .filter_map(|(scope, guard)| Some((scope.named()?, &**guard)))
    }

    /// An account, or the slice of it that pays in its place on this path.
    pub(crate) fn payer(
        &self,
        rows: &(impl Rows + ?Sized),
        id: &AccountId,
    ) -> Result<Option<Account>, Fault> {
        let account = rows.account(id)?;
        let has_slices = account.as_ref().is_some_and(|account| account.allocated.is_some());
        if let Some(of) = id.organization().filter(|_| has_slices) {
            for (guard, _) in self.named().rev() {
                let below = rows.account(&AccountId::Guard(of.clone(), guard.clone()))?;
                if below
                    .iter()
                    .flat_map(|below| &below.allocation)
                    .any(|allocation| allocation.of == *id)
                {
                    return Ok(below);
                }
            }
        }
        Ok(account)
    }

    /// Says whether a guard is above the session.
    pub fn has(&self, id: &str) -> bool {
        self.named().any(|(named, _)| named.as_str() == id)
    }

    /// P2: every guard allows the tool, or every one that enforces.
    pub fn allows(&self, tool: &ToolName, enforcing: bool) -> bool {
        self.guards
            .iter()
            .filter(|(_, guard)| !enforcing || guard.mode == Mode::Enforce)
            .all(|(_, guard)| guard.allows(tool))
    }

    /// Of what all these guards say; whatever was derived under another digest does not hold.
    pub fn digest(&self) -> Digest {
        self.digest
    }
}

fn digest_of(guards: &[(GuardScope, SharedGuard)]) -> Digest {
    match guards {
        [(_, only)] => only.digest(),
        many => Digest::sha256_all(many.iter().map(|(_, guard)| guard.digest())),
    }
}

/// The guard that an operator gave the agent: its own, else its organization's, else the default, whole.
pub(crate) fn assigned(
    rows: &(impl Rows + ?Sized),
    organization: &OrganizationId,
    agent: &AgentId,
) -> Result<(GuardScope, SharedGuard), Fault> {
    let scopes = [
        GuardScope::Agent(organization.clone(), agent.clone()),
        GuardScope::Organization(organization.clone()),
        GuardScope::Default,
    ];
    for scope in scopes {
        if let Some(guard) = rows.guard(&scope)? {
            return Ok((scope, guard));
        }
    }
    Err(Fault::Missing(Key::Guard(GuardScope::Default)))
}

/// A named guard and all above it, outermost first; empty where none is named.
pub(crate) fn branch(
    rows: &(impl Rows + ?Sized),
    organization: &OrganizationId,
    named: Option<&GuardId>,
) -> Result<Vec<(GuardScope, SharedGuard)>, Fault> {
    let mut branch = Vec::new();
    let mut next = named.cloned();
    while let Some(id) = next.take() {
        let scope = GuardScope::Named(organization.clone(), id);
        let key = Key::Guard(scope.clone());
        // INVARIANT: parents are there before their children, never change, and no path is deeper than this.
        if branch.len() >= GUARD_DEPTH_MAX {
            return Err(Fault::Missing(key));
        }
        let guard = rows.guard(&scope)?.ok_or(Fault::Missing(key))?;
        next.clone_from(&guard.parent);
        branch.push((scope, guard));
    }
    branch.reverse();
    Ok(branch)
}
