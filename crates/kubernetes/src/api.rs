//! A client for the few Kubernetes API requests that the chart's pods make in their namespace.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use base64ct::{Base64, Encoding as _};
use haltgate_terminal::input_file;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, StatusCode, Url};
use serde_json::{Value, json};

use crate::error::KubernetesError;
use crate::release::Release;

/// The directory in which the kubelet mounts the credentials of the pod's service account.
const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The decoded keys and values of a Secret.
pub type SecretData = BTreeMap<String, String>;

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Claim,
    ConfigMap,
    Pod,
    Secret,
    StatefulSet,
}

pub struct Api {
    http: reqwest::Client,
    origin: Url,
    namespace: String,
}

impl Api {
    /// Creates a client that authenticates with the pod's service account.
    pub fn in_cluster() -> Result<Self, KubernetesError> {
        let variable = |name: &'static str| std::env::var(name).map_err(|_| KubernetesError::NotInPod(name));
        let (host, port) = (
            variable("KUBERNETES_SERVICE_HOST")?,
            variable("KUBERNETES_SERVICE_PORT")?,
        );
        let origin = match host.contains(':') {
            true => format!("https://[{host}]:{port}"),
            false => format!("https://{host}:{port}"),
        };
        let origin = Url::parse(&origin).map_err(KubernetesError::ApiAddress)?;
        let dir = Path::new(SERVICE_ACCOUNT_DIR);
        Ok(Self {
            http: haltgate_http_client::trusted_client(&origin, Some(&dir.join("ca.crt")))?,
            namespace: input_file::read_text(&dir.join("namespace"))?.trim().to_owned(),
            origin,
        })
    }

    /// Returns an object, or `None` if it does not exist.
    pub async fn get(&self, kind: Kind, name: &str) -> Result<Option<Value>, KubernetesError> {
        self.send(Method::GET, kind, name, None).await
    }

    /// Returns the text values of a Secret, or `None` if it does not exist.
    pub async fn secret(&self, name: &str) -> Result<Option<SecretData>, KubernetesError> {
        let Some(secret) = self.get(Kind::Secret, name).await? else {
            return Ok(None);
        };
        let decode = |(key, value): (&String, &Value)| {
            let bytes = Base64::decode_vec(value.as_str()?).ok()?;
            Some((key.clone(), String::from_utf8_lossy_owned(bytes)))
        };
        let data = secret.get("data").and_then(Value::as_object);
        Ok(Some(data.into_iter().flatten().filter_map(decode).collect()))
    }

    /// Returns a value of the release's state ConfigMap, which is empty if it is not set.
    pub async fn state(&self, release: &Release, key: &str) -> Result<String, KubernetesError> {
        let state = self.get(Kind::ConfigMap, &release.state_config_map()).await?;
        Ok(text(&state.unwrap_or_default(), &format!("/data/{key}")).to_owned())
    }

    /// Sets or deletes a value of the release's state ConfigMap.
    pub async fn set_state(
        &self,
        release: &Release,
        key: &str,
        value: Option<&str>,
    ) -> Result<(), KubernetesError> {
        let patch = json!({ "data": { key: value } });
        self.patch(Kind::ConfigMap, &release.state_config_map(), patch)
            .await
    }

    /// Creates an object that has the given top-level fields. Fails if it exists.
    pub async fn create(&self, kind: Kind, name: &str, mut fields: Value) -> Result<(), KubernetesError> {
        // GitOps tools may prune an object that has the release's instance label, so it is omitted.
        let metadata = json!({ "name": name, "labels": { "app.kubernetes.io/name": "haltgate" } });
        haltgate_terminal::output::add_fields(&mut fields, json!({ "metadata": metadata }));
        self.send(Method::POST, kind, "", Some(fields)).await.map(drop)
    }

    /// Applies a JSON merge patch, in which `null` deletes a key. Fails if the object is missing.
    pub async fn patch(&self, kind: Kind, name: &str, patch: Value) -> Result<(), KubernetesError> {
        self.send(Method::PATCH, kind, name, Some(patch)).await.map(drop)
    }

    /// Sets the given fields of an object, and creates it if necessary.
    pub async fn upsert(&self, kind: Kind, name: &str, fields: Value) -> Result<(), KubernetesError> {
        match self.get(kind, name).await? {
            Some(_) => self.patch(kind, name, fields).await,
            None => self.create(kind, name, fields).await,
        }
    }

    /// Deletes an object if it exists. With a `uid`, fails if another object now has its name.
    pub async fn delete(&self, kind: Kind, name: &str, uid: Option<&str>) -> Result<(), KubernetesError> {
        let options = json!({ "preconditions": { "uid": uid } });
        self.send(Method::DELETE, kind, name, Some(options))
            .await
            .map(drop)
    }

    async fn send(
        &self,
        method: Method,
        kind: Kind,
        name: &str,
        body: Option<Value>,
    ) -> Result<Option<Value>, KubernetesError> {
        let (group, resource) = match kind {
            Kind::Claim => ("api/v1", "persistentvolumeclaims"),
            Kind::ConfigMap => ("api/v1", "configmaps"),
            Kind::Pod => ("api/v1", "pods"),
            Kind::Secret => ("api/v1", "secrets"),
            Kind::StatefulSet => ("apis/apps/v1", "statefulsets"),
        };
        let failed = |reason: String| KubernetesError::ApiRequest {
            method: method.clone(),
            object: format!("{resource}/{name}"),
            reason,
        };
        let url = format!(
            "{}{group}/namespaces/{}/{resource}/{name}",
            self.origin, self.namespace
        );
        let token = own_token()?;
        let mut request = self.http.request(method.clone(), url.trim_end_matches('/'));
        request = request.bearer_auth(token.trim()).timeout(REQUEST_TIMEOUT);
        if let Some(body) = body {
            let content_type = match method == Method::PATCH {
                true => "application/merge-patch+json",
                false => "application/json",
            };
            request = request.header(CONTENT_TYPE, content_type).body(body.to_string());
        }
        let transport_error = |error| failed(haltgate_http_client::describe_error(error));
        let response = request.send().await.map_err(transport_error)?;
        let status = response.status();
        let bytes = response.bytes().await.map_err(transport_error)?;
        let body: Value =
            serde_json::from_slice(&bytes).map_err(|_| failed(format!("{status} without a JSON body")))?;
        if status.is_success() {
            Ok(Some(body))
        } else if status == StatusCode::NOT_FOUND && [Method::GET, Method::DELETE].contains(&method) {
            Ok(None)
        } else {
            Err(failed(format!("{status}: {}", text(&body, "/message"))))
        }
    }
}

/// Reads the token of the pod's service account. The kubelet rotates it, so it must not be cached.
pub fn own_token() -> Result<String, KubernetesError> {
    Ok(input_file::read_text(
        &Path::new(SERVICE_ACCOUNT_DIR).join("token"),
    )?)
}

/// Returns the string at a JSON pointer. Kubernetes omits empty strings.
pub fn text<'v>(object: &'v Value, pointer: &str) -> &'v str {
    object
        .pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

/// Returns the number at a JSON pointer. Kubernetes omits zeros.
pub fn number(object: &Value, pointer: &str) -> u64 {
    object.pointer(pointer).and_then(Value::as_u64).unwrap_or(0)
}
