//! Tests of mapping the claims of an ID token to a Haltgate user.

use serde_json::{Value, json};

use super::map_claims;
use crate::config::OidcSection;

fn section(text: &str) -> OidcSection {
    toml::from_str(&format!(
        "issuer = \"https://id.example\"\nclient_id = \"haltgate\"\n{text}"
    ))
    .unwrap()
}

/// Asserts that the claims of each row map to the expected identity. `None` means that the login
/// must be rejected.
fn assert_identities(section: &OidcSection, rows: impl IntoIterator<Item = (Value, Option<&'static str>)>) {
    for (claims, expected) in rows {
        let found = map_claims(section, claims.as_object().unwrap());
        assert_eq!(
            found.as_ref().ok().map(ToString::to_string).as_deref(),
            expected,
            "{claims}: {found:?}"
        );
    }
}

#[test]
fn claims_map_to_user_identity() {
    let section = section(r#"claims = { organization = "org", role = "roles", name = "login" }"#);
    let claims =
        |org: Value, roles: Value, login: Value| json!({ "org": org, "roles": roles, "login": login });
    let long = "a".repeat(65);
    assert_identities(
        &section,
        [
            (
                claims(json!("acme"), json!("approver"), json!("ada")),
                Some("org/acme/approver/ada"),
            ),
            // Some providers send single values as lists.
            (
                claims(json!(["acme"]), json!(["admin"]), json!("ada")),
                Some("org/acme/admin/ada"),
            ),
            (
                claims(json!("acme"), json!(["admin", "approver"]), json!("ada")),
                None,
            ),
            (
                claims(json!(["acme", "globex"]), json!("approver"), json!("ada")),
                None,
            ),
            (claims(json!("acme"), json!([]), json!("ada")), None),
            // A missing organization must not result in a cluster-wide role.
            (claims(json!(null), json!("admin"), json!("ada")), None),
            (claims(json!(""), json!("admin"), json!("ada")), None),
            (claims(json!("*"), json!("admin"), json!("ada")), None),
            (json!({ "roles": "admin", "login": "ada" }), None),
            (json!({ "org": "acme", "login": "ada" }), None),
            (json!({ "org": "acme", "roles": "admin", "sub": "ada" }), None),
            (claims(json!("acme"), json!("root"), json!("ada")), None),
            (claims(json!("acme"), json!("Admin"), json!("ada")), None),
            // Only user roles can sign in.
            (claims(json!("acme"), json!("agent"), json!("ada")), None),
            (claims(json!("acme"), json!("sidecar"), json!("ada")), None),
            // A claim must not inject further path segments.
            (claims(json!("acme/admin"), json!("ada"), json!("")), None),
            (claims(json!("acme/admin/ada"), json!(""), json!("")), None),
            (claims(json!("acme"), json!("admin/ada"), json!("")), None),
            (claims(json!("acme"), json!("admin"), json!("ada/x")), None),
            (claims(json!("acme"), json!("admin"), json!("*")), None),
            (claims(json!("acme"), json!("admin"), json!("ada\u{202e}")), None),
            (claims(json!("acme"), json!("admin"), json!(long)), None),
            (
                claims(json!("haltgate.probe"), json!("admin"), json!("ada")),
                None,
            ),
        ],
    );
}

#[test]
fn role_mapping_takes_precedence_over_claims() {
    let section = section(
        r#"
        claims = { organization = "org", role = "role" }
        role_mappings = [{ claim = "sub", value = "olga", identity = "cluster/auditor/*" }]"#,
    );
    let claims = |sub: &str| json!({ "org": "acme", "role": "admin", "sub": sub });
    assert_identities(
        &section,
        [
            (claims("olga"), Some("cluster/auditor/olga")),
            (claims("ada"), Some("org/acme/admin/ada")),
        ],
    );
}

#[test]
fn untrusted_text_is_escaped_and_truncated() {
    let section = section(r#"claims = { organization = "org", role = "role" }"#);
    let claims = json!({ "org": "acme", "role": "admin", "sub": format!("\u{202e}{}", "a".repeat(65_536)) });
    let reason = map_claims(&section, claims.as_object().unwrap())
        .unwrap_err()
        .to_string();
    assert!(reason.len() < 300 && reason.contains("\\u{202e}aaa"), "{reason}");
}

#[test]
fn first_matching_role_mapping_applies() {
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
        // An unverified email address proves nothing.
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
        // Invalid names are rejected, not normalized.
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
    assert_identities(&section, rows);
}

#[test]
fn role_mapping_must_fix_organization_and_role() {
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
    for (identity, valid) in rows {
        let text =
            format!("role_mappings = [{{ claim = \"sub\", value = \"x\", identity = \"{identity}\" }}]");
        assert_eq!(section(&text).role_mappings[0].is_valid(), valid, "{identity}");
    }
}

#[test]
fn host_is_taken_from_issuer() {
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
