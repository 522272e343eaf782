//! Tests of single sign-on to the console, against a mock issuer.
//!
//! Workload tokens and the routes under `/v1/login` are tested in `tests/e2e/sign_in`.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic in a helper fails the test"
)]

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing;
use axum::{Json, Router};
use base64ct::{Base64, Base64UrlUnpadded, Encoding as _};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use haltgate_decision::Digest;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::halts_client::HaltsClient;
use haltgate_protocol::proto::haltgate::admin::v1::identities_client::IdentitiesClient;
use haltgate_protocol::proto::haltgate::admin::v1::issuers_client::IssuersClient;
use haltgate_protocol::proto::haltgate::audit::v1 as audit;
use haltgate_protocol::proto::haltgate::audit::v1::audit_client::AuditClient;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ES256, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::console::{APPROVALS, Browser, Page, get, post, request};
use crate::fixture::TestNode;

const LOGIN_PATH: &str = "/console/oidc";
const START_PATH: &str = "/console/oidc?issuer=company";
const SECRET: &str = "it is+known:to two";

/// A mock identity provider. It signs any claims, and exchanges each authorization code only once.
struct Provider {
    issuer: String,
    key: EcdsaKeyPair,
    /// The PKCE challenge and the ID token for each authorization code.
    tokens: Mutex<HashMap<String, (String, String)>>,
    behavior: watch::Sender<Behavior>,
    /// The directory of the client secret.
    dir: tempfile::TempDir,
    /// The response of the userinfo endpoint.
    userinfo: Mutex<Value>,
}

/// How the provider responds to discovery requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Behavior {
    Healthy,
    Hangs,
    Redirects,
    EndlessBody,
    WrongIssuer,
}

/// The key that signs an ID token. All but `ProviderKey` produce forgeries.
#[derive(Clone, Copy)]
enum Signer {
    ProviderKey,
    Unsigned,
    ClientSecret,
    PublicKey,
}

impl Provider {
    async fn start() -> (Arc<Self>, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let random = SystemRandom::new();
        let key = EcdsaKeyPair::generate_pkcs8(&ES256, &random).unwrap();
        let provider = Arc::new(Self {
            issuer: format!("http://{}", listener.local_addr().unwrap()),
            key: EcdsaKeyPair::from_pkcs8(&ES256, key.as_ref(), &random).unwrap(),
            dir: tempfile::tempdir().unwrap(),
            tokens: Mutex::default(),
            behavior: watch::Sender::new(Behavior::Healthy),
            userinfo: Mutex::new(json!({ "sub": "248289" })),
        });
        let paths = Router::new()
            .route("/.well-known/openid-configuration", routing::get(discovery))
            .route("/keys", routing::get(keys))
            .route("/userinfo", routing::get(userinfo))
            .route("/token", routing::post(token))
            .with_state(Arc::clone(&provider));
        let serving = tokio::spawn(async move { axum::serve(listener, paths).await.unwrap() });
        (provider, serving)
    }

    /// Starts a node that trusts this provider under the name `company`.
    async fn start_node(&self) -> TestNode {
        let file = self.dir.path().join("oidc.secret");
        std::fs::write(&file, format!("{SECRET}\n")).unwrap();
        std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        let settings = format!(
            "[[issuer_connections]]\nurl = '{}'\nclient_secret_file = '{}'",
            self.issuer,
            file.display()
        );
        let node = TestNode::start(&settings).await.unwrap();
        self.trust(&node, "company", "haltgate").await;
        node
    }

    async fn trust(&self, node: &TestNode, name: &str, client_id: &str) {
        let text = format!(
            "url = '{}'
            client_id = '{client_id}'
            allow_everyone = true
            organization = '{{org}}'
            user = '{{preferred_username}}'
            roles = [
                {{ claim = 'role', value = 'approver', role = 'approver' }},
                {{ claim = 'role', value = 'admin', role = 'admin' }},
                {{ claim = 'groups', value = 'on-call', role = 'operator' }},
            ]",
            self.issuer
        );
        for user in ["root", "second"] {
            let set = admin::IssuersSetRequest {
                request_id: format!("{name}-{user}"),
                name: name.to_owned(),
                issuer: Some(haltgate_conversions::admin::issuer::from_toml(&text).unwrap()),
                ..Default::default()
            };
            let channel = node.connect(&format!("cluster/admin/{user}")).await.unwrap();
            IssuersClient::new(channel).set(set).await.unwrap();
        }
    }

    fn sign(&self, signer: Signer, claims: &Value) -> String {
        let alg = match signer {
            Signer::ProviderKey => "ES256",
            Signer::Unsigned => "none",
            Signer::ClientSecret | Signer::PublicKey => "HS256",
        };
        let part = |value: &Value| Base64UrlUnpadded::encode_string(value.to_string().as_bytes());
        let message = format!("{}.{}", part(&json!({ "alg": alg, "kid": "1" })), part(claims));
        let sign_with_hmac =
            |key: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message.as_bytes());
        let signature = match signer {
            Signer::ProviderKey => self
                .key
                .sign(&SystemRandom::new(), message.as_bytes())
                .unwrap()
                .as_ref()
                .to_vec(),
            Signer::Unsigned => Vec::new(),
            Signer::ClientSecret => sign_with_hmac(SECRET.as_bytes()).as_ref().to_vec(),
            Signer::PublicKey => sign_with_hmac(self.key.public_key().as_ref()).as_ref().to_vec(),
        };
        format!("{message}.{}", Base64UrlUnpadded::encode_string(&signature))
    }
}

async fn discovery(State(provider): State<Arc<Provider>>) -> Response {
    let mut behavior = provider.behavior.subscribe();
    let behavior = *behavior
        .wait_for(|behavior| *behavior != Behavior::Hangs)
        .await
        .unwrap();
    let issuer = match behavior {
        Behavior::Redirects => return Redirect::to("/keys").into_response(),
        Behavior::EndlessBody => {
            let spaces = || Ok::<_, !>(vec![b' '; 65_536]);
            return Body::from_stream(futures::stream::repeat_with(spaces)).into_response();
        }
        Behavior::WrongIssuer => "https://id.example",
        Behavior::Healthy | Behavior::Hangs => &*provider.issuer,
    };
    let url = |path: &str| format!("{}/{path}", provider.issuer);
    let discovery = json!({
        "issuer": issuer, "authorization_endpoint": url("authorize?tenant=acme"),
        "token_endpoint": url("token"), "jwks_uri": url("keys"), "userinfo_endpoint": url("userinfo"),
    });
    Json(discovery).into_response()
}

async fn keys(State(provider): State<Arc<Provider>>) -> Json<Value> {
    // The public key is a one-byte format tag, followed by two coordinates of 32 bytes each.
    let (x, y) = provider.key.public_key().as_ref()[1..].split_at(32);
    let [x, y] = [x, y].map(Base64UrlUnpadded::encode_string);
    // A key of an unsupported type must not prevent the node from using the other keys.
    let other = json!({ "kty": "AKP", "alg": "ML-DSA-44", "kid": "2", "pub": "" });
    Json(
        json!({ "keys": [other, { "kty": "EC", "crv": "P-256", "kid": "1", "use": "sig", "x": x, "y": y }] }),
    )
}

/// The token endpoint. It checks the PKCE verifier, the client credentials and the redirect URI.
async fn token(
    State(provider): State<Arc<Provider>>,
    headers: HeaderMap,
    form: String,
) -> (StatusCode, Json<Value>) {
    let form: HashMap<_, _> = form_urlencoded::parse(form.as_bytes()).into_owned().collect();
    // This is the client ID, followed by the URL-encoded `SECRET`.
    let credentials = Base64::encode_string(b"haltgate:it+is%2Bknown%3Ato+two");
    let grant = provider.tokens.lock().unwrap().remove(&form["code"]);
    let verifier = Digest::sha256(form["code_verifier"].as_bytes());
    let grant = grant.filter(|(challenge, _)| {
        *challenge == Base64UrlUnpadded::encode_string(verifier.as_bytes())
            && headers["authorization"] == format!("Basic {credentials}")
            && form["redirect_uri"].ends_with("/console/oidc/callback/company")
    });
    match grant {
        Some((_, token)) => (
            StatusCode::OK,
            Json(json!({ "id_token": token, "access_token": "x" })),
        ),
        None => (StatusCode::BAD_REQUEST, Json(json!({ "error": "invalid_grant" }))),
    }
}

async fn userinfo(State(provider): State<Arc<Provider>>, headers: HeaderMap) -> Json<Value> {
    assert_eq!(headers["authorization"], "Bearer x");
    Json(provider.userinfo.lock().unwrap().clone())
}

/// A login in progress: the browser has been redirected to the provider.
struct Login {
    cookie: String,
    query: HashMap<String, String>,
}

async fn start_login(node: &TestNode) -> Login {
    let page = get(node, Browser::default(), START_PATH).await;
    assert_eq!(page.status, 303, "{}", page.text);
    let cookie = page.header("set-cookie");
    assert!(cookie.starts_with("__Host-haltgate-signin="), "{cookie}");
    assert!(
        cookie.ends_with("; Path=/; Secure; HttpOnly; SameSite=Lax; Max-Age=600"),
        "{cookie}"
    );
    let (_, query) = page.header("location").split_once("/authorize?").unwrap();
    Login {
        cookie: page.cookie().to_owned(),
        query: form_urlencoded::parse(query.as_bytes()).into_owned().collect(),
    }
}

impl Login {
    /// Returns valid ID token claims for the user Ada.
    fn claims(&self, provider: &Provider) -> Value {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        json!({
            "iss": provider.issuer, "aud": "haltgate", "sub": "248289", "iat": now, "exp": now + 300,
            "nonce": self.query["nonce"], "org": "acme", "role": "approver", "preferred_username": "ada",
        })
    }

    /// Makes the provider return `token` in exchange for `code`.
    fn register_code(&self, provider: &Provider, code: &str, token: String) {
        let grant = (self.query["code_challenge"].clone(), token);
        provider.tokens.lock().unwrap().insert(code.to_owned(), grant);
    }

    /// Completes the login and returns the session cookie.
    async fn complete(&self, node: &TestNode, provider: &Provider, claims: &Value) -> String {
        self.register_code(provider, "good", provider.sign(Signer::ProviderKey, claims));
        let response = self.callback_with_code(node, "good").await;
        assert_eq!(response.status, 200, "{}", response.text);
        let clears_cookie = response
            .header("set-cookie")
            .starts_with("__Host-haltgate-signin=; ");
        assert!(clears_cookie, "{}", response.head);
        // The callback redirects to a link on the console's own origin, which sets the session
        // cookie.
        let link = response.header("refresh").strip_prefix("0; url=").unwrap();
        let same_origin = "Sec-Fetch-Site: same-origin\r\n";
        let opened = request(node, Browser::default(), &format!("GET {link}"), same_origin, "").await;
        opened.cookie().to_owned()
    }

    async fn callback(&self, node: &TestNode, query: &str) -> Page {
        let browser = Browser {
            cookie: &self.cookie,
            ..Browser::default()
        };
        let line = format!("GET {LOGIN_PATH}/callback/company?{query}");
        request(node, browser, &line, "Sec-Fetch-Site: cross-site\r\n", "").await
    }

    async fn callback_with_code(&self, node: &TestNode, code: &str) -> Page {
        self.callback(node, &format!("code={code}&state={}", self.query["state"]))
            .await
    }
}

fn auth_failures(node: &TestNode) -> u32 {
    let metrics = node.http_get("/metrics").unwrap();
    let counters = metrics
        .lines()
        .filter(|line| line.starts_with("haltgate_auth_failures_total{"));
    counters
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap())
        .sum()
}

/// Asserts that the login failed with `reason`, created no session and was counted in the metrics.
/// `before` is the value of `auth_failures` before the attempt.
fn assert_login_failed(node: &TestNode, before: u32, page: &Page, reason: &str) {
    assert_no_session(page, 401, reason);
    assert_eq!(auth_failures(node), before + 1, "{reason}");
}

fn assert_no_session(page: &Page, status: u16, reason: &str) {
    assert_eq!(page.status, status, "{reason}: {}", page.text);
    assert!(page.text.contains(reason), "{reason}: {}", page.text);
    assert!(page.text.contains("Sign in with "), "{}", page.text);
    assert!(page.header("refresh").is_empty(), "{}", page.head);
    assert!(!page.head.contains("__Host-haltgate="), "{}", page.head);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_login_accepts_only_valid_tokens_and_callbacks() {
    let (provider, serving) = Provider::start().await;
    let node = provider.start_node().await;
    let login_page = get(&node, Browser::default(), APPROVALS).await;
    assert!(login_page.text.contains(START_PATH), "{}", login_page.text);

    // A valid login succeeds, but its authorization code cannot be used again.
    let login = start_login(&node).await;
    let cookie = login.complete(&node, &provider, &login.claims(&provider)).await;
    let browser = Browser {
        cookie: &cookie,
        ..Browser::default()
    };
    let page = get(&node, browser, APPROVALS).await;
    assert!(
        page.status == 200 && page.text.contains("org/acme/approver/ada"),
        "{}",
        page.text
    );
    let before = auth_failures(&node);
    let reused_code = login.callback_with_code(&node, "good").await;
    assert_login_failed(
        &node,
        before,
        &reused_code,
        "rejected a request: HTTP 400 invalid_grant",
    );

    // Each case has a claim to replace, its new value, the signing key and the expected error.
    let key = Signer::ProviderKey;
    let rows = [
        ("iss", json!("https://id.example"), key, "issuer is not trusted"),
        ("aud", json!("another"), key, "audience is wrong"),
        ("aud", json!(["haltgate", "another"]), key, "its azp claim"),
        ("azp", json!("another"), key, "its azp claim"),
        ("nonce", json!("another"), key, "nonce does not match"),
        ("nonce", json!(null), key, "nonce does not match"),
        ("exp", json!(1_700_000_000), key, "token has expired"),
        ("", json!(0), Signer::Unsigned, "algorithm is not allowed"),
        ("", json!(0), Signer::ClientSecret, "algorithm is not allowed"),
        ("", json!(0), Signer::PublicKey, "algorithm is not allowed"),
        ("preferred_username", json!(""), key, "exactly one value"),
        ("org", json!("../admin/ada"), key, "not a valid organization"),
    ];
    for (number, (claim, value, signer, reason)) in rows.into_iter().enumerate() {
        let (login, code, before) = (
            start_login(&node).await,
            format!("code-{number}"),
            auth_failures(&node),
        );
        let mut claims = login.claims(&provider);
        claims[claim] = value;
        login.register_code(&provider, &code, provider.sign(signer, &claims));
        let page = login.callback_with_code(&node, &code).await;
        assert_login_failed(&node, before, &page, reason);
        assert!(!page.text.contains(&code), "{}", page.text);
    }

    // A callback is rejected if its state or issuer is wrong, or if the code or the cookie is
    // missing.
    let mut login = start_login(&node).await;
    login.register_code(
        &provider,
        "own",
        provider.sign(Signer::ProviderKey, &login.claims(&provider)),
    );
    for (query, reason) in [
        ("code=own&state=another".to_owned(), "not started in this browser"),
        ("code=own".to_owned(), "not started in this browser"),
        (
            format!("code=own&iss=https://id.example&state={}", login.query["state"]),
            "does not come from the selected issuer",
        ),
        (
            format!("error=access_denied&state={}", login.query["state"]),
            "no authorization code: access_denied",
        ),
    ] {
        let before = auth_failures(&node);
        assert_login_failed(&node, before, &login.callback(&node, &query).await, reason);
    }
    let cookie = std::mem::take(&mut login.cookie);
    let before = auth_failures(&node);
    assert_login_failed(
        &node,
        before,
        &login.callback_with_code(&node, "own").await,
        "not started in this browser",
    );
    // None of the failed callbacks consumed the authorization code.
    login.cookie = cookie;
    assert_eq!(login.callback_with_code(&node, "own").await.status, 200);

    // Every rejected token from the provider is audited. Of the failures that an unauthenticated
    // client can cause, only the first in each minute is audited.
    let start = Instant::now();
    let details = loop {
        let details = access_denied_details(&node, "issuer/company").await;
        let has = |text: &str| details.iter().any(|reason| reason.contains(text));
        if has("../admin/ada") && has("not started in this browser") {
            break details;
        }
        assert!(start.elapsed() < Duration::from_secs(10), "{details:#?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let log = details.join("\n");
    // Columns: text, whether the audit log must contain it.
    for (text, expected) in [
        ("issuer is not trusted", true),
        ("sign in again (and", false),
        ("does not come from", false),
        ("invalid_grant", false),
    ] {
        assert_eq!(log.contains(text), expected, "{text}: {log}");
    }
    assert_eq!(log.matches("not started in this browser").count(), 1, "{log}");

    // A revoked user cannot log in, even with a valid token.
    let revoke = admin::IdentitiesRevokeRequest {
        request_id: "revoke".to_owned(),
        identity: "org/acme/approver/ada".to_owned(),
        reason: "left".to_owned(),
        ..Default::default()
    };
    let root = node.connect("cluster/admin/root").await.unwrap();
    IdentitiesClient::new(root).revoke(revoke).await.unwrap();
    let login = start_login(&node).await;
    login.register_code(&provider, "left", provider.sign(key, &login.claims(&provider)));
    assert_no_session(&login.callback_with_code(&node, "left").await, 403, "revoked");

    // The login fails if the provider stops before the code is exchanged.
    let login = start_login(&node).await;
    serving.abort();
    let _aborted = serving.await;
    assert_no_session(
        &login.callback_with_code(&node, "away").await,
        503,
        "cannot reach",
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_login_reads_missing_claims_from_userinfo() {
    let (provider, _serving) = Provider::start().await;
    let node = provider.start_node().await;
    *provider.userinfo.lock().unwrap() =
        json!({ "sub": "248289", "groups": ["on-call"], "preferred_username": "eve" });
    let login = start_login(&node).await;
    let cookie = login.complete(&node, &provider, &login.claims(&provider)).await;
    let browser = Browser {
        cookie: &cookie,
        ..Browser::default()
    };
    let page = get(&node, browser, "/console/stop").await;
    assert!(page.text.contains("org/acme/operator/ada"), "{}", page.text);

    for (userinfo, status, reason) in [
        (json!({ "sub": "other" }), 401, "describes a different user"),
        (
            json!({ "groups": ["on-call"] }),
            401,
            "describes a different user",
        ),
        (json!("unavailable"), 503, "malformed response"),
    ] {
        *provider.userinfo.lock().unwrap() = userinfo;
        let login = start_login(&node).await;
        let token = provider.sign(Signer::ProviderKey, &login.claims(&provider));
        login.register_code(&provider, "code", token);
        assert_no_session(&login.callback_with_code(&node, "code").await, status, reason);
    }
    node.stop().await;
}

/// A malicious issuer can forward the browser to an honest one, in the hope of receiving its code.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_login_cannot_finish_at_another_issuer() {
    let (provider, _serving) = Provider::start().await;
    let node = provider.start_node().await;
    provider.trust(&node, "partner", "other").await;
    let unselected = get(&node, Browser::default(), LOGIN_PATH).await;
    assert_no_session(&unselected, 400, "Sign in with partner");
    let login = start_login(&node).await;
    let browser = Browser {
        cookie: &login.cookie,
        ..Browser::default()
    };
    let path = format!(
        "{LOGIN_PATH}/callback/partner?code=x&state={}",
        login.query["state"]
    );
    assert_no_session(
        &get(&node, browser, &path).await,
        401,
        "not started in this browser",
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_outage_blocks_neither_startup_nor_certificate_login() {
    let (provider, serving) = Provider::start().await;
    serving.abort();
    let _aborted = serving.await;
    let node = provider.start_node().await;
    let page = get(&node, Browser::default(), LOGIN_PATH).await;
    assert_no_session(&page, 503, "cannot reach");
    let ada = node.authority.issue("org/acme/approver/ada").unwrap();
    let browser = Browser {
        certificate: Some(&ada),
        cookie: "",
    };
    assert_eq!(get(&node, browser, APPROVALS).await.status, 200);
    node.stop().await;
}

/// Returns the details of the `access_denied` audit entries that are attributed to `actor`.
async fn access_denied_details(node: &TestNode, actor: &str) -> Vec<String> {
    let mut auditor = AuditClient::new(node.connect("cluster/auditor/ayo").await.unwrap());
    let entries = auditor.stream(audit::AuditStreamRequest::default()).await;
    let mut entries = entries.unwrap().into_inner();
    let mut details = Vec::new();
    while let Some(message) = entries.message().await.unwrap() {
        if let Some(audit::audit_stream_response::Item::Entry(entry)) = message.item
            && entry.kind == "access_denied"
            && entry.operator_id == actor
        {
            details.push(haltgate_protocol::audit::detail(&entry).to_string());
        }
    }
    details
}

/// Releasing a two-person halt (an engaged kill switch) requires two different users. A user must
/// not be able to act as both by logging in with two methods.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_and_certificate_logins_count_as_one_person() {
    let (provider, _serving) = Provider::start().await;
    let node = provider.start_node().await;
    let halts = async |identity: &str| HaltsClient::new(node.connect(identity).await.unwrap());
    let engage = admin::HaltsEngageRequest {
        request_id: "stop".to_owned(),
        scope: "org/acme".to_owned(),
        reason: "runaway".to_owned(),
        two_person: true,
        ..Default::default()
    };
    halts("org/acme/admin/eve").await.engage(engage).await.unwrap();
    // Requests the release, and returns whether a second user must still confirm it.
    let release = async |identity: &str| {
        let release = admin::HaltsReleaseRequest {
            request_id: "go-on".to_owned(),
            scope: "org/acme".to_owned(),
            reason: "fixed".to_owned(),
            incident_id: String::new(),
            owner: String::new(),
        };
        let response = halts(identity).await.release(release).await.unwrap();
        response.into_inner().needs_second_approver
    };
    assert!(release("org/acme/admin/ada").await);

    let login = start_login(&node).await;
    let mut claims = login.claims(&provider);
    claims["role"] = json!("admin");
    let cookie = login.complete(&node, &provider, &claims).await;
    let browser = Browser {
        cookie: &cookie,
        ..Browser::default()
    };
    let page = get(&node, browser, "/console/stop").await;
    assert!(page.text.contains("org/acme/admin/ada"), "{}", page.text);
    let fields = [
        ("form", page.hidden("form")),
        ("request_id", "again"),
        ("scope", "org/acme"),
        ("owner", "organization"),
        ("reason", "fixed"),
    ];
    let response = post(&node, browser, "/console/stop", "", &fields).await;
    // The page still offers the release, so the halt remains engaged.
    assert!(response.text.contains("Release org/acme"), "{}", response.text);

    assert!(
        !release("org/acme/admin/bob").await,
        "a second user must complete the release"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_provider_faults_do_not_affect_other_users() {
    let (provider, _serving) = Provider::start().await;
    let node = provider.start_node().await;
    // Each case has its own issuer, because a node caches the result of a fetch.
    for (name, behavior, reason) in [
        ("redirects", Behavior::Redirects, "rejected a request: HTTP 303"),
        ("endless", Behavior::EndlessBody, "larger than"),
        ("wrong", Behavior::WrongIssuer, "reports https://id.example"),
    ] {
        provider.behavior.send_replace(behavior);
        provider.trust(&node, name, name).await;
        let page = get(&node, Browser::default(), &format!("{LOGIN_PATH}?issuer={name}")).await;
        assert_no_session(&page, 503, reason);
    }

    provider.behavior.send_replace(Behavior::Hangs);
    provider.trust(&node, "hangs", "hangs").await;
    // The hanging issuer cannot start a sign-in, so build the cookie and its state here.
    let secret = "a".repeat(43);
    let state =
        haltgate_decision::Digest::sha256(format!("haltgate sign-in state hangs v1\n{secret}").as_bytes());
    let (cookie, callback) = (
        format!("__Host-haltgate-signin={secret}"),
        format!("/console/oidc/callback/hangs?code=c&state={state}"),
    );
    let pending = (0..72).map(|_| {
        get(
            &node,
            Browser {
                certificate: None,
                cookie: &cookie,
            },
            &callback,
        )
    });
    let mut pending: FuturesUnordered<_> = pending.collect();
    // The node limits concurrent requests to the provider. One client address may use only a part
    // of that capacity, so some of these logins are rejected immediately.
    for _ in 0..12 {
        let page = pending.next().await.unwrap();
        assert_eq!(page.status, 503, "{}", page.text);
        assert!(page.text.contains("reached the limit"), "{}", page.text);
    }
    let ada = node.authority.issue("org/acme/approver/ada").unwrap();
    let browser = Browser {
        certificate: Some(&ada),
        cookie: "",
    };
    assert_eq!(get(&node, browser, APPROVALS).await.status, 200);
    provider.behavior.send_replace(Behavior::Healthy);
    let mut pages: Vec<Page> = pending.collect().await;
    pages.retain(|page| !page.text.contains("reached the limit"));
    assert!(pages.len() >= 32, "only {} logins were admitted", pages.len());
    assert!(pages.iter().any(|page| page.text.contains("rejected a request")));
    node.stop().await;
}
