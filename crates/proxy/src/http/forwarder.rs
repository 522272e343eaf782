//! Sends requests to an upstream, with its credentials and without Haltgate's.

use std::sync::Arc;

use bytes::Bytes;
use haltgate_http_client::forwarding::{self, contains_api_key};
use haltgate_http_client::{client_with_proxy, describe_error};
use haltgate_model_api::Provider;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method};
use parking_lot::Mutex;
use reqwest::Url;

use crate::capacity::ResponseMemory;
use crate::config::{Secret, StartError, Upstream, UpstreamSource};
use crate::failure::Failure;
use crate::http::credential::{Credential, Signature};
use crate::http::inbound::{KEY_HEADERS, RequestBody};
use crate::http::reply::{Cut, Reply};
use crate::http::target::Target;

/// The size limit of an error, or of the response to a free request.
const UNMETERED_BYTES_MAX: usize = 16 << 20;
/// The shortest key that is masked in a response. Local servers often have placeholders such as
/// `none`, which also occur in ordinary text.
const MASKED_KEY_BYTES_MIN: usize = 8;

/// The request headers that are forwarded with the proxy's provider key. Any other header could
/// select a project, an account to bill or a gateway's route, as `OpenAI-Project` does.
const MANAGED_KEY_HEADERS: [&str; 30] = [
    "accept",
    "anthropic-beta",
    "anthropic-version",
    "content-type",
    "http-referer",
    "openai-beta",
    "originator",
    "session-id",
    "session_id",
    "traceparent",
    "tracestate",
    "user-agent",
    "x-amzn-bedrock-accept",
    "x-amzn-bedrock-guardrailidentifier",
    "x-amzn-bedrock-guardrailversion",
    "x-amzn-bedrock-performanceconfig-latency",
    "x-amzn-bedrock-service-tier",
    "x-amzn-bedrock-trace",
    "x-app",
    "x-claude-code-session-id",
    "x-client-request-id",
    "x-goog-api-client",
    "x-goog-upload-command",
    "x-goog-upload-header-content-length",
    "x-goog-upload-header-content-type",
    "x-goog-upload-offset",
    "x-goog-upload-protocol",
    "x-title",
    "x-vertex-ai-llm-request-type",
    "x-vertex-ai-llm-shared-request-type",
];
/// The query parameters that are forwarded with the proxy's provider key.
const MANAGED_KEY_PARAMETERS: [&str; 24] = [
    "$alt",
    "after",
    "after_id",
    "alt",
    "api-version",
    "before",
    "before_id",
    "beta",
    "client_version",
    "force",
    "include",
    "include[]",
    "limit",
    "order",
    "pageSize",
    "pageToken",
    "page_size",
    "page_token",
    "purpose",
    "starting_after",
    "stream",
    "uploadType",
    "upload_id",
    "upload_protocol",
];
/// The response headers that identify the account of a provider key.
const ACCOUNT_HEADERS: [&str; 3] = [
    "anthropic-organization-id",
    "openai-organization",
    "openai-project",
];

/// The HTTP client for one upstream.
pub struct Forwarder {
    pub upstream: Upstream,
    pub base_url: Url,
    pub credential: Credential,
    /// Whether the client's Haltgate key is meant for the upstream. The upstream of a private proxy
    /// can be another Haltgate proxy.
    pub forwards_api_key: bool,
    pub client: reqwest::Client,
}

/// A request body that the HTTP client takes once it has a connection. A request whose body is
/// still here has not reached the upstream, and costs nothing.
#[derive(Clone, Default)]
pub struct PendingBody(Arc<Mutex<Option<RequestBody>>>);

impl PendingBody {
    pub fn new(body: RequestBody) -> Self {
        Self(Arc::new(Mutex::new(Some(body))))
    }

    /// Prevents the body from being sent. Returns false if it is too late.
    pub fn withdraw(&self) -> bool {
        self.0.lock().take().is_some()
    }
}

impl Forwarder {
    pub async fn new(upstream: Upstream, is_private: bool) -> Result<Self, StartError> {
        let invalid = |reason: &str| StartError::invalid(format!("upstream `{}`", upstream.name), reason);
        let base_url = Url::parse(&upstream.url)
            .ok()
            .filter(|url| ["http", "https"].contains(&url.scheme()))
            .ok_or_else(|| invalid("the URL is not valid; it must start with http:// or https://"))?;
        let credential = Credential::load(&upstream, &base_url, is_private).await;
        let credential = credential.map_err(|reason| invalid(&reason))?;
        let client = client_with_proxy(&base_url, upstream.ca.as_deref(), upstream.http_proxy.as_deref())
            .map_err(|error| invalid(&error.to_string()))?;
        Ok(Self {
            client,
            forwards_api_key: is_private
                && !upstream.is_managed()
                && base_url.host_str().and_then(Provider::from_host).is_none(),
            upstream,
            base_url,
            credential,
        })
    }

    /// Sends a request, and returns when the head of the response has arrived.
    pub async fn send(
        &self,
        head: Parts,
        target: &Target,
        body: &PendingBody,
        signature: &Signature,
    ) -> Result<reqwest::Response, Failure> {
        let authorization = head
            .headers
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok());
        if *signature == Signature::Kept && authorization.is_some_and(|text| text.contains("x-haltgate-sdk"))
        {
            return Err(Failure::invalid_request(
                "it was signed for the proxy's address, and the proxy lacks the AWS credentials to sign it \
                 again. Put those credentials in the program's environment, or use a Bedrock API key",
            ));
        }
        let url = self.url(&target.path, head.uri.query().unwrap_or_default());
        let mut outgoing = hyper::Request::new(()).into_parts().0;
        outgoing.uri = url
            .as_str()
            .parse()
            .map_err(|_| Failure::invalid_request("its URL is not valid"))?;
        outgoing.headers = self.request_headers(&head.headers, *signature == Signature::Kept);
        outgoing.method = head.method.clone();
        // The client's headers keep the connection's read buffer allocated.
        drop(head);
        let mut bytes = Bytes::new();
        if let Some(body) = body.0.lock().as_mut() {
            if let Some(compressed) = body.compressed.take().filter(|_| *signature == Signature::Kept) {
                body.bytes = compressed;
            }
            bytes = body.bytes.clone();
        }
        let provider = (self.upstream.provider, target.family);
        let authorized = self
            .credential
            .authorize(&mut outgoing, &bytes, provider, signature)
            .await;
        authorized.map_err(|error| {
            tracing::warn!(upstream = self.upstream.name, error, "cannot obtain credentials");
            Failure::unavailable(
                "upstream_unavailable",
                "The Haltgate proxy cannot obtain its credentials for the provider. Its log has the reason.",
            )
        })?;
        let has_body = outgoing.method == Method::POST || !bytes.is_empty();
        let mut request = self
            .client
            .request(outgoing.method, url)
            .headers(outgoing.headers);
        if has_body {
            request = request.header(header::CONTENT_LENGTH, bytes.len());
        }
        if has_body && body.0.lock().is_some() {
            let pending = body.clone();
            let take = async move { pending.0.lock().take().map(Bytes::from_owner).ok_or(Cut) };
            request = request.body(reqwest::Body::wrap_stream(futures::stream::once(take)));
        }
        drop(bytes);
        request.send().await.map_err(|error| self.failure(error))
    }

    fn url(&self, path: &str, query: &str) -> Url {
        let is_forwarded = |pair: &&str| {
            form_urlencoded::parse(pair.as_bytes())
                .next()
                .is_some_and(|(name, value)| {
                    let is_permitted = !self.upstream.is_managed()
                        || (MANAGED_KEY_PARAMETERS.contains(&&*name) && !pair.contains(';'));
                    is_permitted && (self.forwards_api_key || !contains_api_key(value.as_bytes()))
                })
        };
        let pairs = query.split('&').filter(is_forwarded);
        let query = self
            .base_url
            .query()
            .into_iter()
            .chain(pairs)
            .collect::<Vec<_>>()
            .join("&");
        let mut url = self.base_url.clone();
        url.set_path(path);
        url.set_query(Some(query.as_str()).filter(|query| !query.is_empty()));
        url
    }

    /// Returns whether a client may send this header with the upstream's credentials.
    pub fn permits_header(&self, name: &str) -> bool {
        !self.upstream.is_managed() || MANAGED_KEY_HEADERS.contains(&name)
    }

    /// Selects the headers to forward. If `is_signed`, their values must not change.
    fn request_headers(&self, received: &HeaderMap, is_signed: bool) -> HeaderMap {
        let mut headers = forwarding::request_headers(received);
        self.restore_for_sdk(received, &mut headers, |name| {
            name == "cookie" || name.starts_with("x-haltgate-")
        });
        if self.forwards_api_key {
            for name in KEY_HEADERS.into_iter().chain(["x-haltgate-key"]) {
                if let Some(value) = received.get(name) {
                    headers.insert(name, value.clone());
                }
            }
        }
        for name in received.keys().filter(|name| !self.permits_header(name.as_str())) {
            headers.remove(name);
        }
        if !is_signed {
            headers.remove(header::CONTENT_ENCODING);
        }
        let signed_headers = received
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok());
        if !(is_signed && signed_headers.is_some_and(|names| names.contains("accept-encoding"))) {
            headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        }
        headers
    }

    /// Copies the status and the headers of a response to `reply`, without sending them.
    pub fn copy_head(&self, response: &reqwest::Response, reply: &mut Reply) {
        reply.status = response.status();
        reply.headers = forwarding::response_headers(response.headers());
        self.restore_for_sdk(response.headers(), &mut reply.headers, |name| {
            ["location", "set-cookie", Reply::ERROR_HEADER].contains(&name)
        });
        let keys = self.secret_keys();
        for (name, value) in response.headers().iter().filter(|_| self.upstream.is_managed()) {
            let value = String::from_utf8_lossy(value.as_bytes());
            if ACCOUNT_HEADERS.contains(&name.as_str()) || keys.iter().any(|key| value.contains(key.expose()))
            {
                reply.headers.remove(name);
            }
        }
    }

    /// Restores headers that are normally removed, because an SDK's client addresses the server
    /// itself and does not know about the proxy.
    fn restore_for_sdk(
        &self,
        received: &HeaderMap,
        forwarded: &mut HeaderMap,
        is_restored: fn(&str) -> bool,
    ) {
        if self.upstream.source == UpstreamSource::Sdk {
            let restored = received.iter().filter(|(name, _)| is_restored(name.as_str()));
            forwarded.extend(restored.map(|(name, value)| (name.clone(), value.clone())));
        }
    }

    /// Returns the provider keys that must not appear in a response.
    fn secret_keys(&self) -> Vec<Secret> {
        let mut keys = self.credential.keys();
        keys.retain(|key| key.expose().len() >= MASKED_KEY_BYTES_MIN);
        keys
    }

    /// Masks the provider key in a body or in whole events, because some servers quote it in errors.
    pub fn mask_key(&self, mut bytes: Bytes) -> Bytes {
        for key in self.secret_keys() {
            // Some JSON encoders escape slashes.
            for spelling in [key.expose(), &key.expose().replace('/', "\\/")] {
                let text = String::from_utf8_lossy(&bytes);
                if text.contains(spelling) {
                    bytes = text.replace(spelling, "[masked]").into();
                }
            }
        }
        bytes
    }

    /// Reads an error, or the response to a free request, and masks the provider key in it.
    pub async fn read_unmetered(
        &self,
        mut response: reqwest::Response,
        mut memory: ResponseMemory,
    ) -> Result<Bytes, Failure> {
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| self.failure(error))? {
            if body.len() + chunk.len() > UNMETERED_BYTES_MAX {
                return Err(self.invalid_response("the response is too large"));
            }
            memory.grow_to(body.len() + chunk.len())?;
            body.extend_from_slice(&chunk);
        }
        Ok(memory.attach(self.mask_key(body.into())))
    }

    pub fn failure(&self, error: reqwest::Error) -> Failure {
        let mut reason = describe_error(error);
        if self.upstream.source == UpstreamSource::Sdk && reason.to_lowercase().contains("certificate") {
            reason += ". Haltgate always verifies the server, and cannot present a client certificate. Give \
                       the client the server's CA file, or meter these requests with `model_call`";
        }
        Failure::upstream(&self.upstream.name, "upstream_unavailable", reason)
    }

    pub fn invalid_response(&self, reason: impl std::fmt::Display) -> Failure {
        Failure::upstream(&self.upstream.name, "upstream_invalid_response", reason)
    }
}

#[cfg(test)]
mod tests {
    use haltgate_model_api::Family;
    use hyper::HeaderMap;

    use super::{Forwarder, Reply};
    use crate::config::{Secret, Upstream};

    async fn forwarder(family: Family, url: &str, key: Option<&str>) -> Forwarder {
        let mut upstream = Upstream::new("test", family, url);
        upstream.api_key = key.map(Secret::new);
        Forwarder::new(upstream, false).await.unwrap()
    }

    #[tokio::test]
    async fn url_extends_the_base_url_and_has_no_haltgate_key() {
        let azure = forwarder(Family::OpenAi, "http://host/openai/?version=1", None).await;
        assert_eq!(
            azure.url("/openai/responses", "key=hg%5Fa_b&x=1").as_str(),
            "http://host/openai/responses?version=1&x=1"
        );
        for (key, expected) in [(None, "?key=own"), (Some("managed"), "")] {
            let url = forwarder(Family::Gemini, "http://host", key)
                .await
                .url("/v1beta/models", "key=own");
            assert_eq!(url.as_str(), format!("http://host/v1beta/models{expected}"));
        }
    }

    #[tokio::test]
    async fn provider_key_is_masked_and_redirect_is_not_passed_on() {
        let forwarder = forwarder(Family::OpenAi, "http://host", Some("sk-provider")).await;
        let response = hyper::Response::builder()
            .status(307)
            .header("x-echo", "Bearer sk-provider")
            .header("location", "http://other");
        let response = reqwest::Response::from(response.body("bad key sk-provider").unwrap());
        let (mut reply, _) = Reply::new();
        forwarder.copy_head(&response, &mut reply);
        assert_eq!((reply.status.as_u16(), reply.headers.len()), (307, 0));
        let key = haltgate_decision::Digest::sha256(b"key");
        let consumer = crate::capacity::Consumer {
            network: None,
            upstream: None,
            key,
            organization: key,
        };
        let memory = super::ResponseMemory::new(
            &crate::capacity::Pool::new("test", 0, prometheus::IntGauge::new("used", "Used.").unwrap()),
            consumer,
        );
        assert_eq!(
            forwarder.read_unmetered(response, memory).await.unwrap(),
            "bad key [masked]"
        );
    }

    #[tokio::test]
    async fn client_credential_is_forwarded_only_without_a_managed_key() {
        let received = [
            ("accept-encoding", "gzip"),
            ("anthropic-beta", "a,b"),
            ("authorization", "Bearer own"),
            ("connection", "x-hop"),
            ("referer", "http://proxy/hg_a_b/v1"),
            ("x-api-key", "hg_a_b"),
            ("x-goog-fieldmask", "candidates"),
            ("x-haltgate-session", "run"),
            ("x-hop", "1"),
        ];
        let received = HeaderMap::from_iter(
            received.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())),
        );
        for (key, own) in [
            (None, Some(("authorization", "Bearer own"))),
            (Some("real"), None),
        ] {
            let headers = forwarder(Family::Anthropic, "http://host", key)
                .await
                .request_headers(&received, false);
            let mut sent: Vec<_> = headers
                .iter()
                .map(|(name, value)| (name.as_str(), value.to_str().unwrap()))
                .collect();
            sent.sort_unstable();
            let common = [("accept-encoding", "identity"), ("anthropic-beta", "a,b")];
            assert_eq!(sent, Vec::from_iter(common.into_iter().chain(own)));
        }
    }

    #[tokio::test]
    async fn single_run_forwards_the_key_for_another_proxy() {
        let forwarder = Forwarder::new(Upstream::new("test", Family::Gemini, "http://host"), true)
            .await
            .unwrap();
        for name in ["authorization", "x-api-key", "x-haltgate-key"] {
            let mut received = HeaderMap::new();
            received.insert(name, "hg_a_b".parse().unwrap());
            assert_eq!(
                forwarder.request_headers(&received, false).get(name),
                received.get(name)
            );
        }
        assert_eq!(
            forwarder.url("/v1/models", "key=hg_a_b").query(),
            Some("key=hg_a_b")
        );
    }
}
