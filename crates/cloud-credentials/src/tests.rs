use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use base64ct::{Base64, Base64UrlUnpadded, Encoding as _};
use http::request::Parts;
use http::{HeaderMap, Request, StatusCode, Uri};
use parking_lot::Mutex;
use reqsign_core::time::Timestamp;
use reqsign_core::{Context, StaticEnv};
use ring::signature::{RSA_PKCS1_2048_8192_SHA256, RsaKeyPair, UnparsedPublicKey};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::chain::Secret;
use crate::{Cloud, Credentials, Error, SigningScope, aws, system};

const SCOPE: SigningScope<'static> = SigningScope {
    service: "bedrock",
    region: "us-east-1",
};
const GOOGLE_SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
const TOKEN: &str = r#"{"access_token": "issued", "expires_in": 3600, "token_type": "Bearer"}"#;
const AWS_KEYS: &str = r#"{"Version": 1, "Code": "Success", "AccessKeyId": "ROLE", "SecretAccessKey": "s",
    "Token": "session", "Expiration": "2999-01-01T00:00:00Z"}"#;

#[test]
fn signatures_equal_those_of_botocore() {
    let vectors: Vec<Value> = serde_json::from_str(include_str!("tests/signatures.json")).unwrap();
    assert!(!vectors.is_empty());
    for vector in vectors {
        let text = |name: &str| vector[name].as_str().unwrap();
        let mut request = Request::builder().method(text("method")).uri(text("url"));
        for header in vector["headers"].as_array().unwrap() {
            request = request.header(header[0].as_str().unwrap(), header[1].as_str().unwrap());
        }
        // None of these may affect the signature.
        for name in [
            "authorization",
            "x-amz-date",
            "x-amz-security-token",
            "x-amz-content-sha256",
            "x-amzn-trace-id",
            "user-agent",
        ] {
            request = request.header(name, "from the caller");
        }
        let (mut request, ()) = request.body(()).unwrap().into_parts();
        let keys = reqsign_aws_core::Credential {
            access_key_id: "AKID".to_owned(),
            secret_access_key: "secret".to_owned(),
            session_token: vector["token"].as_str().map(str::to_owned),
            expires_in: None,
        };
        aws::sign(
            &mut request,
            text("body").as_bytes(),
            SCOPE,
            &keys,
            text("date").parse().unwrap(),
        )
        .unwrap();
        let header = |name| request.headers.get(name).map(|value| value.to_str().unwrap());
        assert_eq!(
            header("authorization"),
            Some(text("authorization")),
            "{}",
            text("url")
        );
        assert_eq!(header("x-amz-date"), Some(text("date")));
        assert_eq!(header("x-amz-security-token"), vector["token"].as_str());
        assert_eq!(request.uri.to_string(), text("url"));
    }
}

#[tokio::test]
async fn aws_web_identity_is_exchanged_for_keys() {
    let mut machine = Machine::new().await;
    machine.set("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/proxy");
    machine.set_file("AWS_WEB_IDENTITY_TOKEN_FILE", "identity\n");
    machine.answer(
        "/",
        200,
        "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
         <AccessKeyId>ROLE</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
         <SessionToken>session</SessionToken><Expiration>2999-01-01T00:00:00Z</Expiration>\
         </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>",
    );
    machine.assert_signs_as_role().await;
    assert_eq!(machine.last_request()["WebIdentityToken"], "identity");
}

#[tokio::test]
async fn aws_container_endpoint_receives_the_pod_token() {
    let mut machine = Machine::new().await;
    machine.set(
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        &format!("{}/pod", machine.url),
    );
    machine.set_file("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "pod token");
    machine.answer("/pod", 200, AWS_KEYS);
    machine.assert_signs_as_role().await;
    assert_eq!(machine.last_request()["authorization"], "pod token");
}

#[tokio::test]
async fn aws_instance_role_is_not_used_if_a_configured_source_fails() {
    let mut machine = Machine::new().await;
    machine.answer("/latest/api/token", 200, "token");
    machine.answer("/latest/meta-data/iam/security-credentials/", 200, "node");
    machine.answer("/latest/meta-data/iam/security-credentials/node", 200, AWS_KEYS);
    machine.assert_signs_as_role().await;

    machine.set("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/proxy");
    machine.set_file("AWS_WEB_IDENTITY_TOKEN_FILE", "hunter2");
    machine.answer("/", 403, "hunter2 is invalid");
    let error = machine.error(Cloud::Aws).await;
    assert!(
        error.starts_with("cannot get AWS credentials from AWS_WEB_IDENTITY_TOKEN_FILE"),
        "{error}"
    );
    for (variable, expected) in [
        ("AWS_PROFILE", "names no profile"),
        ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY is not set"),
    ] {
        machine.set(variable, "mistake");
        let error = machine.error(Cloud::Aws).await;
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn local_aws_keys_come_only_from_the_environment_and_profile_files() {
    async fn local_key(machine: &Machine) -> Option<String> {
        Credentials::load_local_aws_from(machine.context())
            .await?
            .access_key_id()
            .await
    }
    let mut machine = Machine::new().await;
    let output = machine.write("output", &AWS_KEYS.replace("Token", "SessionToken"));
    machine.write(
        ".aws/config",
        &format!("[default]\ncredential_process = cat {output}\n"),
    );
    machine.assert_signs_as_role().await;
    assert_eq!(local_key(&machine).await, None);

    machine.write(
        ".aws/credentials",
        "[work]\naws_access_key_id = FILE\naws_secret_access_key = s\n",
    );
    machine.set("AWS_PROFILE", "work");
    assert_eq!(local_key(&machine).await.unwrap(), "FILE");
    assert_eq!(
        machine.load(Cloud::Aws).await.access_key_id().await.unwrap(),
        "FILE"
    );

    machine.set("AWS_ACCESS_KEY_ID", "VARIABLE");
    machine.set("AWS_SECRET_ACCESS_KEY", "hunter2");
    assert_eq!(local_key(&machine).await.unwrap(), "VARIABLE");
    let credentials = machine.load(Cloud::Aws).await;
    assert_eq!(credentials.access_key_id().await.unwrap(), "VARIABLE");
    assert!(!format!("{credentials:?}").contains("hunter2"));
    assert_eq!(machine.request_count(), 0);
}

#[tokio::test]
async fn google_service_account_signs_an_assertion() {
    let key = include_bytes!("tests/test_key.der");
    let mut machine = Machine::new().await;
    let pem = format!(
        "-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n",
        Base64::encode_string(key)
    );
    let file = json!({
        "type": "service_account",
        "client_email": "proxy@example.com",
        "private_key": pem,
        "token_uri": format!("{}/token", machine.url),
    });
    machine.set_file("GOOGLE_APPLICATION_CREDENTIALS", &file.to_string());
    machine.answer("/token", 200, TOKEN);
    let headers = machine.assert_sends_token(Cloud::Google).await;
    assert!(!headers.contains_key("x-goog-user-project"));

    let request = machine.last_request();
    let (message, signature) = request["assertion"].rsplit_once('.').unwrap();
    let decode = |part| Base64UrlUnpadded::decode_vec(part).unwrap();
    let key = RsaKeyPair::from_pkcs8(key).unwrap();
    let public_key = UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, key.public());
    public_key.verify(message.as_bytes(), &decode(signature)).unwrap();
    let claims: Value = serde_json::from_slice(&decode(message.split_once('.').unwrap().1)).unwrap();
    assert_eq!(claims["scope"], GOOGLE_SCOPE);
}

#[tokio::test]
async fn gcloud_login_is_used_with_its_quota_project() {
    let machine = Machine::new().await;
    let file = json!({
        "type": "authorized_user",
        "client_id": "id",
        "client_secret": "secret",
        "refresh_token": "hunter2",
        "quota_project_id": "billing",
        "token_uri": format!("{}/token", machine.url),
    });
    machine.write(
        ".config/gcloud/application_default_credentials.json",
        &file.to_string(),
    );
    machine.answer("/token", 200, TOKEN);
    assert_eq!(
        machine.assert_sends_token(Cloud::Google).await["x-goog-user-project"],
        "billing"
    );

    machine.answer(
        "/token",
        400,
        r#"{"error": "invalid_grant", "error_description": "hunter2"}"#,
    );
    assert!(machine.error(Cloud::Google).await.contains("rejected"));
    machine.write(
        ".config/gcloud/application_default_credentials.json",
        r#""hunter2""#,
    );
    assert!(
        machine
            .error(Cloud::Google)
            .await
            .contains("is not a valid credentials file")
    );
}

#[tokio::test]
async fn google_external_account_is_exchanged_for_a_token() {
    let mut machine = Machine::new().await;
    let file = json!({
        "type": "external_account",
        "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/p/providers/k",
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
        "token_url": format!("{}/v1/token", machine.url),
        "credential_source": {"file": machine.write("identity", "hunter2")},
    });
    machine.set_file("GOOGLE_APPLICATION_CREDENTIALS", &file.to_string());
    machine.answer("/v1/token", 200, TOKEN);
    machine.assert_sends_token(Cloud::Google).await;
    assert_eq!(machine.last_request()["subject_token"], "hunter2");
    assert_eq!(machine.last_request()["scope"], GOOGLE_SCOPE);

    machine.answer(
        "/v1/token",
        400,
        r#"{"error": "invalid_grant", "error_description": "hunter2"}"#,
    );
    assert!(
        machine
            .error(Cloud::Google)
            .await
            .contains("from GOOGLE_APPLICATION_CREDENTIALS")
    );
}

#[tokio::test]
async fn google_metadata_server_issues_a_token() {
    let machine = Machine::new().await;
    machine.answer(
        "/computeMetadata/v1/instance/service-accounts/default/token",
        200,
        TOKEN,
    );
    machine.assert_sends_token(Cloud::Google).await;
    assert_eq!(machine.last_request()["metadata-flavor"], "Google");
}

#[tokio::test]
async fn azure_application_proves_its_identity_with_a_token_file_or_a_secret() {
    let mut machine = Machine::new().await;
    machine.set_file("AZURE_FEDERATED_TOKEN_FILE", "identity\n");
    assert!(
        machine
            .error(Cloud::Azure)
            .await
            .ends_with("AZURE_TENANT_ID must also be set")
    );
    machine.set("AZURE_TENANT_ID", "tenant");
    machine.set("AZURE_CLIENT_ID", "client");
    machine.answer("/tenant/oauth2/v2.0/token", 200, TOKEN);
    machine.assert_sends_token(Cloud::Azure).await;
    let request = machine.last_request();
    assert_eq!(request["client_assertion"], "identity");
    assert_eq!(request["client_id"], "client");
    assert_eq!(request["scope"], "https://cognitiveservices.azure.com/.default");

    machine.set("AZURE_CLIENT_SECRET", "hunter2");
    machine.assert_sends_token(Cloud::Azure).await;
    assert_eq!(machine.last_request()["client_secret"], "hunter2");
    machine.answer(
        "/tenant/oauth2/v2.0/token",
        401,
        r#"{"error_description": "hunter2", "error_codes": [7000215]}"#,
    );
    assert!(
        machine
            .error(Cloud::Azure)
            .await
            .ends_with("401 Unauthorized (AADSTS7000215)")
    );
}

#[tokio::test]
async fn azure_managed_identity_issues_a_token() {
    let token = r#"{"access_token": "issued", "expires_on": "32472144000"}"#;
    let mut machine = Machine::new().await;
    machine.set("AZURE_CLIENT_ID", "client");
    machine.answer(AZURE_METADATA, 200, token);
    machine.assert_sends_token(Cloud::Azure).await;
    let request = machine.last_request();
    assert_eq!(request["metadata"], "true");
    assert_eq!(request["client_id"], "client");
    assert_eq!(request["resource"], "https://cognitiveservices.azure.com");

    machine.set("IDENTITY_ENDPOINT", &format!("{}/msi", machine.url));
    machine.set("IDENTITY_HEADER", "proof");
    machine.answer("/msi", 200, token);
    machine.assert_sends_token(Cloud::Azure).await;
    assert_eq!(machine.last_request()["x-identity-header"], "proof");
}

#[tokio::test(start_paused = true)]
async fn missing_credentials_are_reported_if_the_metadata_server_is_silent() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut machine = Machine::new().await;
    machine.use_server(&silent.local_addr().unwrap().to_string());
    for (cloud, source, advice) in [
        (Cloud::Aws, "AWS_WEB_IDENTITY_TOKEN_FILE", "set AWS_PROFILE"),
        (
            Cloud::Google,
            "gcloud's application default credentials",
            "set GOOGLE_APPLICATION_CREDENTIALS",
        ),
        (Cloud::Azure, "AZURE_FEDERATED_TOKEN_FILE", "set AZURE_TENANT_ID"),
    ] {
        let error = machine.error(cloud).await;
        for expected in ["found no", source, "no answer within 3 s", advice] {
            assert!(error.contains(expected), "{error}");
        }
    }
}

#[tokio::test]
async fn token_is_refreshed_once_and_survives_a_failed_refresh_until_it_expires() {
    let machine = Machine::new().await;
    machine.answer(AZURE_METADATA, 200, TOKEN);
    let credentials = machine.load(Cloud::Azure).await;
    let start = Timestamp::now();
    let token_after = async |minutes: u64| {
        let now = start.saturating_add(Duration::from_secs(minutes * 60));
        match &*credentials.current(|| now).await? {
            Secret::Token(token) => Ok::<_, Error>(token.value.clone()),
            Secret::Aws(_) => panic!("expected a token"),
        }
    };
    let burst = |minutes| futures::future::join_all((0..8).map(move |_| token_after(minutes)));
    assert_eq!(token_after(30).await.unwrap(), "issued");
    assert_eq!(machine.request_count(), 1);

    machine.answer(AZURE_METADATA, 500, "");
    assert!(
        burst(58)
            .await
            .into_iter()
            .all(|token| token.unwrap() == "issued")
    );
    assert_eq!(machine.request_count(), 2);
    assert!(
        burst(61)
            .await
            .into_iter()
            .all(|token| token.unwrap_err().to_string().contains("500"))
    );
    assert_eq!(machine.request_count(), 3);

    machine.answer(
        AZURE_METADATA,
        200,
        r#"{"access_token": "new", "expires_in": 86400}"#,
    );
    assert!(burst(62).await.into_iter().all(|token| token.unwrap() == "new"));
    assert_eq!(machine.request_count(), 4);
}

const AZURE_METADATA: &str = "/metadata/identity/oauth2/token";

/// The headers, query parameters and form fields of a request.
type Fields = BTreeMap<String, String>;

/// An environment and a home directory, and a loopback server in place of all cloud services.
struct Machine {
    environment: StaticEnv,
    home: TempDir,
    url: String,
    answers: Arc<Mutex<BTreeMap<String, (StatusCode, String)>>>,
    requests: Arc<Mutex<Vec<Fields>>>,
}

impl Machine {
    async fn new() -> Self {
        let mut machine = Self {
            environment: StaticEnv::default(),
            home: TempDir::new().unwrap(),
            url: String::new(),
            answers: Arc::default(),
            requests: Arc::default(),
        };
        machine.environment.home_dir = Some(machine.home.path().to_owned());
        let (answers, requests) = (Arc::clone(&machine.answers), Arc::clone(&machine.requests));
        let handler = move |uri: Uri, headers: HeaderMap, body: String| {
            let form = format!("{}&{body}", uri.query().unwrap_or_default());
            let mut fields: Fields = form_urlencoded::parse(form.as_bytes()).into_owned().collect();
            fields.extend(
                headers
                    .iter()
                    .map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned())),
            );
            requests.lock().push(fields);
            let answer = answers.lock().get(uri.path()).cloned();
            std::future::ready(answer.unwrap_or((StatusCode::NOT_FOUND, String::new())))
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        machine.use_server(&listener.local_addr().unwrap().to_string());
        tokio::spawn(axum::serve(listener, Router::new().fallback(handler)).into_future());
        machine
    }

    fn use_server(&mut self, address: &str) {
        self.url = format!("http://{address}");
        self.set("GCE_METADATA_HOST", address);
        for name in [
            "AWS_ENDPOINT_URL_STS",
            "AWS_EC2_METADATA_SERVICE_ENDPOINT",
            "AZURE_AUTHORITY_HOST",
            "AZURE_POD_IDENTITY_AUTHORITY_HOST",
        ] {
            self.set(name, &self.url.clone());
        }
    }

    fn set(&mut self, name: &str, value: &str) {
        self.environment.envs.insert(name.to_owned(), value.to_owned());
    }

    /// Sets a variable to the path of a new file.
    fn set_file(&mut self, name: &str, content: &str) {
        self.set(name, &self.write(name, content));
    }

    /// Writes a file in the home directory and returns its path.
    fn write(&self, name: &str, content: &str) -> String {
        let path = self.home.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn answer(&self, path: &str, status: u16, body: &str) {
        self.answers
            .lock()
            .insert(path.to_owned(), (status.try_into().unwrap(), body.to_owned()));
    }

    fn last_request(&self) -> Fields {
        self.requests.lock().last().unwrap().clone()
    }

    fn request_count(&self) -> usize {
        self.requests.lock().len()
    }

    fn context(&self) -> Context {
        system::context(self.environment.clone())
    }

    async fn load(&self, cloud: Cloud) -> Credentials {
        Credentials::load_from(cloud, self.context()).await.unwrap()
    }

    /// Returns the error of loading, which must not contain the secret `hunter2`.
    async fn error(&self, cloud: Cloud) -> String {
        let error = Credentials::load_from(cloud, self.context()).await.unwrap_err();
        assert!(!format!("{error} {error:?}").contains("hunter2"), "{error:?}");
        error.to_string()
    }

    async fn authorize(&self, cloud: Cloud) -> Parts {
        let request = Request::post("https://example.com/model")
            .header("authorization", "from the caller")
            .header("x-goog-user-project", "from the caller");
        let (mut request, ()) = request.body(()).unwrap().into_parts();
        let credentials = self.load(cloud).await;
        // The proxy needs a future that can move between threads.
        let task = tokio::spawn(async move {
            credentials
                .authorize(&mut request, b"{}", SCOPE)
                .await
                .map(|()| request)
        });
        task.await.unwrap().unwrap()
    }

    async fn assert_signs_as_role(&self) {
        let headers = self.authorize(Cloud::Aws).await.headers;
        assert!(
            headers["authorization"]
                .to_str()
                .unwrap()
                .contains("Credential=ROLE/")
        );
        assert_eq!(headers["x-amz-security-token"], "session");
    }

    async fn assert_sends_token(&self, cloud: Cloud) -> HeaderMap {
        let headers = self.authorize(cloud).await.headers;
        assert_eq!(headers["authorization"], "Bearer issued");
        assert!(headers["authorization"].is_sensitive());
        headers
    }
}
