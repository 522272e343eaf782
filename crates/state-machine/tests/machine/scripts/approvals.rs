//! Script commands for approvals and console sessions, and simulated results of policy rules.
//!
//! A session's guard path lists the guards that apply to it, outermost first. An approval's info
//! digest is the hash of the details that the approver reviews.

use goldenscript::ArgumentConsumer;
use haltgate_decision::policy::{Denied, Matched};
use haltgate_decision::{ApprovalId, CredentialId, Digest, OrganizationId, RuleId, SessionId};
use haltgate_state_machine::Command;
use haltgate_state_machine::command::{
    ApprovalDecision, Decide, OpenConsole, Principal, RuleFacts, SignOut, Successor, TouchConsoleSession,
};
use haltgate_state_machine::row::{Key, Row};

use super::Script;
use super::parse::{ScriptError, flag, number, request, required};

impl Script {
    /// Builds the policy rule results that a node would attach to a call.
    ///
    /// Example arguments: `rules=current deny=no-b/trips ask=big cost_rule=0.5`. They apply to the
    /// innermost guard of the session. `root_denies` is like `deny`, but applies to the outermost
    /// guard.
    pub fn rule_facts(
        &self,
        args: &mut ArgumentConsumer<'_>,
        session: &SessionId,
    ) -> Result<Option<RuleFacts>, ScriptError> {
        let Some(rules_version) = args.take_key("rules") else {
            return Ok(None);
        };
        let Some(Row::Session(row)) = self.rows.get(&Key::Session(session.clone())) else {
            return Err("`rules` requires an existing session".into());
        };
        let guard_path = haltgate_state_machine::GuardPath::for_session(&self.rows, row)?;
        // Any value other than `current` simulates results for guards that have since changed.
        let policy_digest = match rules_version {
            "current" => guard_path.digest(),
            _ => Digest::sha256(rules_version.as_bytes()),
        };
        let mut matched = vec![Matched::default(); guard_path.guards().len()];
        let denied = |rule: &str| -> Result<Denied, ScriptError> {
            let (rule, trips) = rule
                .strip_suffix("/trips")
                .map_or((rule, false), |rule| (rule, true));
            let rule = RuleId::parse(rule)?;
            Ok(Denied { rule, trips })
        };
        let outermost = matched.first_mut().ok_or("the guard path is empty")?;
        outermost.denied = args.take_key("root_denies").map(denied).transpose()?;
        let innermost = matched.last_mut().ok_or("the guard path is empty")?;
        if let Some(rule) = args.take_key("deny") {
            innermost.denied = Some(denied(rule)?);
        }
        innermost.approval_rule = args.take_key("ask").map(RuleId::parse).transpose()?;
        innermost.cost = args.take_key("cost_rule").map(str::parse).transpose()?;
        innermost.params_needed = flag(args, "needs_params")?;
        Ok(Some(RuleFacts {
            policy_digest,
            matched,
            inspected: None,
            amounts: None,
        }))
    }

    /// Parses an approver's decision, such as `approve 1`. The command carries the approval's
    /// current info digest, unless the line specifies `info=`.
    pub fn decide(&self, name: &str, args: &mut ArgumentConsumer<'_>) -> Result<Command, ScriptError> {
        let approval = self.approval(args.next_pos().unwrap_or("1"))?;
        let current_digest = match self.rows.get(&Key::Approval(approval.clone())) {
            Some(Row::Approval(row)) => row.info_digest,
            _ => Digest::sha256(b"nothing"),
        };
        // `by=` is either an agent's full identity or the organization of the approver.
        let by = match args.take_key("by") {
            Some(agent) if agent.contains("/agent/") => self.agent_named(agent)?,
            organization => Principal {
                name: format!("org/{}/approver/ada", organization.unwrap_or("acme")),
                organization: Some(OrganizationId::parse(organization.unwrap_or("acme"))?),
                agents: Vec::new(),
                credential: None,
                certificate_keys: args.take_key("certificate").map(|key| vec![key.to_owned()]),
                proxy: None,
                attribution: None,
                issuer: None,
            },
        };
        let decision = match name {
            "approve" => ApprovalDecision::Approve,
            "reject" => ApprovalDecision::Reject,
            "defer" => ApprovalDecision::Defer,
            "escalate" => ApprovalDecision::Escalate,
            // The remaining command is `modify`, which approves a call with edited parameters.
            _ => {
                let params = args.take_key("params").unwrap_or("{}").as_bytes().to_vec();
                ApprovalDecision::Modify(Successor {
                    call_number: number(args, "n", 0)?,
                    nonce: number(args, "nonce", 0)?,
                    digest: haltgate_decision::params::inspect(&params)
                        .digest
                        .ok_or("params are malformed")?,
                    request: None,
                })
            }
        };
        Ok(Command::Decide(Decide {
            by,
            approval,
            decision,
            info_digest: args
                .take_key("info")
                .map_or(current_digest, |text| Digest::sha256(text.as_bytes())),
            note: args.take_key("note").unwrap_or("").to_owned(),
            request: required(request(args)?, &format!("{name}{}", self.index)),
        }))
    }

    /// Resolves an approval's number in the script, or a literal approval ID.
    pub fn approval(&self, number: &str) -> Result<ApprovalId, ScriptError> {
        let number: usize = match number.parse() {
            Ok(number) => number,
            Err(_) => return Ok(ApprovalId::parse(number)?),
        };
        let id = number.checked_sub(1).and_then(|index| self.approvals.get(index));
        id.cloned()
            .ok_or_else(|| format!("approval {number} does not exist").into())
    }
}

/// Parses a console command:
///
/// - `console-link l1` creates a sign-in link.
/// - `console-open b1 credential=l1` uses the link to open a console session.
/// - `console-touch b1` records activity in the session.
/// - `console-end credential=b1` ends the session. Without `credential`, it ends all of the user's
///   sessions.
pub fn console_command(name: &str, args: &mut ArgumentConsumer<'_>) -> Result<Command, ScriptError> {
    let operator = |organization: &str| -> Result<Principal, ScriptError> {
        Ok(Principal {
            name: format!("org/{organization}/operator/olga"),
            organization: Some(OrganizationId::parse(organization)?),
            agents: Vec::new(),
            credential: None,
            certificate_keys: None,
            proxy: None,
            attribution: None,
            issuer: None,
        })
    };
    let user_organization = args.take_key("user_org").unwrap_or("acme");
    let by = Principal {
        credential: args.take_key("credential").map(CredentialId::parse).transpose()?,
        certificate_keys: args.take_key("certificate").map(|key| vec![key.to_owned()]),
        ..operator(args.take_key("by").unwrap_or(user_organization))?
    };
    let mut id = || -> Result<CredentialId, ScriptError> {
        Ok(CredentialId::parse(
            args.next_pos().ok_or("missing console session ID")?,
        )?)
    };
    Ok(match name {
        "console-touch" => Command::TouchConsoleSession(TouchConsoleSession { id: id()? }),
        "console-end" => Command::SignOut(SignOut {
            only: by.credential.clone(),
            by,
            user: operator(user_organization)?,
            reason: "left".to_owned(),
        }),
        _ => Command::OpenConsole(OpenConsole {
            by,
            id: id()?,
            secret: Digest::sha256(b"secret"),
            until: None,
        }),
    })
}
