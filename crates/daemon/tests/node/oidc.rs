//! Signing in to the console by OpenID Connect, at a provider that says what each test has it say.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test that breaks says where"
)]

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::{get as answers, post as takes};
use axum::{Json, Router};
use base64ct::{Base64, Base64UrlUnpadded, Encoding as _};
use decision::Digest;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ES256, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::halts_client::HaltsClient;
use wire::proto::haltgate::admin::v1::identities_client::IdentitiesClient;
use wire::proto::haltgate::audit::v1 as audit;
use wire::proto::haltgate::audit::v1::audit_client::AuditClient;

use crate::console::{APPROVALS, Browser, Page, get, post, request};
use crate::fixture::Site;

const BEGIN: &str = "/console/oidc";
const SECRET: &str = "it is+known:to two";

/// Signs whatever it is told to, and gives it for a code once.
struct Provider {
    issuer: String,
    key: EcdsaKeyPair,
    /// By code: the challenge of whoever may have it, and the token.
    tokens: Mutex<HashMap<String, (String, String)>>,
    mood: watch::Sender<Mood>,
}

/// How it answers whoever asks what it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mood {
    Well,
    SaysNothing,
    SendsOn,
    HasNoEnd,
    IsAnother,
}

/// How a token is signed.
#[derive(Clone, Copy)]
enum By {
    Key,
    Nobody,
    Secret,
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
            tokens: Mutex::default(),
            mood: watch::Sender::new(Mood::Well),
        });
        let paths = Router::new()
            .route("/.well-known/openid-configuration", answers(places))
            .route("/keys", answers(keys))
            .route("/token", takes(token))
            .with_state(Arc::clone(&provider));
        let serving = tokio::spawn(async move { axum::serve(listener, paths).await.unwrap() });
        (provider, serving)
    }

    /// The settings of a node that asks it.
    fn settings(&self, site: &std::path::Path) -> String {
        let file = site.join("oidc.secret");
        std::fs::write(&file, format!("{SECRET}\n")).unwrap();
        std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        format!(
            "[console.oidc]\nissuer = \"{}\"\nallow_private_addresses = true\nclient_id = \"haltgate\"\nclient_secret_file = \"{}\"\n\
             claims = {{ organization = \"org\", role = \"role\", name = \"preferred_username\" }}\n\
             role_mappings = [{{ claim = \"groups\", value = \"on-call\", identity = \"org/acme/operator/*\" }}]",
            self.issuer,
            file.display()
        )
    }

    fn sign(&self, by: By, claims: &Value) -> String {
        let alg = match by {
            By::Key => "ES256",
            By::Nobody => "none",
            By::Secret | By::PublicKey => "HS256",
        };
        let part = |value: &Value| Base64UrlUnpadded::encode_string(value.to_string().as_bytes());
        let message = format!("{}.{}", part(&json!({ "alg": alg, "kid": "1" })), part(claims));
        let shared = |key: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message.as_bytes());
        let signature = match by {
            By::Key => self
                .key
                .sign(&SystemRandom::new(), message.as_bytes())
                .unwrap()
                .as_ref()
                .to_vec(),
            By::Nobody => Vec::new(),
            By::Secret => shared(SECRET.as_bytes()).as_ref().to_vec(),
            By::PublicKey => shared(self.key.public_key().as_ref()).as_ref().to_vec(),
        };
        format!("{message}.{}", Base64UrlUnpadded::encode_string(&signature))
    }
}

async fn places(State(provider): State<Arc<Provider>>) -> Response {
    let mut mood = provider.mood.subscribe();
    let mood = *mood.wait_for(|mood| *mood != Mood::SaysNothing).await.unwrap();
    let issuer = match mood {
        Mood::SendsOn => return Redirect::to("/keys").into_response(),
        Mood::HasNoEnd => {
            let spaces = || Ok::<_, Infallible>(vec![b' '; 65_536]);
            return Body::from_stream(futures::stream::repeat_with(spaces)).into_response();
        }
        Mood::IsAnother => "https://id.example",
        Mood::Well | Mood::SaysNothing => &*provider.issuer,
    };
    let at = |path: &str| format!("{}/{path}", provider.issuer);
    let places = json!({
        "issuer": issuer, "authorization_endpoint": at("authorize?tenant=acme"),
        "token_endpoint": at("token"), "jwks_uri": at("keys"),
    });
    Json(places).into_response()
}

async fn keys(State(provider): State<Arc<Provider>>) -> Json<Value> {
    let (x, y) = provider.key.public_key().as_ref()[1..].split_at(32);
    let [x, y] = [x, y].map(Base64UrlUnpadded::encode_string);
    // One of a kind that nobody here knows takes none of the others along.
    let other = json!({ "kty": "AKP", "alg": "ML-DSA-44", "kid": "2", "pub": "" });
    Json(
        json!({ "keys": [other, { "kty": "EC", "crv": "P-256", "kid": "1", "use": "sig", "x": x, "y": y }] }),
    )
}

async fn token(
    State(provider): State<Arc<Provider>>,
    headers: HeaderMap,
    form: String,
) -> (StatusCode, Json<Value>) {
    let form: HashMap<_, _> = form_urlencoded::parse(form.as_bytes()).into_owned().collect();
    let shown = Base64::encode_string(b"haltgate:it+is%2Bknown%3Ato+two");
    let held = provider.tokens.lock().unwrap().remove(&form["code"]);
    let verifier = Digest::sha256(form["code_verifier"].as_bytes());
    let held = held.filter(|(challenge, _)| {
        *challenge == Base64UrlUnpadded::encode_string(verifier.as_bytes())
            && headers["authorization"] == format!("Basic {shown}")
            && form["redirect_uri"].ends_with("/console/oidc/callback")
    });
    match held {
        Some((_, token)) => (
            StatusCode::OK,
            Json(json!({ "id_token": token, "access_token": "x" })),
        ),
        None => (StatusCode::BAD_REQUEST, Json(json!({ "error": "invalid_grant" }))),
    }
}

/// A browser that was sent to the provider.
struct Sent {
    cookie: String,
    query: HashMap<String, String>,
}

async fn begin(site: &Site) -> Sent {
    let page = get(site, Browser::default(), BEGIN).await;
    assert_eq!(page.status, 303, "{}", page.text);
    let kept = page.header("set-cookie");
    assert!(kept.starts_with("__Host-haltgate-signin="), "{kept}");
    assert!(
        kept.ends_with("; Path=/; Secure; HttpOnly; SameSite=Lax; Max-Age=600"),
        "{kept}"
    );
    let (_, query) = page.header("location").split_once("/authorize?").unwrap();
    Sent {
        cookie: page.cookie().to_owned(),
        query: form_urlencoded::parse(query.as_bytes()).into_owned().collect(),
    }
}

impl Sent {
    /// What the provider says of Ada, once she has signed in there.
    fn claims(&self, provider: &Provider) -> Value {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        json!({
            "iss": provider.issuer, "aud": "haltgate", "sub": "248289", "iat": now, "exp": now + 300,
            "nonce": self.query["nonce"], "org": "acme", "role": "approver", "preferred_username": "ada",
        })
    }

    fn give(&self, provider: &Provider, code: &str, token: String) {
        let held = (self.query["code_challenge"].clone(), token);
        provider.tokens.lock().unwrap().insert(code.to_owned(), held);
    }

    /// Signs her in, and gives what her browser has then.
    async fn open(&self, site: &Site, provider: &Provider, claims: &Value) -> String {
        self.give(provider, "good", provider.sign(By::Key, claims));
        let known = self.back_with(site, "good").await;
        assert_eq!(known.status, 200, "{}", known.text);
        let forgets = known
            .header("set-cookie")
            .starts_with("__Host-haltgate-signin=; ");
        assert!(forgets, "{}", known.head);
        let link = known.header("refresh").strip_prefix("0; url=").unwrap();
        let own = "Sec-Fetch-Site: same-origin\r\n";
        let opened = request(site, Browser::default(), &format!("GET {link}"), own, "").await;
        opened.cookie().to_owned()
    }

    async fn back(&self, site: &Site, query: &str) -> Page {
        let browser = Browser {
            cookie: &self.cookie,
            ..Browser::default()
        };
        let line = format!("GET {BEGIN}/callback?{query}");
        request(site, browser, &line, "Sec-Fetch-Site: cross-site\r\n", "").await
    }

    async fn back_with(&self, site: &Site, code: &str) -> Page {
        self.back(site, &format!("code={code}&state={}", self.query["state"]))
            .await
    }
}

fn refusals(site: &Site) -> u32 {
    let metrics = site.http("/metrics").unwrap();
    let line = "haltgate_auth_failures_total{reason=\"console\"} ";
    let count = metrics.lines().find_map(|found| found.strip_prefix(line));
    count.map_or(0, |count| count.parse().unwrap())
}

/// Nobody is signed in, and both the page and the metrics say so.
fn assert_refused(site: &Site, before: u32, page: &Page, why: &str) {
    assert_eq!(page.status, 401, "{why}: {}", page.text);
    assert!(page.text.contains(why), "{why}: {}", page.text);
    assert!(page.text.contains("Sign in with 127.0.0.1"), "{}", page.text);
    assert!(page.header("refresh").is_empty(), "{}", page.head);
    assert!(!page.head.contains("__Host-haltgate="), "{}", page.head);
    assert_eq!(refusals(site), before + 1, "{why}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_signs_in_whom_the_provider_vouches_for_and_nobody_else() {
    let (provider, serving) = Provider::start().await;
    let folder = std::env::temp_dir().join(format!("haltgate-oidc-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    let site = Site::start(&provider.settings(&folder)).await.unwrap();
    let stranger = get(&site, Browser::default(), APPROVALS).await;
    assert!(
        stranger.text.contains("href=\"/console/oidc\""),
        "{}",
        stranger.text
    );

    let sent = begin(&site).await;
    let cookie = sent.open(&site, &provider, &sent.claims(&provider)).await;
    let browser = Browser {
        cookie: &cookie,
        ..Browser::default()
    };
    let page = get(&site, browser, APPROVALS).await;
    assert!(
        page.status == 200 && page.text.contains("org/acme/approver/ada"),
        "{}",
        page.text
    );
    let before = refusals(&site);
    let again = sent.back_with(&site, "good").await;
    assert_refused(&site, before, &again, "refused: 400 invalid_grant");

    let rows: [(&str, Value, By, &str); 14] = [
        ("iss", json!("https://id.example"), By::Key, "another issuer"),
        ("aud", json!("another"), By::Key, "for another client"),
        (
            "aud",
            json!(["haltgate", "another"]),
            By::Key,
            "authorized party (azp)",
        ),
        ("azp", json!("another"), By::Key, "authorized party (azp)"),
        ("nonce", json!("another"), By::Key, "belongs to another login"),
        ("exp", json!(1_700_000_000), By::Key, "token has expired"),
        ("", json!(0), By::Nobody, "token is malformed"),
        ("", json!(0), By::Secret, "algorithm is not allowed"),
        ("", json!(0), By::PublicKey, "algorithm is not allowed"),
        ("role", json!(null), By::Key, "not mapped to a Haltgate role"),
        ("role", json!("agent"), By::Key, "is not a valid user"),
        ("org", json!("acme/admin"), By::Key, "is not a valid user"),
        (
            "preferred_username",
            json!("ada@acme.example"),
            By::Key,
            "is not a valid user",
        ),
        (
            "preferred_username",
            json!("../admin/ada"),
            By::Key,
            "is not a valid user",
        ),
    ];
    for (number, (claim, said, by, why)) in rows.into_iter().enumerate() {
        let (sent, code, before) = (begin(&site).await, format!("code-{number}"), refusals(&site));
        let mut claims = sent.claims(&provider);
        claims[claim] = said;
        sent.give(&provider, &code, provider.sign(by, &claims));
        let page = sent.back_with(&site, &code).await;
        assert_refused(&site, before, &page, why);
        assert!(!page.text.contains(&code), "{}", page.text);
    }

    let mut sent = begin(&site).await;
    sent.give(&provider, "own", provider.sign(By::Key, &sent.claims(&provider)));
    for (query, why) in [
        ("code=own&state=another".to_owned(), "not started in this browser"),
        ("code=own".to_owned(), "not started in this browser"),
        (
            format!("code=own&iss=https://id.example&state={}", sent.query["state"]),
            "does not come from 127.0.0.1",
        ),
        (
            format!("error=access_denied&state={}", sent.query["state"]),
            "no authorization code: access_denied",
        ),
    ] {
        let before = refusals(&site);
        assert_refused(&site, before, &sent.back(&site, &query).await, why);
    }
    let kept = std::mem::take(&mut sent.cookie);
    let before = refusals(&site);
    assert_refused(
        &site,
        before,
        &sent.back_with(&site, "own").await,
        "not started in this browser",
    );
    // Nothing of that has used up the code.
    sent.cookie = kept;
    assert_eq!(sent.back_with(&site, "own").await.status, 200);

    // What the provider itself said in vain stands in the audit log. Of what anybody may send here, the first of a minute does.
    let (by, begun) = (
        format!("oidc/{}", &provider.issuer["http://".len()..]),
        Instant::now(),
    );
    let details = loop {
        let details = refused(&site, &by).await;
        let has = |words: &str| details.iter().any(|why| why.contains(words));
        if has("../admin/ada") && has("not started in this browser") {
            break details;
        }
        assert!(begun.elapsed() < Duration::from_secs(10), "{details:#?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let said = details.join("\n");
    for (words, is_there) in [
        ("another issuer", true),
        ("org/acme/agent/ada", true),
        ("sign in again (and", false),
        ("does not come from", false),
        ("invalid_grant", false),
    ] {
        assert_eq!(said.contains(words), is_there, "{words}: {said}");
    }
    assert_eq!(said.matches("not started in this browser").count(), 1, "{said}");

    let revoke = admin::IdentitiesRevokeRequest {
        request_id: "revoke".to_owned(),
        identity: "org/acme/approver/ada".to_owned(),
        reason: "left".to_owned(),
        ..Default::default()
    };
    let root = site.connect("cluster/admin/root").await.unwrap();
    IdentitiesClient::new(root).revoke(revoke).await.unwrap();
    let (sent, before) = (begin(&site).await, refusals(&site));
    sent.give(&provider, "left", provider.sign(By::Key, &sent.claims(&provider)));
    assert_refused(&site, before, &sent.back_with(&site, "left").await, "was revoked");

    let (sent, before) = (begin(&site).await, refusals(&site));
    serving.abort();
    let _aborted = serving.await;
    assert_refused(
        &site,
        before,
        &sent.back_with(&site, "away").await,
        "cannot reach",
    );
    site.stop().await;
    std::fs::remove_dir_all(folder).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_that_is_away_keeps_no_node_from_its_start_and_nobody_else_out() {
    let (provider, serving) = Provider::start().await;
    serving.abort();
    let _aborted = serving.await;
    let folder = std::env::temp_dir().join(format!("haltgate-oidc-away-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    let site = Site::start(&provider.settings(&folder)).await.unwrap();
    let before = refusals(&site);
    let page = get(&site, Browser::default(), BEGIN).await;
    assert_refused(&site, before, &page, "cannot reach");
    let ada = site.authority.issue("org/acme/approver/ada").unwrap();
    let browser = Browser {
        certificate: Some(&ada),
        cookie: "",
    };
    assert_eq!(get(&site, browser, APPROVALS).await.status, 200);
    site.stop().await;
    std::fs::remove_dir_all(folder).unwrap();
}

/// What entries say of whom a provider sent in vain.
async fn refused(site: &Site, by: &str) -> Vec<String> {
    let mut auditor = AuditClient::new(site.connect("cluster/auditor/ayo").await.unwrap());
    let entries = auditor.stream(audit::AuditStreamRequest::default()).await;
    let mut entries = entries.unwrap().into_inner();
    let mut details = Vec::new();
    while let Some(message) = entries.message().await.unwrap() {
        if let Some(audit::audit_stream_response::Item::Entry(entry)) = message.item
            && entry.kind == "access_denied"
            && entry.operator_id == by
        {
            details.push(entry.detail);
        }
    }
    details
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_and_a_certificate_make_one_person() {
    let (provider, _serving) = Provider::start().await;
    let folder = std::env::temp_dir().join(format!("haltgate-oidc-two-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    let site = Site::start(&provider.settings(&folder)).await.unwrap();
    let halts = async |who: &str| HaltsClient::new(site.connect(who).await.unwrap());
    let engage = admin::HaltsEngageRequest {
        request_id: "stop".to_owned(),
        scope: "org/acme".to_owned(),
        reason: "runaway".to_owned(),
        two_person: true,
        ..Default::default()
    };
    halts("org/acme/admin/eve").await.engage(engage).await.unwrap();
    let release = async |who: &str| {
        let release = admin::HaltsReleaseRequest {
            request_id: "go-on".to_owned(),
            scope: "org/acme".to_owned(),
            justification: "fixed".to_owned(),
            incident_id: String::new(),
        };
        let answer = halts(who).await.release(release).await.unwrap();
        answer.into_inner().needs_second_approver
    };
    assert!(release("org/acme/admin/ada").await);

    let sent = begin(&site).await;
    let mut claims = sent.claims(&provider);
    claims["role"] = json!("admin");
    let cookie = sent.open(&site, &provider, &claims).await;
    let browser = Browser {
        cookie: &cookie,
        ..Browser::default()
    };
    let page = get(&site, browser, "/console/stop").await;
    assert!(page.text.contains("org/acme/admin/ada"), "{}", page.text);
    let fields = [
        ("form", page.hidden("form")),
        ("request_id", "again"),
        ("scope", "org/acme"),
        ("justification", "fixed"),
    ];
    let answer = post(&site, browser, "/console/stop", "", &fields).await;
    assert!(answer.text.contains("Release org/acme"), "{}", answer.text);

    assert!(!release("org/acme/admin/bob").await, "it was not released before");
    site.stop().await;
    std::fs::remove_dir_all(folder).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oidc_by_a_provider_that_is_not_well_costs_nobody_else_anything() {
    let (provider, _serving) = Provider::start().await;
    let folder = std::env::temp_dir().join(format!("haltgate-oidc-ill-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    let site = Site::start(&provider.settings(&folder)).await.unwrap();
    for (mood, why) in [
        (Mood::SendsOn, "refused: 303"),
        (Mood::HasNoEnd, "larger than"),
        (Mood::IsAnother, "calls itself https://id.example"),
    ] {
        provider.mood.send_replace(mood);
        let before = refusals(&site);
        assert_refused(&site, before, &get(&site, Browser::default(), BEGIN).await, why);
    }

    provider.mood.send_replace(Mood::SaysNothing);
    let many = (0..48).map(|_| get(&site, Browser::default(), BEGIN));
    let mut many: FuturesUnordered<_> = many.collect();
    // An address has half of the room at most: somebody at another one finds a place.
    let mut refused = 0;
    while let Ok(Some(page)) = tokio::time::timeout(Duration::from_secs(4), many.next()).await {
        assert_eq!(page.status, 503, "{}", page.text);
        assert!(page.text.contains("too many concurrent requests"), "{}", page.text);
        refused += 1;
    }
    assert!(refused >= 12, "{refused} of 48");
    let ada = site.authority.issue("org/acme/approver/ada").unwrap();
    let browser = Browser {
        certificate: Some(&ada),
        cookie: "",
    };
    assert_eq!(get(&site, browser, APPROVALS).await.status, 200);
    provider.mood.send_replace(Mood::Well);
    let pages: Vec<Page> = many.collect().await;
    assert!(pages.iter().all(|page| page.status == 303));
    site.stop().await;
    std::fs::remove_dir_all(folder).unwrap();
}
