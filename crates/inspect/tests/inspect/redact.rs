//! Tests the redaction of recorded arguments.

use haltgate_decision::params::secret::MarkedParams;
use haltgate_decision::params::{RECORDED_BYTES_MAX, inspect};
use haltgate_inspect::redact::{Redacted, redact};

/// Returns the form in which arguments are recorded if the values at `secrets` are marked as secret.
fn redacted(json: &str, secrets: &[&str]) -> Option<Redacted> {
    let pointers = format!("{secrets:?}\0");
    redact(&MarkedParams::from_bytes((pointers + json).as_bytes())?)
}

#[test]
fn secrets_are_removed_and_other_values_are_kept() {
    let token = format!("ghp_{}", "7hQ2".repeat(9));
    let rows = [
        (
            r#"{"amount":1250.00,"max_tokens":5,"to":"4711"}"#,
            r#"{"amount":1250.00,"max_tokens":5,"to":"[masked: /to]"}"#,
        ),
        (r#"{"a":["use TOKEN now"]}"#, r#"{"a":["use [redacted] now"]}"#),
        (r#"{"TOKEN1":1,"TOKEN2":2}"#, r#"{"[redacted]":1}"#),
        (
            r#"{"a":"-H 'Authorization: Bearer 7hQ27hQ27hQ27hQ2.body.signature' -v"}"#,
            r#"{"a":"-H 'Authorization: Bearer [redacted]' -v"}"#,
        ),
        (
            r#"{"a":"-----BEGIN PRIVATE KEY-----\nMIIE7hQ27hQ27hQ2\nAQ==\n-----END PRIVATE KEY----- and"}"#,
            r#"{"a":"-----BEGIN PRIVATE KEY-----\n[redacted]\n[redacted]\n-----END PRIVATE KEY----- and"}"#,
        ),
        (
            r#"{"a":"-----BEGIN RSA PRIVATE KEY-----\nMIIE7hQ27hQ27hQ2"}"#,
            r#"{"a":"-----BEGIN RSA PRIVATE KEY-----\n[redacted]"}"#,
        ),
        (
            r#"{"a":"psql postgres://app:p@ss@db:5432/x http://host:80/a@b"}"#,
            r#"{"a":"psql postgres://app:[redacted]@db:5432/x http://host:80/a@b"}"#,
        ),
        (
            r#"{"db":{"DB_PASSWORD":1234,"X-Api-Key":"k"},"is_secret":true}"#,
            r#"{"db":{"DB_PASSWORD":"[redacted]","X-Api-Key":"[redacted]"},"is_secret":true}"#,
        ),
    ];
    for (json, expected) in rows {
        let result = redacted(&json.replace("TOKEN", &token), &["/to"]).unwrap();
        assert_eq!((result.json.as_str(), result.truncated), (expected, false));
    }
}

#[test]
fn values_under_the_name_of_a_credential_are_redacted() {
    // The parts between `<` and `>` must be redacted.
    for row in [
        r#"{"AWS_SESSION_TOKEN":"<a>","github_token":"<b>"}"#,
        r#"{"api_keys":["<a>","<b>"],"secret":{"a":["<c>"],"b":true}}"#,
        r#"{"AccountKey":"<a>","DB_PASS":"<a>","ENCRYPTION_KEY":"<a>","SECRET_KEY_BASE":"<a>"}"#,
        r#"{"api key":"<a>","api.key":"<a>","bypass":"a"}"#,
        r#"{"a":["mysql","--password","<a>","db"],"b":["Authorization","<a>"]}"#,
        r#"{"a":["cat secret","ls"],"b":["get","secret","a"],"c":["--token","<a>; ls"]}"#,
        r#"{"a":{"name":"DB_PASSWORD","value":"<a>"},"b":{"name":"HOST","value":"a"}}"#,
        r#"{"cost_per_token":2,"next_token":"a","page_token":"b"}"#,
    ] {
        let (json, expected) = input_and_redacted(row);
        assert_eq!(redacted(&json, &[]).unwrap().json, expected);
    }
    let result = redacted(r#"{"secret":{"a":1,"b":2}}"#, &["/secret/a"]).unwrap();
    assert_eq!(
        result.json,
        r#"{"secret":{"a":"[masked: /secret/a]","b":"[redacted]"}}"#
    );
}

#[test]
fn credentials_within_strings_are_redacted() {
    // The parts between `<` and `>` must be redacted.
    for row in [
        "AWS_SECRET_ACCESS_KEY=<a/b+c> aws s3 ls",
        "https://host/?api_key=<é1>&page_token=2",
        "login --password=<a> --token <b> --secret --verbose",
        r#"{"password": "<a \" b>", "user": "é", "secret": <["a", "b"]>}"#,
        r#"curl -d "{\"password\":\"<a b>\"}" host"#,
        r#"os.environ["API_KEY"] = "<a>""#,
        r#"api_key: str = "<a>""#,
        "token=<a,password=>'<b>'",
        "-H 'Authorization: Basic <abc>' -H 'Cookie: <a=1; b=2>' -v",
        "Basic <dXNlcjpwYXNzd29yZA==> or bearer <7hQ27hQ2.a>",
        r"é\n<KEY> and a%20<KEY>",
        "use <hg_login_4kTq9ZbW2mXc7RfJ1nVd8L_p3Gy6HsA0eUo5KiB9wNx2CzM7rQt4DvF1jYl8SgE6aP> now",
        "https://x-access-token:<a>@host/path",
        "basic usage of a bearer token, token::Kind, TOKEN=$(cat file), password=",
    ] {
        let row = row.replace("<KEY>", &format!("<ghp_{}>", "7hQ2".repeat(9)));
        let (json, expected) = input_and_redacted(&format!(r#"{{"a":{row:?}}}"#));
        assert_eq!(redacted(&json, &[]).unwrap().json, expected);
    }
}

#[test]
fn redaction_does_not_hide_commands() {
    // Only the parts between `<` and `>` may be redacted.
    for row in [
        "cookie=<1>; touch /tmp/X",
        "echo Cookie: <a=1; b=2>; touch /tmp/X",
        "echo token=<[> ; touch /tmp/X\nls ]",
        "token=<[> touch /tmp/X ]",
        "token=<1>;touch${IFS}/tmp/X",
        "token=<1>|sh; token=<1>`id`; token=<1>$(id); token=\"<1>$(id)\"",
        "token= touch /tmp/X; token=<basic> touch /tmp/X",
        r#"echo "enter password:"; touch /tmp/X; echo "done""#,
        r#"A="token=" touch /tmp/X """#,
        "echo http://a:<b>;reboot;@host",
        "echo -----BEGIN PRIVATE KEY-----; touch /tmp/X",
        "echo -----BEGIN PRIVATE KEY-----\ntouch /tmp/X\necho -----END PRIVATE KEY-----",
    ] {
        let (json, expected) = input_and_redacted(&format!(r#"{{"a":{row:?}}}"#));
        assert_eq!(redacted(&json, &[]).unwrap().json, expected);
    }
}

/// Returns `text` without its angle brackets, and `text` with the parts between them redacted.
fn input_and_redacted(text: &str) -> (String, String) {
    let kept = Vec::from_iter(text.split(['<', '>']).step_by(2));
    (text.replace(['<', '>'], ""), kept.join("[redacted]"))
}

#[test]
fn repeated_markers_and_names_are_redacted_in_linear_time() {
    for (repeated, start) in [
        ("PuTTY-User-Key-File-", "PuTTY-User-Key-File-PuTTY"),
        ("password=", "password=[redacted]\""),
        ("token=[, ", "token=[redacted] token=[redacted] "),
    ] {
        let json = format!(r#"{{"a":"{}"}}"#, repeated.repeat(50_000));
        let expected = format!(r#"{{"a":"{start}"#);
        assert!(
            redacted(&json, &[]).unwrap().json.starts_with(&expected),
            "{repeated}"
        );
    }
}

#[test]
fn malformed_arguments_are_not_recorded() {
    for json in ["", "[1]", r#"{"a":"secret"#] {
        assert_eq!(redacted(json, &[]), None);
    }
}

#[test]
fn large_arguments_stay_valid_and_keep_their_small_fields() {
    let fields = Vec::from_iter((0..5_000).map(|number| format!(r#""field-{number}":1000000"#)));
    for large in [
        format!(r#""a":"{}""#, "é".repeat(50_000)),
        format!(r#""a":"{}""#, "\\u0001".repeat(5_000)),
        format!(r#""a":[{}1]"#, "[1,2,3],".repeat(9_000)),
        format!(r#""a":{{{}}}"#, fields.join(",")),
        format!(r#""{}":1"#, "a".repeat(9_000)),
        fields.join(","),
    ] {
        let result = redacted(&format!(r#"{{{large},"total":1250}}"#), &[]).unwrap();
        assert!(result.truncated && result.json.len() <= RECORDED_BYTES_MAX);
        assert!(result.json.contains(r#""total":1250"#), "{}", result.json);
        assert!(inspect(result.json.as_bytes()).digest.is_some());
    }
}

#[test]
fn secret_at_the_cut_is_redacted() {
    let (start, end) = (" ".repeat(6_985), " ".repeat(9_000));
    let json = format!(r#"{{"a":"{start}ghp_{}{end}"}}"#, "7hQ2".repeat(9));
    assert!(!redacted(&json, &[]).unwrap().json.contains("7hQ2"));
}
