use serde_json::{Value, json};

use crate::config::OidcSection;

fn section(text: &str) -> OidcSection {
    toml::from_str(&format!(
        "issuer = \"https://id.example\"\nclient_id = \"haltgate\"\n{text}"
    ))
    .unwrap()
}

/// Finds whom each row's claims name.
fn name(section: &OidcSection, rows: impl IntoIterator<Item = (Value, Option<&'static str>)>) {
    for (claims, expected) in rows {
        let found = section.person(claims.as_object().unwrap());
        assert_eq!(
            found.as_ref().ok().map(ToString::to_string).as_deref(),
            expected,
            "{claims}: {found:?}"
        );
    }
}

#[test]
fn a_person_is_whom_the_claims_name_as_on_their_certificate() {
    let section = section(r#"claims = { organization = "org", role = "roles", name = "login" }"#);
    let said = |org: Value, roles: Value, login: Value| json!({ "org": org, "roles": roles, "login": login });
    let long = "a".repeat(65);
    name(
        &section,
        [
            (
                said(json!("acme"), json!("approver"), json!("ada")),
                Some("org/acme/approver/ada"),
            ),
            // Some providers have a list of whatever there may be several of.
            (
                said(json!(["acme"]), json!(["admin"]), json!("ada")),
                Some("org/acme/admin/ada"),
            ),
            (
                said(json!("acme"), json!(["admin", "approver"]), json!("ada")),
                None,
            ),
            (
                said(json!(["acme", "globex"]), json!("approver"), json!("ada")),
                None,
            ),
            (said(json!("acme"), json!([]), json!("ada")), None),
            // Without an organization nobody is of all of them.
            (said(json!(null), json!("admin"), json!("ada")), None),
            (said(json!(""), json!("admin"), json!("ada")), None),
            (said(json!("*"), json!("admin"), json!("ada")), None),
            (json!({ "roles": "admin", "login": "ada" }), None),
            (json!({ "org": "acme", "login": "ada" }), None),
            (json!({ "org": "acme", "roles": "admin", "sub": "ada" }), None),
            (said(json!("acme"), json!("root"), json!("ada")), None),
            (said(json!("acme"), json!("Admin"), json!("ada")), None),
            // People alone: no agent, and no sidecar, has business at the console.
            (said(json!("acme"), json!("agent"), json!("ada")), None),
            (said(json!("acme"), json!("sidecar"), json!("ada")), None),
            // No part says more than its own.
            (said(json!("acme/admin"), json!("ada"), json!("")), None),
            (said(json!("acme/admin/ada"), json!(""), json!("")), None),
            (said(json!("acme"), json!("admin/ada"), json!("")), None),
            (said(json!("acme"), json!("admin"), json!("ada/x")), None),
            (said(json!("acme"), json!("admin"), json!("*")), None),
            (said(json!("acme"), json!("admin"), json!("ada\u{202e}")), None),
            (said(json!("acme"), json!("admin"), json!(long)), None),
            (said(json!("haltgate.probe"), json!("admin"), json!("ada")), None),
        ],
    );
}

#[test]
fn a_row_that_fits_goes_before_the_claims() {
    let section = section(
        r#"
        claims = { organization = "org", role = "role" }
        role_mappings = [{ claim = "sub", value = "olga", identity = "cluster/auditor/*" }]"#,
    );
    let said = |sub: &str| json!({ "org": "acme", "role": "admin", "sub": sub });
    name(
        &section,
        [
            (said("olga"), Some("cluster/auditor/olga")),
            (said("ada"), Some("org/acme/admin/ada")),
        ],
    );
}

#[test]
fn words_of_others_are_short_and_can_be_seen() {
    let section = section(r#"claims = { organization = "org", role = "role" }"#);
    let claims = json!({ "org": "acme", "role": "admin", "sub": format!("\u{202e}{}", "a".repeat(65_536)) });
    let reason = section.person(claims.as_object().unwrap()).unwrap_err();
    assert!(reason.len() < 300 && reason.contains("\\u{202e}aaa"), "{reason}");
}

#[test]
fn a_person_is_the_first_row_that_fits() {
    let section = section(
        r#"
        claims = { name = "preferred_username" }
        role_mappings = [
            { claim = "email", value = "root@acme.example", identity = "cluster/admin/root" },
            { claim = "groups", value = "on-call", identity = "org/acme/operator/*" },
            { claim = "groups", value = "payments", identity = "org/acme/approver/*" },
            { claim = "role", value = "auditor", identity = "cluster/auditor/*" },
        ]"#,
    );
    let long = "a".repeat(65);
    let rows = [
        (
            json!({ "groups": ["x", "payments"], "preferred_username": "ada" }),
            Some("org/acme/approver/ada"),
        ),
        (
            json!({ "groups": ["payments", "on-call"], "preferred_username": "ada" }),
            Some("org/acme/operator/ada"),
        ),
        (
            json!({ "groups": "payments", "preferred_username": "Ada.L" }),
            Some("org/acme/approver/Ada.L"),
        ),
        (
            json!({ "role": "auditor", "preferred_username": "ayo" }),
            Some("cluster/auditor/ayo"),
        ),
        (
            json!({ "email": "root@acme.example", "email_verified": true }),
            Some("cluster/admin/root"),
        ),
        // Who may write any address beside their name is not who has it.
        (json!({ "email": "root@acme.example" }), None),
        (
            json!({ "email": "root@acme.example", "email_verified": false }),
            None,
        ),
        (
            json!({ "email": "root@acme.example", "email_verified": "true" }),
            None,
        ),
        (
            json!({ "email": "Root@acme.example", "email_verified": true }),
            None,
        ),
        (json!({ "preferred_username": "ada" }), None),
        (
            json!({ "groups": ["payment", "PAYMENTS", "payments "], "preferred_username": "ada" }),
            None,
        ),
        (
            json!({ "groups": { "payments": true }, "preferred_username": "ada" }),
            None,
        ),
        // No name is made to fit.
        (json!({ "groups": "payments" }), None),
        (json!({ "groups": "payments", "preferred_username": 7 }), None),
        (json!({ "groups": "payments", "preferred_username": "" }), None),
        (json!({ "groups": "payments", "preferred_username": "*" }), None),
        (
            json!({ "groups": "payments", "preferred_username": " ada" }),
            None,
        ),
        (
            json!({ "groups": "payments", "preferred_username": "ada@acme.example" }),
            None,
        ),
        (json!({ "groups": "payments", "preferred_username": "zoë" }), None),
        (json!({ "groups": "payments", "preferred_username": long }), None),
        (
            json!({ "groups": "payments", "preferred_username": "ada/x" }),
            None,
        ),
        (
            json!({ "groups": "payments", "preferred_username": "../admin/ada" }),
            None,
        ),
        (json!({ "role": "auditor", "preferred_username": "ayo/" }), None),
    ];
    name(&section, rows);
}

#[test]
fn a_row_makes_people_and_leaves_nobody_the_choice_of_a_role() {
    let rows = [
        ("org/acme/approver/*", true),
        ("org/acme/approver/ada", true),
        ("cluster/admin/*", true),
        ("org/acme/*", false),
        ("org/*/approver/ada", false),
        ("cluster/*", false),
        ("*", false),
        ("/*", false),
        ("org/acme/approver/a*", false),
        ("org/acme/agent/*", false),
        ("org/acme/root/*", false),
        ("node/1", false),
    ];
    for (identity, holds) in rows {
        let text = format!("role_mappings = [{{ claim = \"sub\", value = \"x\", identity = \"{identity}\" }}]");
        assert_eq!(section(&text).role_mappings[0].is_valid(), holds, "{identity}");
    }
}

#[test]
fn the_provider_is_called_by_its_host() {
    let rows = [
        ("https://id.example/realms/acme", "id.example"),
        ("https://id.example:8443", "id.example:8443"),
    ];
    for (issuer, host) in rows {
        let section = OidcSection {
            issuer: issuer.to_owned(),
            ..section("")
        };
        assert_eq!(section.host(), host);
    }
}
