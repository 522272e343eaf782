//! Tests of parsing and validating the configuration file and its environment overrides.

use std::collections::BTreeSet;
use std::path::Path;

use haltgate_decision::NanoUsd;

use super::{Config, ConfigError, SECTIONS};

const MINIMAL: &str = r#"
[node]
id = 1
data_dir = "data"
[tls]
ca = "ca.pem"
cert = "/etc/node.pem"
key = "node.key"
"#;

fn read(text: &str, variables: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let variables: Vec<_> = variables
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect();
    Config::parse(
        text,
        Path::new("/etc/haltgate/node.toml"),
        Path::new("/etc/haltgate"),
        variables.into_iter(),
    )
}

#[test]
fn minimal_file_uses_defaults() {
    let config = read(MINIMAL, &[]).unwrap();
    assert_eq!(config.node.data_dir, Path::new("/etc/haltgate/data"));
    assert_eq!(config.tls.cert, Path::new("/etc/node.pem"));
    assert_eq!(config.signing_key(), Path::new("/etc/haltgate/data/audit.key"));
    assert_eq!(config.limits.calls_per_second_per_session, 0);
    assert_eq!(
        config.default_guard().unwrap(),
        haltgate_state_machine::Guard::default()
    );
    assert_eq!(config.member().client, "0.0.0.0:9000");
    assert_eq!(config.members().len(), 1);
    assert!(!config.is_bootstrap_node());
}

#[test]
fn errors_name_the_invalid_key() {
    let members = "\n[cluster]\nmembers = [{ id = 1, peer = \"a:1\", grpc = \"a:2\" }, { id = 2, peer = \"b:1\", grpc = \"b:2\" }]";
    // Each row has an invalid file and a text that its error message must contain.
    let rows = [
        (String::new(), "node"),
        (
            format!("{MINIMAL}\n[guard]\naccess.owners = [\"approver/ada\"]"),
            "only on a named guard",
        ),
        (MINIMAL.replace("id = 1", ""), "id"),
        (MINIMAL.replace("id = 1", "id = 0"), "node.id"),
        (MINIMAL.replace("id = 1", "id = -1"), "id"),
        (MINIMAL.replace("id = 1", "id = \"one\""), "id"),
        (MINIMAL.replace("id = 1", "id = 1\nidd = 1"), "idd"),
        (format!("{MINIMAL}\n[nodes]\nid = 1"), "nodes"),
        (
            format!("{MINIMAL}\n[limits]\ncalls_per_second = 5"),
            "calls_per_second",
        ),
        (format!("{MINIMAL}\n[limits]\nin_flight = 0"), "limits"),
        (
            format!("{MINIMAL}\n[limits]\nconnections = 15"),
            "limits.connections",
        ),
        (
            format!("{MINIMAL}\n[limits]\nconnections = 10"),
            "limits.connections",
        ),
        (
            format!("{MINIMAL}\n[limits]\ndeadline_ms = 0"),
            "limits.deadline_ms",
        ),
        (format!("{MINIMAL}\n[traces]\nratio = nan"), "traces.ratio"),
        (
            format!("{MINIMAL}\n[traces]\nendpoint = \"https://a:4317\""),
            "traces.endpoint",
        ),
        (format!("{MINIMAL}\n[listen]\ngrpc = \"localhost:9000\""), "grpc"),
        (
            format!("{MINIMAL}\n[listen]\nhttps = \"localhost:8443\""),
            "https",
        ),
        (format!("{MINIMAL}\n[tls]\nca = \"x\""), "tls"),
        (
            MINIMAL.replace("[tls]", "[tls]\ntrust_domain = \"a/b\""),
            "tls.trust_domain",
        ),
        (
            format!("{MINIMAL}\n[cluster]\nbootstrap = true"),
            "cluster.bootstrap",
        ),
        (
            format!("{MINIMAL}{members}").replace("id = 2", "id = 1"),
            "cluster.members",
        ),
        (
            format!("{MINIMAL}{members}").replace("{ id = 1,", "{ id = 3,"),
            "cluster.members",
        ),
        (
            format!("{MINIMAL}{members}").replace("grpc = \"a:2\"", "grpc = \"a:2\", role = \"x\""),
            "role",
        ),
        (
            format!("{MINIMAL}\n[timing]\nheartbeat_ms = 0"),
            "timing.heartbeat_ms",
        ),
        (
            format!("{MINIMAL}\n[timing]\nheartbeat_ms = 600"),
            "timing.heartbeat_ms",
        ),
        (
            format!("{MINIMAL}\n[timing]\nelection_max_ms = 1000"),
            "timing.election_max_ms",
        ),
        (format!("{MINIMAL}\n[log]\nformat = \"xml\""), "format"),
        (format!("{MINIMAL}\n[guard]\nbudget = 5.0"), "budget"),
        (format!("{MINIMAL}\n[guard]\nbudget_usd = -1.0"), "budget_usd"),
        (format!("{MINIMAL}\n[guard]\nbudget_usd = nan"), "budget_usd"),
        (format!("{MINIMAL}\n[guard]\nbudget_usd = 1e-10"), "budget_usd"),
        (
            format!("{MINIMAL}\n[guard]\napprovals.hitl_mode = \"sometimes\""),
            "hitl_mode",
        ),
        (
            format!("{MINIMAL}\n[guard]\nusage.window_max_calls = 5"),
            "window_duration_s",
        ),
        (
            format!("{MINIMAL}\n[guard.breakers]\nname_streak = 65"),
            "breakers.name_streak",
        ),
        (
            format!("{MINIMAL}\n[[guard.rules]]\nid = \"error\""),
            "rules[0].id",
        ),
        (format!("{MINIMAL}\n[guard]\nversion = 1"), "version"),
        (
            format!("{MINIMAL}\n[guard]\naccess.parent_guard_id = \"root\""),
            "parent_guard_id",
        ),
        (format!("{MINIMAL}\nnot toml"), "node.toml"),
    ];
    for (text, expected) in rows {
        let error = read(&text, &[]).map(drop).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}\n{text}");
    }
}

#[test]
fn guard_variable_includes_the_table_of_its_key() {
    let variables = [
        ("HALTGATE_GUARD_BREAKERS_LATCH_SCOPE", "agent"),
        ("HALTGATE_GUARD_BREAKERS", "{ denials = 2 }"),
    ];
    let file = format!("{MINIMAL}[guard.breakers]\nlatch_scope = 'agent'\ndenials = 2");
    assert_eq!(
        read(MINIMAL, &variables).unwrap().guard,
        read(&file, &[]).unwrap().guard
    );
    let error = read(MINIMAL, &[("HALTGATE_GUARD_HITL_MODE", "always")])
        .map(drop)
        .unwrap_err();
    assert!(
        error
            .to_string()
            .ends_with("use HALTGATE_GUARD_APPROVALS_HITL_MODE"),
        "{error}"
    );
}

#[test]
fn environment_overrides_file() {
    let config = read(
        MINIMAL,
        &[
            ("HALTGATE_NODE_ID", "7"),
            ("HALTGATE_NODE_NAME", "7"),
            ("HALTGATE_TLS_TRUST_DOMAIN", "example.org"),
            ("HALTGATE_LIMITS_IN_FLIGHT", "9"),
            ("HALTGATE_LISTEN_GRPC", "127.0.0.1:1"),
            ("HALTGATE_LISTEN_ADVERTISE_GRPC", "node-7.example.org:9000"),
            ("HALTGATE_CLUSTER_ALLOW_UNBUDGETED_ORGANIZATIONS", "true"),
            ("HALTGATE_GUARD_BUDGET_USD", "2.5"),
            ("HALTGATE_GUARD_MODE", "observe"),
            ("HALTGATE_GUARD_ALLOWED_TOOLS", "[\"search\"]"),
            ("HALTGATE_GUARD_BREAKERS", "{ name_streak = 20 }"),
            ("HALTGATE_ENDPOINTS", "a CLI setting"),
            ("HALTGATE_CA", "a CLI setting"),
            ("PATH", "/bin"),
        ],
    )
    .unwrap();
    assert_eq!(
        (config.node.id, config.node.name.as_str(), config.limits.in_flight),
        (7, "7", 9)
    );
    assert_eq!(config.member().client, "node-7.example.org:9000");
    assert!(config.cluster.allow_unbudgeted_organizations);
    let guard = config.default_guard().unwrap();
    assert_eq!(guard.budget, Some(NanoUsd::new(2_500_000_000)));
    assert_eq!(guard.mode, haltgate_decision::facts::Mode::Observe);
    assert_eq!(guard.allowed_tools.map(|tools| tools.len()), Some(1));
    let defaults = haltgate_state_machine::Guard::default().breakers;
    assert_eq!(
        (guard.breakers.name_streak, guard.breakers.loops),
        (Some(20), defaults.loops)
    );
    let rows = [
        ("HALTGATE_NODE_IDD", "7", "HALTGATE_NODE_IDD"),
        ("HALTGATE_LIMITS_IN_FLIGHT", "many", "in_flight"),
        ("HALTGATE_NODE_ID", "0", "node.id"),
    ];
    for (variable, value, expected) in rows {
        let error = read(MINIMAL, &[(variable, value)])
            .map(drop)
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn issuer_connection_covers_only_the_urls_under_its_prefix() {
    let table = |url: &str| format!("\n[[issuer_connections]]\nurl = '{url}'\ntoken_file = 'token'\n");
    let config = read(&format!("{MINIMAL}{}", table("https://id.example/")), &[]).unwrap();
    let connection = &config.issuer_connections[0];
    assert_eq!(
        connection.token_file.as_deref(),
        Some(Path::new("/etc/haltgate/token"))
    );
    let covers = |rest: &str| connection.covers(&format!("https://id.example{rest}"));
    for rest in ["", "/", "/.well-known/keys", "/keys?tenant=a%20b"] {
        assert!(covers(rest), "{rest}");
    }
    for rest in [
        ".evil.example/",
        "@evil.example/",
        ":8443/",
        "/../a",
        "/%2e%2e/a",
        "/\\a",
    ] {
        assert!(!covers(rest), "{rest}");
    }
    for tables in [
        table("https://"),
        table("id.example"),
        table("https://id.example").repeat(2),
    ] {
        let error = read(&format!("{MINIMAL}{tables}"), &[]).map(drop).unwrap_err();
        assert!(error.to_string().contains("issuer_connections.url"), "{error}");
    }
}

#[test]
fn lowest_listed_id_bootstraps() {
    let text = |id: u32| {
        format!(
            "{}\n[cluster]\nbootstrap = true\nmembers = [{{ id = 2, peer = \"b:1\", grpc = \"b:2\", http = \"b:3\" }}, {{ id = 3, peer = \"c:1\", grpc = \"c:2\" }}]",
            MINIMAL.replace("id = 1", &format!("id = {id}"))
        )
    };
    let second = read(&text(2), &[]).unwrap();
    assert!(second.is_bootstrap_node());
    assert_eq!(second.member().client, "b:2");
    let third = read(&text(3), &[]).unwrap();
    assert!(!third.is_bootstrap_node());
    let members: Vec<_> = third
        .members()
        .into_iter()
        .map(|member| (member.name, member.peer))
        .collect();
    assert_eq!(
        members,
        [
            ("3".to_owned(), "c:1".to_owned()),
            ("2".to_owned(), "b:1".to_owned())
        ]
    );
    assert_eq!(third.member().http, "127.0.0.1:9091");
}

#[test]
fn configuration_reference_lists_every_key() {
    let document = "../../docs/reference/configuration.md";
    let document = std::fs::read_to_string(document).unwrap();
    // Each key is the first cell of a table row, in backquotes.
    let rows = document.lines().filter_map(|line| line.strip_prefix("| `"));
    let described: BTreeSet<String> = rows
        .map(|row| row.split('`').next().unwrap().to_owned())
        .collect();
    let keys = SECTIONS.iter().flat_map(|(section, keys)| {
        let key = move |(key, _): &(&str, bool)| format!("{section}.{key}");
        keys.iter().map(key)
    });
    assert_eq!(keys.collect::<BTreeSet<_>>(), described);
}
