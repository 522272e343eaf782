//! Points the base URL variables of the provider SDKs at the proxy.
//!
//! The value that a variable had becomes the upstream of its requests. A variable that was not set
//! shares the upstream of another variable of the same provider, or else gets the provider's own.

use haltgate_model_api::Family;
use haltgate_proxy::{Proxy, Upstream};

/// Returns the value of an environment variable, or `None` if it is unset or empty.
pub type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Each variable, its provider, and the path that its readers expect after the SDK's base URL. The
/// official SDK's variable comes first. LiteLLM and LangChain read the others.
const VARIABLES: [(&str, Family, &str); 7] = [
    ("OPENAI_BASE_URL", Family::OpenAi, ""),
    ("OPENAI_API_BASE", Family::OpenAi, ""),
    ("ANTHROPIC_BASE_URL", Family::Anthropic, ""),
    ("ANTHROPIC_API_BASE", Family::Anthropic, ""),
    ("ANTHROPIC_API_URL", Family::Anthropic, ""),
    ("GOOGLE_GEMINI_BASE_URL", Family::Gemini, ""),
    ("GEMINI_API_BASE", Family::Gemini, "/v1beta"),
];
const LOOPBACK_HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];

/// The upstreams of the proxy, without duplicates.
#[derive(Debug, Default)]
pub struct Upstreams(Vec<Upstream>);

/// The way to an upstream through the proxy, whose address is not known yet.
#[derive(Debug)]
pub struct Route {
    upstream: String,
    /// The part of the provider's own path that the client expects in its base URL.
    suffix: &'static str,
}

/// A variable to set to a [`Route`].
#[derive(Debug)]
pub struct BaseUrlVariable(pub &'static str, pub Route);

impl Upstreams {
    /// Adds the upstream for a client whose base URL is `url`.
    pub fn add(&mut self, provider: Family, url: &str) -> Route {
        let (base, suffix) = split(provider, url);
        let is_same = |other: &&Upstream| other.family == provider && other.url == base;
        if let Some(existing) = self.0.iter().find(is_same) {
            let upstream = existing.name.clone();
            return Route { upstream, suffix };
        }
        let family = provider.name();
        let upstream = match self.0.iter().filter(|other| other.family == provider).count() {
            0 => family.to_owned(),
            count => format!("{family}-{}", count + 1),
        };
        self.0.push(Upstream::new(&upstream, provider, base));
        Route { upstream, suffix }
    }

    pub fn into_list(self) -> Vec<Upstream> {
        self.0
    }
}

impl Route {
    pub fn url(&self, proxy: &Proxy) -> String {
        proxy.base_url(&self.upstream) + self.suffix
    }
}

impl BaseUrlVariable {
    pub fn resolve(&self, proxy: &Proxy) -> (&'static str, String) {
        (self.0, self.1.url(proxy))
    }
}

/// Adds the upstream of each base URL variable.
pub fn redirects(upstreams: &mut Upstreams, variable: Variables<'_>) -> Vec<BaseUrlVariable> {
    let redirect = |(name, provider, suffix): (&'static str, Family, &str)| {
        let url = variable(name).unwrap_or_else(|| base_url(provider, variable) + suffix);
        BaseUrlVariable(name, upstreams.add(provider, &url))
    };
    VARIABLES.map(redirect).into()
}

/// Returns the base URL that the user has chosen for a provider, in the form of its official SDK.
pub fn base_url(provider: Family, variable: Variables<'_>) -> String {
    let mut names = VARIABLES.iter().filter(|(_, owner, _)| *owner == provider);
    let url = names.find_map(|(name, ..)| variable(name));
    split(
        provider,
        url.as_deref().unwrap_or(Upstream::default_url(provider)),
    )
    .0
    .to_owned()
}

/// Splits a URL into the official SDK's base URL and the start of the path that this SDK appends.
fn split(provider: Family, url: &str) -> (&str, &'static str) {
    let suffixes: &[&str] = match provider {
        Family::OpenAi | Family::Bedrock => &[],
        Family::Anthropic => &["/v1/messages", "/v1"],
        Family::Gemini => &["/v1beta", "/v1alpha", "/v1"],
    };
    let url = url.trim().trim_end_matches('/');
    let split = suffixes
        .iter()
        .find_map(|suffix| Some((url.strip_suffix(suffix)?, *suffix)));
    split.unwrap_or((url, ""))
}

/// Adds loopback to both spellings of `NO_PROXY`, because an outbound HTTP proxy cannot reach it.
pub fn no_proxy(variable: Variables<'_>) -> [(&'static str, String); 2] {
    [("NO_PROXY", "no_proxy"), ("no_proxy", "NO_PROXY")].map(|(name, other)| {
        let existing = variable(name).or_else(|| variable(other)).unwrap_or_default();
        let mut hosts = Vec::from_iter(existing.split(',').map(str::trim).filter(|host| !host.is_empty()));
        // Many clients recognize the wildcard only if it is the whole value.
        if hosts != ["*"] {
            let missing = Vec::from_iter(LOOPBACK_HOSTS.into_iter().filter(|host| !hosts.contains(host)));
            hosts.extend(missing);
        }
        (name, hosts.join(","))
    })
}
