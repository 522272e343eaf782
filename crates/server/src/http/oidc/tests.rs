//! Tests of mapping the claims of an ID token to a Haltgate user.

use serde_json::{Value, json};

use super::{Claims, lacks_configured_claim, map_claims};
use crate::config::OidcSection;

fn section(text: &str) -> OidcSection {
    toml::from_str(&format!(
        "issuer = \"https://id.example\"\nclient_id = \"haltgate\"\n{text}"
    ))
    .unwrap()
}

/// Converts the claims of an ID token, or a list with an ID token and a userinfo response.
fn sources(claims: &Value) -> Vec<Claims> {
    match claims {
        Value::Object(token) => vec![token.clone()],
        list => serde_json::from_value(list.clone()).unwrap(),
    }
}

/// Asserts that the claims of each row map to the expected identity. `None` means that the login
/// must be rejected.
fn assert_identities(section: &OidcSection, rows: impl IntoIterator<Item = (Value, Option<&'static str>)>) {
    for (claims, expected) in rows {
        let found = map_claims(section, &sources(&claims));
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
    let claims = json!({ "sub": "ada", "role": "admin", "org": format!("\u{202e}{}", "a".repeat(65_536)) });
    let reason = map_claims(&section, &sources(&claims)).unwrap_err().to_string();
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
            json!({ "email": "root@acme.example", "email_verified": "false" }),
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
        // The name must be a string that is not empty.
        (json!({ "groups": "payments" }), None),
        (json!({ "groups": "payments", "preferred_username": 7 }), None),
        (json!({ "groups": "payments", "preferred_username": "" }), None),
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

const MAPPINGS: &str = r#"role_mappings = [
    { claim = "email", value = "root@acme.example", identity = "cluster/admin/root" },
    { claim = "realm_access.roles", value = "ops", identity = "org/acme/operator/*" },
    { claim = "resource_access.haltgate.example.roles", value = "audit", identity = "org/acme/auditor/*" },
    { claim = "https://acme.example/roles", value = "pay", identity = "org/acme/approver/*" },
]"#;

#[test]
fn nested_and_namespaced_claims_are_mapped() {
    let rows = [
        (
            json!({ "sub": "ada", "realm_access": { "roles": ["offline_access", "ops"] } }),
            Some("org/acme/operator/ada"),
        ),
        (
            json!({ "sub": "ada", "resource_access": { "haltgate.example": { "roles": ["audit"] } } }),
            Some("org/acme/auditor/ada"),
        ),
        (
            json!({ "sub": "ada", "resource_access": { "other": { "roles": ["audit"] } } }),
            None,
        ),
        (
            json!({ "sub": "ada", "realm_access": "ops", "roles": "ops" }),
            None,
        ),
        (
            json!({ "sub": "auth0|123", "https://acme.example/roles": ["pay"] }),
            Some("org/acme/approver/auth0-123--4043445eadeeeb2a5d885af3"),
        ),
    ];
    assert_identities(&section(MAPPINGS), rows);
}

#[test]
fn email_must_be_verified_in_a_source_with_the_same_address() {
    let (email, root) = ("root@acme.example", Some("cluster/admin/root"));
    let verified = json!({ "email": email, "email_verified": "true" });
    let rows = [
        (json!([verified]), root),
        (json!([{ "email": email }, verified]), root),
        (
            json!([{ "email": email, "email_verified": false }, verified]),
            None,
        ),
        (json!([{ "email": "eve@acme.example" }, verified]), None),
        (
            json!([{ "email": email }, { "email": "eve@acme.example", "email_verified": true }]),
            None,
        ),
        (json!([{ "email_verified": true }, { "email": email }]), None),
    ];
    assert_identities(&section(MAPPINGS), rows);
}

#[test]
fn different_subjects_never_share_a_user_name() {
    let section = section(MAPPINGS);
    let name = |subject: &str| {
        let claims = json!({ "sub": subject, "realm_access": { "roles": "ops" } });
        let path = map_claims(&section, &sources(&claims)).unwrap().to_string();
        path.strip_prefix("org/acme/operator/").unwrap().to_owned()
    };
    let (derived, long, longer) = (name("auth0|123"), "a".repeat(65), "a".repeat(66));
    let subjects = [
        "auth0|123",
        "auth0:123",
        "auth0-123",
        &derived,
        &long,
        &longer,
        "ada",
        " ada",
        "ada\u{202e}",
        "../admin/ada",
        "*",
        "zoë",
    ];
    assert_eq!(
        std::collections::BTreeSet::from(subjects.map(name)).len(),
        subjects.len()
    );
}

#[test]
fn userinfo_is_needed_only_if_it_could_change_the_identity() {
    let ops = json!({ "roles": "ops" });
    for (claims, expected) in [
        (
            json!({ "email": "root@acme.example", "email_verified": true }),
            false,
        ),
        (json!({ "email": "root@acme.example" }), true),
        (json!({ "sub": "ada", "realm_access": ops }), true),
        (
            json!({ "sub": "ada", "realm_access": ops, "email": "a@b", "email_verified": true }),
            false,
        ),
    ] {
        assert_eq!(
            lacks_configured_claim(&section(MAPPINGS), &sources(&claims)),
            expected,
            "{claims}"
        );
    }
}

#[test]
fn failed_mapping_reports_its_specific_reason() {
    let section = section(&format!(
        "claims = {{ organization = 'org', role = 'role' }}\n{MAPPINGS}"
    ));
    for (claims, reason) in [
        (json!({}), "did not send the claim `realm_access.roles`"),
        (
            json!({ "email": "a@b", "email_verified": false }),
            "has not verified your email",
        ),
        (
            json!({ "realm_access": { "roles": ["a", "b"] } }),
            "which contains \"a, b\"",
        ),
        (json!({ "org": 7 }), "`org` is not a string"),
        (json!({ "org": [] }), "`org` is empty"),
        (
            json!({ "org": "acme", "role": ["a", "b"] }),
            "`role` has 2 values",
        ),
        (
            json!({ "org": "acme", "role": "admin" }),
            "cannot determine your user name",
        ),
        (
            json!({ "org": "acme", "role": "root", "sub": "ada" }),
            "unknown role",
        ),
    ] {
        let error = map_claims(&section, &sources(&claims)).unwrap_err().to_string();
        assert!(error.contains(reason), "{claims}: {error}");
    }
}
