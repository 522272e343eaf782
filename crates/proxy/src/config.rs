//! The proxy's settings and its configuration file, which docs/reference/proxy.md describes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::{NanoUsd, OrganizationId};
use haltgate_model_api::{Cloud, Family, Provider, matches_request};
use serde::Deserialize;

/// The longest time for which a response may continue without contact with the cluster.
const OUTAGE_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);
/// The names that an upstream cannot have, because they are the first segment of other paths.
const RESERVED_NAMES: [&str; 6] = ["v1", "v1alpha", "v1beta", "livez", "readyz", "metrics"];
/// The families whose own providers are the upstreams of a proxy without a configuration.
pub const DEFAULT_FAMILIES: [Family; 3] = [Family::OpenAi, Family::Anthropic, Family::Gemini];
/// The highest value of `max_request_bytes`. Several such requests must fit in memory.
const REQUEST_BYTES_MAX: usize = 128 << 20;
/// The open files that are left for connections to the cluster, and for refusing connections.
const RESERVED_FILES: usize = 256;
/// The lowest limit on open requests. The tool results of one request must fit.
const REQUESTS_MIN: usize = 320;
/// The highest limit on open requests, which bounds the memory for their buffers.
const REQUESTS_MAX: usize = 16_384;
/// The delay after a failure to accept a connection, which usually means that the process has no
/// file descriptors left.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The settings of a proxy.
#[derive(Debug, Clone)]
pub struct Config {
    /// The address to listen on. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The certificate with which the proxy serves HTTPS instead of HTTP.
    pub tls: Option<TlsFiles>,
    /// Whether the proxy presents its own certificate to the cluster.
    pub has_certificate: bool,
    /// The servers that requests are forwarded to. The first one of each API is its default.
    pub upstreams: Vec<Upstream>,
    /// Whether each tool call in a response needs a verdict before the client receives it.
    pub check_tool_calls: bool,
    /// The first segment of the path of every request to a *private* proxy, which serves only one
    /// program and forwards its requests to any server.
    pub path_secret: Option<Secret>,
    /// Whether a model without a price is free if its server has a loopback address.
    pub has_free_local_models: bool,
    /// The size limit of a request body.
    pub max_request_bytes: usize,
    /// How long open requests may continue after a shutdown has begun.
    pub shutdown_timeout: Duration,
    /// How long requests that have a hold continue without contact with the cluster.
    pub stream_outage_timeout: Duration,
    /// The process's limit on open files, from which the limits on connections and requests follow.
    pub open_files: Option<u64>,
    /// The settings for exporting OpenTelemetry spans. If it is `None`, no spans are exported.
    pub traces: Option<Traces>,
}

/// The certificate chain and the private key of the listener, as PEM files.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsFiles {
    /// The certificate chain.
    pub cert: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// The settings for exporting OpenTelemetry spans.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Traces {
    /// The gRPC endpoint of an OTLP collector, such as `http://127.0.0.1:4317`.
    pub endpoint: String,
    /// The fraction of requests without a `traceparent` header that are traced. The default is 1.
    pub ratio: Option<f64>,
}

/// A model server that the proxy forwards requests to.
#[derive(Debug, Clone)]
pub struct Upstream {
    /// The first segment of the paths that select this upstream.
    pub name: String,
    /// The provider that runs the server, or whose API it implements.
    pub provider: &'static Provider,
    /// The family whose SDKs take `url` as their base URL.
    pub family: Family,
    /// The base URL that those SDKs would use. For OpenAI, it includes `/v1`.
    pub url: String,
    /// The provider key to substitute for the client's credential.
    pub api_key: Option<Secret>,
    /// The file from which `api_key` is reloaded.
    pub api_key_file: Option<PathBuf>,
    /// Whether to substitute the standard credentials of the provider's cloud.
    pub cloud_credentials: bool,
    /// The AWS region, if the URL does not show it.
    pub region: Option<String>,
    /// The organizations that may use this upstream, or `None` for all.
    pub organizations: Option<Vec<OrganizationId>>,
    /// Whether every caller may use all stored objects that the credentials can reach.
    pub allow_stored_objects: bool,
    /// The model of each deployment or inference profile.
    pub models: Arc<BTreeMap<String, String>>,
    /// The price of a request that cannot be metered, by a pattern for its path at the upstream.
    pub fixed_prices: BTreeMap<String, NanoUsd>,
    /// The CA certificates for verifying the server, instead of the system's.
    pub ca: Option<PathBuf>,
    /// The URL of an HTTP proxy, or an empty string for none. By default, the environment decides.
    pub(crate) http_proxy: Option<String>,
    pub(crate) source: UpstreamSource,
}

/// Where the settings of an upstream come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpstreamSource {
    ConfigFile,
    Run,
    Sdk,
}

/// A credential. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Deserialize)]
pub struct Secret(String);

/// The reason why a proxy cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting, or a file that it names, is invalid.
    #[error("{setting}: {reason}")]
    Invalid {
        /// The setting or the file.
        setting: String,
        /// The reason why it is invalid.
        reason: String,
    },
    /// The proxy cannot listen on its address.
    #[error("cannot listen on {0}: {1}")]
    Listen(SocketAddr, std::io::Error),
    /// A single run cannot relay connections through the user's own proxy.
    #[error(transparent)]
    UnsupportedProxy(#[from] haltgate_http_client::UnsupportedProxyError),
}

impl StartError {
    pub(crate) fn invalid(setting: impl fmt::Display, reason: impl fmt::Display) -> Self {
        Self::Invalid {
            setting: setting.to_string(),
            reason: reason.to_string(),
        }
    }
}

impl Default for Config {
    /// Returns the default settings, with pass-through upstreams for the three providers.
    fn default() -> Self {
        let upstream = |family: Family| Upstream::new(family.name(), family, Upstream::default_url(family));
        Self {
            listen: (Ipv4Addr::LOCALHOST, 4000).into(),
            tls: None,
            has_certificate: false,
            upstreams: DEFAULT_FAMILIES.map(upstream).into(),
            check_tool_calls: true,
            path_secret: None,
            has_free_local_models: false,
            max_request_bytes: 64 << 20,
            shutdown_timeout: Duration::from_secs(600),
            stream_outage_timeout: Duration::from_secs(10),
            open_files: None,
            traces: None,
        }
    }
}

impl Config {
    /// Returns the settings of a [private](Self::path_secret) proxy on a free loopback port. It has
    /// no named upstreams, and leaves the tool calls to the SDK.
    pub fn private() -> Self {
        Self {
            listen: (Ipv4Addr::LOCALHOST, 0).into(),
            upstreams: Vec::new(),
            check_tool_calls: false,
            path_secret: Some(Secret::new(haltgate_client::attempt_token().replace('-', ""))),
            ..Self::default()
        }
    }

    /// Records that the proxy presents a certificate, and limits every upstream to the certificate's
    /// organization. `None` stands for a cluster-wide certificate, which serves all organizations.
    ///
    /// # Errors
    /// Fails if an upstream lists another organization.
    pub fn restrict_to_certificate(
        &mut self,
        organization: Option<&OrganizationId>,
    ) -> Result<(), StartError> {
        if let Some(own) = organization {
            for upstream in &mut self.upstreams {
                if let Some(other) = upstream.organizations.iter().flatten().find(|id| *id != own) {
                    return Err(StartError::invalid(
                        format_args!("the upstream `{}`", upstream.name),
                        format_args!(
                            "it lists the organization {other}, but the proxy's certificate is only for {own}"
                        ),
                    ));
                }
                upstream.organizations = Some(vec![own.clone()]);
            }
        }
        self.has_certificate = true;
        Ok(())
    }

    /// Reads the configuration file, if there is one, and the provider keys.
    ///
    /// # Errors
    /// Fails if the file is invalid, or if a key that it names is missing.
    pub fn load(path: Option<&Path>) -> Result<Self, StartError> {
        let keys = KeyReader {
            variable: |name| std::env::var(name).ok(),
            file: Secret::read,
        };
        match path {
            Some(path) => Self::read(path, keys),
            None => Self::parse("", Path::new(""), keys),
        }
    }

    /// Validates a configuration file without reading the keys and certificates that it names,
    /// which may not exist before the proxy is deployed.
    ///
    /// # Errors
    /// Fails if the file is invalid.
    pub fn check(path: &Path) -> Result<(), StartError> {
        let keys = KeyReader {
            variable: |_| Some("placeholder".to_owned()),
            file: |_| Ok(Secret::new("placeholder")),
        };
        let mut config = Self::read(path, keys)?;
        config.has_certificate = true;
        config.validate()
    }

    fn read(path: &Path, keys: KeyReader) -> Result<Self, StartError> {
        let text =
            std::fs::read_to_string(path).map_err(|error| StartError::invalid(path.display(), error))?;
        Self::parse(&text, path, keys)
    }

    fn parse(text: &str, path: &Path, keys: KeyReader) -> Result<Self, StartError> {
        let file: ConfigFile = toml::from_str(text).map_err(|error| {
            // The full error quotes the line, which may contain a key that was pasted by mistake.
            let before = error.span().and_then(|span| text.get(..span.start));
            let line = before.unwrap_or_default().matches('\n').count() + 1;
            StartError::invalid(format!("{}, line {line}", path.display()), error.message())
        })?;
        let directory = path.parent().unwrap_or(Path::new(""));
        let defaults = Self::default();
        let mut upstreams = defaults.upstreams;
        if let Some(sections) = file.upstreams {
            let resolve = |section: UpstreamSection| section.resolve(directory, keys);
            upstreams = sections.into_iter().map(resolve).collect::<Result<_, _>>()?;
        } else {
            for upstream in &mut upstreams {
                upstream.api_key = upstream
                    .provider
                    .key_variables
                    .iter()
                    .find_map(|name| Secret::from_trimmed(&(keys.variable)(name)?));
            }
        }
        let organizations = file
            .organizations
            .as_deref()
            .map(parse_organizations)
            .transpose()?;
        for upstream in upstreams
            .iter_mut()
            .filter(|upstream| upstream.organizations.is_none())
        {
            upstream.organizations.clone_from(&organizations);
        }
        let duration = |setting: &str, text: Option<String>, default| {
            text.map_or(Ok(default), |text| humantime::parse_duration(&text))
                .map_err(|_| StartError::invalid(setting, "must be a duration such as \"90s\" or \"5m\""))
        };
        Ok(Self {
            listen: file.listen.unwrap_or(defaults.listen),
            tls: file.tls.map(|tls| TlsFiles {
                cert: directory.join(tls.cert),
                key: directory.join(tls.key),
            }),
            has_certificate: false,
            upstreams,
            check_tool_calls: file.check_tool_calls.unwrap_or(defaults.check_tool_calls),
            path_secret: None,
            has_free_local_models: false,
            max_request_bytes: file.max_request_bytes.unwrap_or(defaults.max_request_bytes),
            shutdown_timeout: duration(
                "shutdown_timeout",
                file.shutdown_timeout,
                defaults.shutdown_timeout,
            )?,
            stream_outage_timeout: duration(
                "stream_outage_timeout",
                file.stream_outage_timeout,
                defaults.stream_outage_timeout,
            )?,
            open_files: None,
            traces: file.traces,
        })
    }

    /// Returns whether organizations must be kept from each other's stored objects. This is needed
    /// if several of them can use this upstream's credentials, through it or through another
    /// upstream.
    pub(crate) fn isolates_objects(&self, upstream: &Upstream) -> bool {
        let has_same_credentials =
            |other: &&Upstream| other.api_key == upstream.api_key && other.cloud() == upstream.cloud();
        let mut same = self.upstreams.iter().filter(has_same_credentials);
        let has_one_user = upstream.organizations.as_ref().is_some_and(|ids| ids.len() == 1)
            && same.all(|other| other.organizations == upstream.organizations);
        upstream.closes_stored_objects() && !has_one_user
    }

    /// Returns the limit on open requests. Each has a connection to its upstream, and there can be
    /// twice as many client connections.
    pub(crate) fn requests_max(&self) -> usize {
        let files = self.open_files.and_then(|files| usize::try_from(files).ok());
        (files.unwrap_or(usize::MAX).saturating_sub(RESERVED_FILES) / 3).clamp(REQUESTS_MIN, REQUESTS_MAX)
    }

    /// Checks the limits and the names. URLs and certificates are checked when they are loaded.
    pub(crate) fn validate(&self) -> Result<(), StartError> {
        let require = |is_valid: bool, setting: &str, reason: &str| match is_valid {
            true => Ok(()),
            false => Err(StartError::invalid(setting, reason)),
        };
        let can_forward = !self.upstreams.is_empty() || self.path_secret.is_some();
        require(can_forward, "upstreams", "must not be empty")?;
        require(
            (1..=REQUEST_BYTES_MAX).contains(&self.max_request_bytes),
            "max_request_bytes",
            &format!("must be between 1 and {REQUEST_BYTES_MAX}"),
        )?;
        require(
            self.stream_outage_timeout <= OUTAGE_TIMEOUT_MAX,
            "stream_outage_timeout",
            "must be at most one hour",
        )?;
        let ratio = self.traces.as_ref().and_then(|traces| traces.ratio);
        require(
            ratio.is_none_or(|ratio| (0.0..=1.0).contains(&ratio)),
            "traces.ratio",
            "must be between 0.0 and 1.0",
        )?;
        for upstream in &self.upstreams {
            let (name, setting) = (&upstream.name, format!("upstream `{}`", upstream.name));
            let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
            require(
                (1..=64).contains(&name.len()) && name.bytes().all(is_name_byte),
                &setting,
                "the name must have 1 to 64 letters, digits, hyphens and underscores",
            )?;
            require(
                !RESERVED_NAMES.contains(&name.as_str()) && !name.starts_with("hg_"),
                &setting,
                "this name is reserved; choose another one",
            )?;
            let count = self.upstreams.iter().filter(|other| other.name == *name).count();
            require(count == 1, &setting, "two upstreams have this name")?;
            require(
                upstream.fixed_prices.keys().all(|path| is_request_pattern(path)),
                &setting,
                "each key of `fixed_prices` must be a path, such as \"/v1/batches\" or \"POST /v1/batches\"",
            )?;
        }
        Ok(())
    }
}

/// Returns whether a text can be a key of [`Upstream::fixed_prices`]: a path, which may follow a
/// method.
pub fn is_request_pattern(text: &str) -> bool {
    text.split_once(' ')
        .map_or(text, |(_, path)| path)
        .starts_with('/')
}

impl Upstream {
    /// Creates an upstream that receives the client's own credential. The host of `url` identifies
    /// the provider. An unknown server is assumed to behave like the provider that defines
    /// `family`.
    pub fn new(name: &str, family: Family, url: &str) -> Self {
        Self {
            name: name.to_owned(),
            provider: provider_of_url(url).unwrap_or(Provider::from_family(family)),
            family,
            url: url.to_owned(),
            api_key: None,
            api_key_file: None,
            cloud_credentials: false,
            region: None,
            organizations: None,
            allow_stored_objects: false,
            models: Arc::default(),
            fixed_prices: BTreeMap::new(),
            ca: None,
            http_proxy: None,
            source: UpstreamSource::ConfigFile,
        }
    }

    /// Applies the settings of a single run.
    pub(crate) fn join_run(&mut self, fixed_prices: &BTreeMap<String, NanoUsd>) {
        self.fixed_prices.extend(fixed_prices.clone());
        self.source = UpstreamSource::Run;
    }

    /// Returns whether the proxy replaces the client's credential with its own.
    pub fn is_managed(&self) -> bool {
        self.api_key.is_some() || self.cloud_credentials
    }

    /// Returns whether the paths that reach stored objects are refused, because callers share them.
    pub(crate) fn closes_stored_objects(&self) -> bool {
        self.is_managed() && !self.allow_stored_objects
    }

    /// Returns the cloud whose credentials the proxy uses.
    pub(crate) fn cloud(&self) -> Option<Cloud> {
        self.provider.cloud.filter(|_| self.cloud_credentials)
    }

    /// Returns the highest fixed price that matches a path at the upstream.
    pub(crate) fn fixed_price(&self, method: &str, path: &str) -> Option<NanoUsd> {
        let prices = self.fixed_prices.iter();
        prices
            .filter(|(pattern, _)| matches_request(pattern, method, path))
            .map(|(_, price)| *price)
            .max()
    }

    /// Says how to allow the requests to a path that cannot be metered.
    pub(crate) fn fixed_price_hint(&self, path: &str) -> String {
        let advice = ". Only that price is charged, so it must be the most that one request can cost";
        match self.source {
            UpstreamSource::Sdk => "you can meter such requests yourself with `model_call`".to_owned(),
            UpstreamSource::Run => {
                format!("you can allow such requests with `haltgate run --fixed-price {path}=USD`{advice}")
            }
            UpstreamSource::ConfigFile => format!(
                "the operator can allow such requests by adding `fixed_prices = {{ \"{path}\" = USD }}` to the upstream `{}`{advice}",
                self.name
            ),
        }
    }

    /// Returns whether an organization may use this upstream.
    pub(crate) fn serves(&self, organization: &str) -> bool {
        let listed = self.organizations.as_ref();
        listed.is_none_or(|ids| ids.iter().any(|id| id.as_str() == organization))
    }

    /// Returns the base URL of the provider that defines a family. It is empty for Amazon Bedrock,
    /// which has one for each region.
    pub fn default_url(family: Family) -> &'static str {
        Provider::from_family(family).url.as_deref().unwrap_or_default()
    }
}

fn provider_of_url(url: &str) -> Option<&'static Provider> {
    Provider::from_host(reqwest::Url::parse(url).ok()?.host_str()?)
}

impl Secret {
    /// Wraps a credential.
    pub fn new(value: impl Into<String>) -> Self {
        Self(value.into())
    }

    /// Removes surrounding white space, and returns `None` if nothing remains.
    fn from_trimmed(value: &str) -> Option<Self> {
        Some(value.trim())
            .filter(|value| !value.is_empty())
            .map(Self::new)
    }

    /// Reads a key from a file. The error is a message for the operator.
    pub(crate) fn read(file: &Path) -> Result<Self, String> {
        let key = std::fs::read_to_string(file)
            .map_err(|error| format!("cannot read {}: {error}", file.display()))?;
        Self::from_trimmed(&key).ok_or_else(|| format!("{} is empty", file.display()))
    }

    pub(crate) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The functions that read a provider key from a variable and from a file.
#[derive(Clone, Copy)]
struct KeyReader {
    variable: fn(&str) -> Option<String>,
    file: fn(&Path) -> Result<Secret, String>,
}

/// The contents of the configuration file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigFile {
    listen: Option<SocketAddr>,
    tls: Option<TlsFiles>,
    check_tool_calls: Option<bool>,
    max_request_bytes: Option<usize>,
    shutdown_timeout: Option<String>,
    stream_outage_timeout: Option<String>,
    traces: Option<Traces>,
    organizations: Option<Vec<String>>,
    upstreams: Option<Vec<UpstreamSection>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UpstreamSection {
    name: String,
    provider: Option<String>,
    api: Option<Family>,
    url: Option<String>,
    api_key_env: Option<String>,
    api_key_file: Option<PathBuf>,
    #[serde(default)]
    cloud_credentials: bool,
    region: Option<String>,
    organizations: Option<Vec<String>>,
    #[serde(default)]
    allow_stored_objects: bool,
    #[serde(default)]
    models: BTreeMap<String, String>,
    #[serde(default)]
    fixed_prices: BTreeMap<String, f64>,
    ca: Option<PathBuf>,
}

impl UpstreamSection {
    /// Reads the key, and resolves the paths relative to `directory`.
    fn resolve(self, directory: &Path, keys: KeyReader) -> Result<Upstream, StartError> {
        let invalid = |reason: &str| StartError::invalid(format!("upstream `{}`", self.name), reason);
        let provider = self.provider().map_err(|reason| invalid(&reason))?;
        // Several providers serve Anthropic's API under this path.
        let is_anthropic = self
            .url
            .as_ref()
            .is_some_and(|url| url.trim_end_matches('/').ends_with("/anthropic"));
        let family = self.api.unwrap_or(if is_anthropic {
            Family::Anthropic
        } else {
            provider.family
        });
        let default_url = provider.url.as_ref().filter(|_| family == provider.family);
        let url = self.url.as_ref().or(default_url);
        let url = url
            .ok_or_else(|| invalid("set `url` to the base URL that you would give to the provider's SDK"))?;
        if self.cloud_credentials && provider.cloud.is_none() {
            return Err(invalid(
                "`cloud_credentials` needs a provider at AWS, Google Cloud or Azure; set `provider`",
            ));
        }
        let api_key_file = self.api_key_file.as_ref().map(|file| directory.join(file));
        let api_key = match (&self.api_key_env, &api_key_file, self.cloud_credentials) {
            (None, None, _) => None,
            (Some(name), None, false) => {
                // The message omits the name, because it may be a key that was pasted by mistake.
                let missing = "the environment variable that `api_key_env` names is not set, or is empty";
                let key = (keys.variable)(name).and_then(|key| Secret::from_trimmed(&key));
                Some(key.ok_or_else(|| invalid(missing))?)
            }
            (None, Some(file), false) => Some((keys.file)(file).map_err(|reason| invalid(&reason))?),
            _ => {
                return Err(invalid(
                    "set only one of `api_key_env`, `api_key_file` and `cloud_credentials`",
                ));
            }
        };
        let mut fixed_prices = BTreeMap::new();
        for (path, usd) in &self.fixed_prices {
            let price = haltgate_protocol::money::dollars("fixed_prices", *usd)
                .ok()
                .filter(|price| !price.is_negative());
            let price = price
                .ok_or_else(|| invalid("each of its `fixed_prices` must be an amount in USD, 0 or more"))?;
            fixed_prices.insert(path.clone(), price);
        }
        Ok(Upstream {
            provider,
            api_key,
            api_key_file,
            cloud_credentials: self.cloud_credentials,
            region: self.region.clone(),
            organizations: self
                .organizations
                .as_deref()
                .map(parse_organizations)
                .transpose()?,
            allow_stored_objects: self.allow_stored_objects,
            models: Arc::new(self.models.clone()),
            fixed_prices,
            ca: self.ca.as_ref().map(|ca| directory.join(ca)),
            ..Upstream::new(&self.name, family, url)
        })
    }

    /// Finds the provider by its ID, the host, the upstream's name or the API, in that order.
    fn provider(&self) -> Result<&'static Provider, String> {
        let by_name = Provider::from_id(&self.name);
        let found = match &self.provider {
            Some(id) => Provider::from_id(id),
            None => self
                .url
                .as_deref()
                .and_then(provider_of_url)
                .or(by_name)
                .or(self.api.map(Provider::from_family)),
        };
        found.ok_or_else(|| {
            let ids = Vec::from_iter(Provider::all().iter().map(|provider| provider.id.as_str()));
            format!(
                "its provider is unknown; set `api` and `url` for a compatible server, or set `provider` to one of {}",
                ids.join(", ")
            )
        })
    }
}

fn parse_organizations(names: &[String]) -> Result<Vec<OrganizationId>, StartError> {
    let ids: Option<Vec<_>> = names
        .iter()
        .map(|name| OrganizationId::parse(name).ok())
        .collect();
    ids.filter(|ids| !ids.is_empty()).ok_or_else(|| {
        StartError::invalid(
            "organizations",
            "must list the IDs of one or more organizations, such as [\"acme\"]",
        )
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{Config, KeyReader, Secret, StartError};

    fn parse(text: &str) -> Result<Config, StartError> {
        let keys = KeyReader {
            variable: |name| (name == "ANTHROPIC_API_KEY").then(|| "sk-secret\n".to_owned()),
            file: Secret::read,
        };
        let config = Config::parse(text, Path::new("/etc/proxy.toml"), keys)?;
        config.validate().map(|()| config)
    }

    #[test]
    fn default_upstream_is_managed_if_its_key_variable_is_set() {
        let config = parse("").unwrap();
        let keys = config.upstreams.iter().map(|upstream| {
            let key = upstream.api_key.as_ref().map(|key| key.expose());
            (upstream.name.as_str(), key)
        });
        assert_eq!(
            keys.collect::<Vec<_>>(),
            [
                ("openai", None),
                ("anthropic", Some("sk-secret")),
                ("gemini", None)
            ]
        );
        assert!(!format!("{config:?}").contains("sk-secret"));
    }

    #[test]
    fn errors_name_the_setting_and_never_quote_a_key() {
        let upstream = "[[upstreams]]\nname = 'a'\napi = 'openai'\n";
        for (text, expected) in [
            (
                format!("{upstream}api_key = 'sk-secret'"),
                "line 4: unknown field `api_key`",
            ),
            (format!("{upstream}api_key_env = 'sk-secret'"), "is not set"),
            (
                format!("{upstream}api_key_file = 'missing'"),
                "cannot read /etc/missing",
            ),
            (upstream.repeat(2), "two upstreams have this name"),
            (upstream.replace("'a'", "'v1'"), "reserved"),
            (upstream.replace("openai", "cohere"), "unknown variant `cohere`"),
            (format!("{upstream}provider = 'acme'"), "one of openai, anthropic"),
            (format!("{upstream}provider = 'azure'"), "set `url`"),
            (
                "[[upstreams]]\nname = 'deepseek'\napi = 'anthropic'".to_owned(),
                "set `url`",
            ),
            (
                format!("{upstream}cloud_credentials = true"),
                "needs a provider at AWS",
            ),
            (
                format!("{upstream}fixed_prices = {{ '/v1/batches' = -1 }}"),
                "0 or more",
            ),
            (
                format!("{upstream}fixed_prices = {{ batches = 1 }}"),
                "must be a path",
            ),
            ("shutdown_timeout = 'soon'".to_owned(), "shutdown_timeout"),
            ("stream_outage_timeout = '2h'".to_owned(), "at most one hour"),
            ("max_request_bytes = 0".to_owned(), "max_request_bytes"),
        ] {
            let error = parse(&text).unwrap_err().to_string();
            assert!(
                error.contains(expected) && !error.contains("sk-secret"),
                "{error}"
            );
        }
    }
}
