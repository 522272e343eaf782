//! The proxy's settings and its configuration file, which docs/reference/proxy.md describes.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use haltgate_decision::OrganizationId;
use haltgate_model_api::Provider;
use serde::Deserialize;

/// The names that an upstream cannot have, because they are the first segment of other paths.
const RESERVED_NAMES: [&str; 6] = ["v1", "v1alpha", "v1beta", "livez", "readyz", "metrics"];
/// The highest value of `max_request_bytes`. Several such requests must fit in memory.
const REQUEST_BYTES_MAX: usize = 128 << 20;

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
    /// The output limit that is added to a request that has none.
    pub default_max_output_tokens: u64,
    /// The size limit of a request body.
    pub max_request_bytes: usize,
    /// How long open requests may continue after a shutdown has begun.
    pub shutdown_timeout: Duration,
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
    /// The family of APIs that the server implements.
    pub provider: Provider,
    /// The base URL that the provider's SDK would use. For OpenAI, it includes `/v1`.
    pub url: String,
    /// The provider key to substitute. If it is `None`, the client's own credential is forwarded.
    pub api_key: Option<Secret>,
    /// The organizations that may use this upstream, or `None` for all.
    pub organizations: Option<Vec<OrganizationId>>,
    /// The provider's ID in the price table.
    pub price_provider: String,
    /// The CA certificates for verifying the server, instead of the system's.
    pub ca: Option<PathBuf>,
}

/// A credential. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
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
        let upstream = |(name, provider, _)| Upstream::new(name, provider, Upstream::default_url(provider));
        Self {
            listen: (Ipv4Addr::LOCALHOST, 4000).into(),
            tls: None,
            has_certificate: false,
            upstreams: PROVIDERS.map(upstream).into(),
            check_tool_calls: true,
            default_max_output_tokens: 16_384,
            max_request_bytes: 64 << 20,
            shutdown_timeout: Duration::from_secs(25),
            traces: None,
        }
    }
}

/// The supported providers. Each entry has the value of the setting `api`, which is also the name
/// of the default upstream, and the environment variables in which its SDK looks for a key.
const PROVIDERS: [(&str, Provider, &[&str]); 3] = [
    ("openai", Provider::OpenAi, &["OPENAI_API_KEY"]),
    ("anthropic", Provider::Anthropic, &["ANTHROPIC_API_KEY"]),
    ("gemini", Provider::Gemini, &["GOOGLE_API_KEY", "GEMINI_API_KEY"]),
];

impl Config {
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
        let read_env = |name: &str| std::env::var(name).ok();
        let Some(path) = path else {
            return Self::parse("", Path::new(""), &read_env);
        };
        let text =
            std::fs::read_to_string(path).map_err(|error| StartError::invalid(path.display(), error))?;
        Self::parse(&text, path, &read_env)
    }

    fn parse(text: &str, path: &Path, read_env: &dyn Fn(&str) -> Option<String>) -> Result<Self, StartError> {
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
            let resolve = |section: UpstreamSection| section.resolve(directory, read_env);
            upstreams = sections.into_iter().map(resolve).collect::<Result<_, _>>()?;
        } else {
            for (upstream, (_, _, names)) in upstreams.iter_mut().zip(PROVIDERS) {
                upstream.api_key = names
                    .iter()
                    .find_map(|name| Secret::from_trimmed(&read_env(name)?));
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
        let shutdown_timeout = match file.shutdown_timeout {
            Some(text) => humantime::parse_duration(&text)
                .map_err(|_| StartError::invalid("shutdown_timeout", "must be a duration such as \"25s\""))?,
            None => defaults.shutdown_timeout,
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
            default_max_output_tokens: file
                .default_max_output_tokens
                .unwrap_or(defaults.default_max_output_tokens),
            max_request_bytes: file.max_request_bytes.unwrap_or(defaults.max_request_bytes),
            shutdown_timeout,
            traces: file.traces,
        })
    }

    /// Returns whether several organizations use the provider key of an upstream, through that
    /// upstream or through others with the same key.
    pub(crate) fn shares_key(&self, upstream: &Upstream) -> bool {
        let mut same_key = self
            .upstreams
            .iter()
            .filter(|other| other.api_key == upstream.api_key);
        let has_one_user = upstream.organizations.as_ref().is_some_and(|ids| ids.len() == 1)
            && same_key.all(|other| other.organizations == upstream.organizations);
        upstream.api_key.is_some() && !has_one_user
    }

    /// Checks the limits and the names. URLs and certificates are checked when they are loaded.
    pub(crate) fn validate(&self) -> Result<(), StartError> {
        let require = |is_valid: bool, setting: &str, reason: &str| match is_valid {
            true => Ok(()),
            false => Err(StartError::invalid(setting, reason)),
        };
        require(!self.upstreams.is_empty(), "upstreams", "must not be empty")?;
        require(
            self.default_max_output_tokens > 0,
            "default_max_output_tokens",
            "must be at least 1",
        )?;
        require(
            (1..=REQUEST_BYTES_MAX).contains(&self.max_request_bytes),
            "max_request_bytes",
            &format!("must be between 1 and {REQUEST_BYTES_MAX}"),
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
                upstream.price_provider.len() <= 64,
                &setting,
                "`price_provider` must have at most 64 bytes",
            )?;
        }
        Ok(())
    }
}

impl Upstream {
    /// Returns whether every organization may use this upstream's provider key.
    pub fn shares_key_with_everyone(&self) -> bool {
        self.api_key.is_some() && self.organizations.is_none()
    }

    /// Creates an upstream that receives the client's own credential.
    pub fn new(name: &str, provider: Provider, url: &str) -> Self {
        let price_provider = match provider {
            Provider::OpenAi => "openai",
            Provider::Anthropic => "anthropic",
            Provider::Gemini => "google",
        };
        Self {
            name: name.to_owned(),
            provider,
            url: url.to_owned(),
            api_key: None,
            organizations: None,
            price_provider: price_provider.to_owned(),
            ca: None,
        }
    }

    /// Returns whether an organization may use this upstream.
    pub(crate) fn serves(&self, organization: &str) -> bool {
        let listed = self.organizations.as_ref();
        listed.is_none_or(|ids| ids.iter().any(|id| id.as_str() == organization))
    }

    /// Returns the base URL of the provider's own service.
    pub fn default_url(provider: Provider) -> &'static str {
        match provider {
            Provider::OpenAi => "https://api.openai.com/v1",
            Provider::Anthropic => "https://api.anthropic.com",
            Provider::Gemini => "https://generativelanguage.googleapis.com",
        }
    }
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

    pub(crate) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The contents of the configuration file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigFile {
    listen: Option<SocketAddr>,
    tls: Option<TlsFiles>,
    check_tool_calls: Option<bool>,
    default_max_output_tokens: Option<u64>,
    max_request_bytes: Option<usize>,
    shutdown_timeout: Option<String>,
    traces: Option<Traces>,
    organizations: Option<Vec<String>>,
    upstreams: Option<Vec<UpstreamSection>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UpstreamSection {
    name: String,
    api: String,
    url: Option<String>,
    api_key_env: Option<String>,
    api_key_file: Option<PathBuf>,
    organizations: Option<Vec<String>>,
    price_provider: Option<String>,
    ca: Option<PathBuf>,
}

impl UpstreamSection {
    /// Reads the key, and resolves the paths relative to `directory`.
    fn resolve(
        self,
        directory: &Path,
        read_env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Upstream, StartError> {
        let invalid = |reason: &str| StartError::invalid(format!("upstream `{}`", self.name), reason);
        let (_, provider, _) = PROVIDERS
            .into_iter()
            .find(|(api, ..)| *api == self.api)
            .ok_or_else(|| invalid("`api` must be \"openai\", \"anthropic\" or \"gemini\""))?;
        let api_key = match (&self.api_key_env, &self.api_key_file) {
            (None, None) => None,
            (Some(_), Some(_)) => return Err(invalid("set only one of `api_key_env` and `api_key_file`")),
            (Some(name), None) => {
                // The message omits the name, because it may be a key that was pasted by mistake.
                let missing = "the environment variable that `api_key_env` names is not set, or is empty";
                let key = read_env(name).and_then(|key| Secret::from_trimmed(&key));
                Some(key.ok_or_else(|| invalid(missing))?)
            }
            (None, Some(file)) => {
                let file = directory.join(file);
                let key = std::fs::read_to_string(&file)
                    .map_err(|error| invalid(&format!("cannot read {}: {error}", file.display())))?;
                Some(
                    Secret::from_trimmed(&key)
                        .ok_or_else(|| invalid(&format!("{} is empty", file.display())))?,
                )
            }
        };
        let url = self.url.as_deref().unwrap_or(Upstream::default_url(provider));
        let defaults = Upstream::new(&self.name, provider, url);
        Ok(Upstream {
            api_key,
            organizations: self
                .organizations
                .as_deref()
                .map(parse_organizations)
                .transpose()?,
            price_provider: self.price_provider.unwrap_or(defaults.price_provider),
            ca: self.ca.map(|ca| directory.join(ca)),
            ..defaults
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

    use super::{Config, StartError};

    fn parse(text: &str) -> Result<Config, StartError> {
        let read_env = |name: &str| (name == "ANTHROPIC_API_KEY").then(|| "sk-secret\n".to_owned());
        let config = Config::parse(text, Path::new("/etc/proxy.toml"), &read_env)?;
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
            (upstream.replace("openai", "cohere"), "`api` must be"),
            ("shutdown_timeout = 'soon'".to_owned(), "shutdown_timeout"),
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
