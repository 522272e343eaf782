//! Tests the canonical form and digest of call arguments. They must match those of the Python
//! reference implementation of SP/1.0, the protocol that Haltgate implements. Also tests the
//! detection of an opaque context, which is an argument such as `"context": "unknown"` that
//! declares that the call cannot be evaluated, and the redaction of recorded arguments.

use haltgate_decision::params::redact::{RECORDED_BYTES_MAX, Redacted, redact};
use haltgate_decision::params::secret::MarkedParams;
use haltgate_decision::params::{Inspected, canonical_params, inspect};

#[test]
fn numbers_are_formatted_like_the_reference() {
    let rows = [
        ("0", "0"),
        ("-0", "0"),
        ("-0.0", "-0.0"),
        ("0.0", "0.0"),
        ("1", "1"),
        ("1.0", "1.0"),
        ("10.50", "10.5"),
        ("1e5", "100000.0"),
        ("1E5", "100000.0"),
        ("0.0001", "0.0001"),
        ("0.00001", "1e-05"),
        ("0.000015", "1.5e-05"),
        ("1e-7", "1e-07"),
        ("-1e-10", "-1e-10"),
        ("1e15", "1000000000000000.0"),
        ("123456789012345680.0", "1.2345678901234568e+17"),
        ("9999999999999998.0", "9999999999999998.0"),
        ("1e16", "1e+16"),
        ("1e22", "1e+22"),
        ("1e100", "1e+100"),
        ("5e-324", "5e-324"),
        ("1e-400", "0.0"),
        ("1.7976931348623157e308", "1.7976931348623157e+308"),
        ("0.1", "0.1"),
        ("0.30000000000000004", "0.30000000000000004"),
        ("0.1000000000000000055511151231257827", "0.1"),
        ("9007199254740993", "9007199254740993"),
        ("9007199254740993.0", "9007199254740992.0"),
        ("123456789012345678901234567890", "123456789012345678901234567890"),
        ("-18446744073709551616", "-18446744073709551616"),
    ];
    for (input, canonical) in rows {
        let params = format!(r#"{{"x":{input}}}"#);
        assert_eq!(
            canonical_params(params.as_bytes()),
            Ok(format!(r#"{{"x":{canonical}}}"#)),
            "{input}"
        );
    }
}

#[test]
fn keys_are_sorted_and_strings_minimally_escaped() {
    let rows = [
        (r#"{ "b" : 1 , "a" : [ ] }"#, r#"{"a":[],"b":1}"#),
        (
            r#"{"é":1,"z":2,"Z":3,"😀":4,"\uffee":5}"#,
            r#"{"Z":3,"z":2,"é":1,"￮":5,"😀":4}"#,
        ),
        (r#"{"x":"\u00e9\ud83d\ude00\/"}"#, r#"{"x":"é😀/"}"#),
        (
            r#"{"x":"\"\\\n\r\t\b\f\u0001\u001f\u007f"}"#,
            "{\"x\":\"\\\"\\\\\\n\\r\\t\\b\\f\\u0001\\u001f\u{7f}\"}",
        ),
        (
            r#"{"":{"":null},"t":true,"f":false}"#,
            r#"{"":{"":null},"f":false,"t":true}"#,
        ),
        ("\t{\r\n}\n", "{}"),
    ];
    for (input, canonical) in rows {
        assert_eq!(
            canonical_params(input.as_bytes()).as_deref(),
            Ok(canonical),
            "{input}"
        );
    }
}

#[test]
fn invalid_json_and_non_objects_are_malformed() {
    let nested = |levels: usize| format!("{}{}", r#"{"a":"#.repeat(levels), "{}") + &"}".repeat(levels);
    let long = |digits: usize| format!(r#"{{"x":-{}}}"#, "9".repeat(digits));
    // Columns: input, whether it is malformed.
    let rows: Vec<(Vec<u8>, bool)> = vec![
        (b"{}".to_vec(), false),
        (b"".to_vec(), true),
        (b"null".to_vec(), true),
        (b"[]".to_vec(), true),
        (b"\"a\"".to_vec(), true),
        (b"0".to_vec(), true),
        (b"{} {}".to_vec(), true),
        (b"{\"x\":1,}".to_vec(), true),
        (b"{\"x\":[1,]}".to_vec(), true),
        (b"{x:1}".to_vec(), true),
        (b"{1:1}".to_vec(), true),
        (b"{\"x\":NaN}".to_vec(), true),
        (b"{\"x\":Infinity}".to_vec(), true),
        (b"{\"x\":1e999}".to_vec(), true),
        (b"{\"x\":-1e999}".to_vec(), true),
        (b"{\"x\":01}".to_vec(), true),
        (b"{\"x\":.5}".to_vec(), true),
        (b"{\"x\":5.}".to_vec(), true),
        (b"{\"x\":+1}".to_vec(), true),
        (b"{\"x\":1e}".to_vec(), true),
        (b"{\"x\":0x1}".to_vec(), true),
        (b"{\"x\":'a'}".to_vec(), true),
        (b"{\"x\":\"a\nb\"}".to_vec(), true),
        (b"{\"x\":\"\\x\"}".to_vec(), true),
        (b"{\"x\":\"\\u12\"}".to_vec(), true),
        (b"{\"x\":\"\\u+123\"}".to_vec(), true),
        (b"{\"x\":\"unclosed}".to_vec(), true),
        (b"\xef\xbb\xbf{}".to_vec(), true),
        (b"{\"x\":\"\xff\"}".to_vec(), true),
        (b"{\"x\":\"\xed\xa0\x80\"}".to_vec(), true),
        // Surrogates that are unpaired, reversed, or followed by another character.
        (br#"{"x":"\ud800"}"#.to_vec(), true),
        (br#"{"x":"\udc00"}"#.to_vec(), true),
        (br#"{"x":"\udc00\ud800"}"#.to_vec(), true),
        (br#"{"x":"\ud800\n"}"#.to_vec(), true),
        (br#"{"x":"\ud800\u0041"}"#.to_vec(), true),
        (br#"{"x":"\ud83d\ude00"}"#.to_vec(), false),
        // Duplicate keys are rejected at any depth, even if they are escaped differently.
        (br#"{"x":1,"x":1}"#.to_vec(), true),
        (br#"{"x":1,"y":2,"\u0078":1}"#.to_vec(), true),
        (br#"{"a":[{"x":1,"x":2}]}"#.to_vec(), true),
        (br#"{"a":{"x":1},"x":2}"#.to_vec(), false),
        // The depth limit is 64, and extreme nesting does not overflow the stack.
        (nested(64).into_bytes(), false),
        (nested(65).into_bytes(), true),
        (b"[".repeat(1_000_000), true),
        // The reference implementation accepts integers of up to 4,300 digits.
        (long(4300).into_bytes(), false),
        (long(4301).into_bytes(), true),
        // This marker is special only in test vectors. For the server, it is an ordinary argument.
        (br#"{"__noncanonical__":true}"#.to_vec(), false),
    ];
    for (params, malformed) in rows {
        let facts = inspect(&params);
        let excerpt = String::from_utf8_lossy(&params)
            .chars()
            .take(60)
            .collect::<String>();
        assert_eq!(facts.digest.is_none(), malformed, "{excerpt}");
        if malformed {
            assert_eq!(facts, Inspected::default(), "{excerpt}");
        }
    }
}

#[test]
fn opaque_context_is_detected_at_any_depth() {
    let rows = [
        (r#"{"ctx":"opaque"}"#, true),
        (r#"{"context":"unknown"}"#, true),
        (r#"{"opaque":"unevaluable"}"#, true),
        (r#"{"raw_context":"untestable"}"#, true),
        (r#"{"blob":"opaque"}"#, true),
        (r#"{" Context\t":"  UNKNOWN "}"#, true),
        (r#"{"CTX":"Opaque"}"#, true),
        // Characters that case folding or trimming maps to a marker.
        (r#"{"ctx":"unteſtable"}"#, true),
        (r#"{"ctx":"unteﬆable"}"#, true),
        (r#"{"ctx":"un\u212Anown"}"#, true),
        (r#"{"ctx":"\u001fopaque\u001c"}"#, true),
        (r#"{"a":{"b":{"ctx":"opaque"}}}"#, true),
        (r#"{"a":[{"ctx":"opaque"}]}"#, true),
        (r#"{"a":[[[{"ctx":"opaque"}]]]}"#, true),
        (r#"{"ctx":["opaque"]}"#, true),
        (r#"{"ctx":["fine",["opaque"]]}"#, true),
        (r#"{"ctx":{"ctx":"opaque"}}"#, true),
        // Both a context key and a marker value are required.
        (r#"{"context":"user asked about pricing"}"#, false),
        (r#"{"state":"opaque"}"#, false),
        (r#"{"ctx":"opaque glass"}"#, false),
        (r#"{"my_ctx":"opaque"}"#, false),
        (r#"{"ctx":true,"blob":null,"context":7}"#, false),
        (r#"{"ctx":{"paint":"opaque"}}"#, false),
        (r#"{"ctx":[{"paint":"opaque"}]}"#, false),
        (r#"{}"#, false),
    ];
    for (params, opaque) in rows {
        assert_eq!(inspect(params.as_bytes()).opaque, opaque, "{params}");
    }
}

#[test]
fn digest_depends_only_on_the_canonical_form() {
    let digest = |params: &str| inspect(params.as_bytes()).digest.map(|digest| digest.to_string());
    let empty = "44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a";
    let transfer = "ceb467c64a13639fdf30bfd629018fc427f115c80019eb926ddc90fa978222f3";
    assert_eq!(digest("{ }").as_deref(), Some(empty));
    assert_eq!(
        digest(r#"{"amount":100,"to":"acct_1"}"#).as_deref(),
        Some(transfer)
    );
    assert_eq!(
        digest(r#"{ "to" : "\u0061cct_1", "amount" : 100 }"#).as_deref(),
        Some(transfer)
    );
    assert_ne!(
        digest(r#"{"amount":100.0,"to":"acct_1"}"#).as_deref(),
        Some(transfer)
    );
}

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
        "use <hg_svc_4kTq9ZbW2mXc7RfJ1nVd8L_p3Gy6HsA0eUo5KiB9wNx2CzM7rQt4DvF1jYl8SgE6aP> now",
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
