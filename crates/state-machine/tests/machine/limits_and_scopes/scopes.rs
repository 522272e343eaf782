//! Tests the syntax of scope names, and which organizations and agents a principal may act for.

use haltgate_decision::identity::AgentPattern;
use haltgate_decision::{AgentId, OrganizationId};
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::{GuardScope, Scope, ScopeId};

#[test]
fn principal_acts_only_as_listed_agents_of_its_organization() {
    let exact = |name: &str| AgentPattern::Exact(AgentId::parse(name).unwrap());
    let prefix = |text: &str| AgentPattern::Prefix(text.to_owned());
    // Each row has the principal's organization and agent patterns, the organization and agent that
    // it tries to act as, and whether that is permitted.
    let rows = [
        (Some("acme"), vec![exact("bot-1")], "acme", "bot-1", true),
        (Some("acme"), vec![exact("bot-1")], "acme", "bot-10", false),
        (Some("acme"), vec![exact("bot-1")], "globex", "bot-1", false),
        (Some("acme"), vec![prefix("bot-")], "acme", "bot-10", true),
        (Some("acme"), vec![prefix("bot-")], "acme", "bo", false),
        (Some("acme"), vec![prefix("bot-")], "globex", "bot-1", false),
        (Some("acme"), vec![exact("a"), prefix("b")], "acme", "bot", true),
        (Some("acme"), vec![], "acme", "bot-1", false),
        // A cluster-wide role cannot act as any agent.
        (None, vec![], "acme", "bot-1", false),
        (None, vec![prefix("")], "acme", "bot-1", false),
    ];
    for (principal_org, agents, organization, agent, may_act) in rows {
        let principal = Principal {
            name: "someone".into(),
            organization: principal_org.map(|principal_org| OrganizationId::parse(principal_org).unwrap()),
            agents,
            credential: None,
            certificate_keys: None,
            proxy: None,
            attribution: None,
            issuer: None,
        };
        let (organization, agent) = (
            OrganizationId::parse(organization).unwrap(),
            AgentId::parse(agent).unwrap(),
        );
        assert_eq!(
            principal.may_act_as(&organization, &agent),
            may_act,
            "{principal:?} {agent}"
        );
        let may_access = principal_org.is_none_or(|principal_org| principal_org == organization.as_str());
        assert_eq!(
            principal.may_access(&organization),
            may_access,
            "{principal:?} {organization}"
        );
    }
}

#[test]
fn scope_and_guard_names_round_trip() {
    // Each row has a string and whether it is a valid scope, scope ID and guard scope.
    let rows = [
        ("global", true, false, false),
        ("default", false, false, true),
        ("org/acme", true, true, true),
        ("org/acme/agent/bot-1", true, true, true),
        ("session/ses_1", true, true, false),
        ("", false, false, false),
        ("Global", false, false, false),
        ("org", false, false, false),
        ("org/", false, false, false),
        ("org/.hidden", false, false, false),
        ("org/acme/", false, false, false),
        ("org/acme/agent", false, false, false),
        ("org/acme/agent/", false, false, false),
        ("org/acme/bot/bot-1", false, false, false),
        ("org/acme/agent/bot-1/x", false, false, false),
        ("org/acme agent", false, false, false),
        ("session/", false, false, false),
        ("session/a/b", false, false, false),
        ("/org/acme", false, false, false),
    ];
    for (text, scope, id, guard) in rows {
        let parsed = text.parse::<Scope>().map(|scope| scope.to_string());
        assert_eq!(parsed.as_deref().ok(), scope.then_some(text), "scope {text}");
        let parsed = text.parse::<ScopeId>().map(|id| id.to_string());
        assert_eq!(parsed.as_deref().ok(), id.then_some(text), "id {text}");
        let parsed = text.parse::<GuardScope>().map(|guard| guard.to_string());
        assert_eq!(parsed.as_deref().ok(), guard.then_some(text), "guard {text}");
    }
}
