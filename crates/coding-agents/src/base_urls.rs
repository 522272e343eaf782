//! Points the base URL variables of the provider SDKs at the proxy.
//!
//! The value that a variable had becomes the upstream of its requests. A variable that was not set
//! shares the upstream of another variable of the same provider, or else gets the provider's own.
//! [`Provider::base_url_variables`] lists the variables.

use std::path::{Path, PathBuf};

use haltgate_connection::agent_connection::variable;
use haltgate_model_api::{Family, Provider};
use haltgate_proxy::{ProxyUrls, Upstream};
use haltgate_terminal::output;

/// The variables without which the clients of each family refuse to send a request.
const KEY_VARIABLES: [(Family, &str); 4] = [
    (Family::OpenAi, "OPENAI_API_KEY"),
    (Family::Anthropic, "ANTHROPIC_API_KEY"),
    (Family::Gemini, "GEMINI_API_KEY"),
    (Family::Gemini, "GOOGLE_GENERATIVE_AI_API_KEY"),
];
const PLACEHOLDER_KEY: &str = "provided-by-haltgate";
/// The prefixes of variables such as `GROQ_BASE_URL` and `GROQ_API_BASE`, which providers' SDKs and
/// LiteLLM read. A run leaves them unchanged, because the proxy may not know their clients' APIs.
const OTHER_PROVIDER_PREFIXES: &str = "BASETEN CEREBRAS CODESTRAL COHERE DASHSCOPE DEEPINFRA DEEPSEEK \
    FIREWORKS GROQ MINIMAX MISTRAL MOONSHOT NEBIUS NOVITA NVIDIA_NIM OPENROUTER PERPLEXITY SAMBANOVA \
    TOGETHER TOGETHER_AI XAI ZAI";
/// The hint for a server whose model calls are not counted.
pub const COMPATIBLE_API_HINT: &str = "if the server has a compatible API, make the command use it through OPENAI_BASE_URL or ANTHROPIC_BASE_URL";

/// Returns the value of an environment variable, or `None` if it is unset or empty.
pub type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The upstreams of the proxy, without duplicates.
#[derive(Debug)]
pub struct Upstreams {
    list: Vec<Upstream>,
    /// Whether the proxy also meters the requests that go to the providers' own hosts.
    pub intercepts: bool,
    /// The key variables that the run sets to a placeholder.
    placeholders: Vec<&'static str>,
}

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
    /// Creates an empty list.
    pub const fn new(intercepts: bool) -> Self {
        Self {
            list: Vec::new(),
            intercepts,
            placeholders: Vec::new(),
        }
    }

    /// Returns a placeholder for each missing key whose requests go to the central proxy at
    /// `central_url`, which has the real keys. A key in a `.env` file is not overridden.
    pub fn add_placeholder_keys(&mut self, central_url: &str, dir: &Path) -> Vec<(&'static str, String)> {
        let prefix = format!("{}/", central_url.trim_end_matches('/'));
        for (family, name) in KEY_VARIABLES {
            let url = base_url(family, &variable);
            let is_relayed = url == Upstream::default_url(family) || format!("{url}/").starts_with(&prefix);
            if is_relayed && !self.has_key(name) && find_in_env_file(name, dir).is_none() {
                self.placeholders.push(name);
            }
        }
        self.placeholders
            .iter()
            .map(|name| (*name, PLACEHOLDER_KEY.to_owned()))
            .collect()
    }

    /// Returns whether the command will have a value for the key variable `name`.
    pub fn has_key(&self, name: &str) -> bool {
        self.placeholders.contains(&name) || variable(name).is_some()
    }

    /// Adds the upstream for a client whose base URL is `url`.
    pub fn add(&mut self, family: Family, url: &str) -> Route {
        self.add_with_provider(Provider::from_family(family), family, url)
    }

    /// Does the same as [`Self::add`]. An unknown server is assumed to behave like `assumed`.
    fn add_with_provider(&mut self, assumed: &'static Provider, family: Family, url: &str) -> Route {
        let (base, suffix) = split(family, url);
        let host = base.parse::<hyper::Uri>().ok();
        let known = host.and_then(|uri| Provider::from_host(uri.host()?));
        let provider = known
            .or_else(|| haltgate_proxy::provider_behind_run(base))
            .unwrap_or(assumed);
        let same = Vec::from_iter(self.list.iter().filter(|other| other.provider.id == provider.id));
        if let Some(existing) = same
            .iter()
            .find(|other| other.family == family && other.url == base)
        {
            let upstream = existing.name.clone();
            return Route { upstream, suffix };
        }
        let name = match same.len() {
            0 => provider.id.clone(),
            count => format!("{}_{}", provider.id, count + 1),
        };
        let mut upstream = Upstream::new(&name, family, base);
        upstream.provider = provider;
        self.list.push(upstream);
        Route {
            upstream: name,
            suffix,
        }
    }

    /// Returns whether the requests to a URL are metered although they are not redirected.
    pub fn is_intercepted(&self, url: &str) -> bool {
        self.intercepts && haltgate_proxy::is_intercepted(url)
    }

    /// Returns the upstreams for the proxy's configuration.
    pub fn into_list(self) -> Vec<Upstream> {
        self.list
    }
}

impl Route {
    /// Returns the base URL at the running proxy.
    pub fn url(&self, proxy: &ProxyUrls) -> String {
        proxy.base_urls.get(&self.upstream).cloned().unwrap_or_default() + self.suffix
    }
}

impl BaseUrlVariable {
    /// Returns the variable's name and value.
    pub fn resolve(&self, proxy: &ProxyUrls) -> (&'static str, String) {
        (self.0, self.1.url(proxy))
    }
}

/// Adds the upstream of each base URL variable that a command in `dir` needs.
pub fn redirects(upstreams: &mut Upstreams, dir: &Path) -> Vec<BaseUrlVariable> {
    let mut redirects = Vec::new();
    for provider in Provider::all() {
        let has_default = !is_configured_in_file(provider, upstreams, dir) && provider.cloud.is_none();
        for own in &provider.base_url_variables {
            let url = match variable(&own.name) {
                // A cloud's client can derive its region or its way to sign in from the host.
                Some(url) if provider.cloud.is_some() && upstreams.is_intercepted(&url) => continue,
                Some(url) => url,
                None if has_default => base_url(provider.family, &variable) + &own.suffix,
                None => continue,
            };
            let route = upstreams.add_with_provider(provider, own.family.unwrap_or(provider.family), &url);
            redirects.push(BaseUrlVariable(&own.name, route));
        }
    }
    redirects
}

/// Warns about each variable of `OTHER_PROVIDER_PREFIXES` whose URL bypasses the proxy.
pub fn warn_about_unmetered_variables(upstreams: &Upstreams, dir: &Path) {
    for prefix in OTHER_PROVIDER_PREFIXES.split_whitespace() {
        for name in [format!("{prefix}_BASE_URL"), format!("{prefix}_API_BASE")] {
            let exported = variable(&name).map(|url| ("the environment".to_owned(), url));
            let in_file =
                || find_in_env_file(&name, dir).map(|(file, url)| (file.display().to_string(), url));
            if let Some((source, url)) = exported.or_else(in_file)
                && !upstreams.is_intercepted(&url)
            {
                output::warning(&format!(
                    "{source} sets {name}, and this run does not count the model calls that use it"
                ));
                output::hint(COMPATIBLE_API_HINT);
            }
        }
    }
}

/// Returns whether only a `.env` file has a base URL for a provider, and warns if it is not
/// metered.
///
/// A variable would override that URL, and send the key for one server to another. The URL cannot
/// become the upstream either, because a program that does not read the file would then send its
/// key to a server that an untrusted project has chosen.
fn is_configured_in_file(provider: &Provider, upstreams: &Upstreams, dir: &Path) -> bool {
    let names = || provider.base_url_variables.iter().map(|own| own.name.as_str());
    if names().any(|name| variable(name).is_some()) {
        return false;
    }
    let Some((name, (file, url))) = names().find_map(|name| Some((name, find_in_env_file(name, dir)?)))
    else {
        return false;
    };
    // The proxy's own default leads to the same server, and also reaches clients that ignore
    // proxies.
    if split(provider.family, &url).0 == Upstream::default_url(provider.family) {
        return false;
    }
    if !upstreams.is_intercepted(&url) {
        output::warning(&format!(
            "{} sets {name}, and model calls to that server are not counted",
            file.display()
        ));
        output::hint(&format!(
            "to count them, export {name} before you start `haltgate run`"
        ));
    }
    true
}

/// Returns the closest `.env` file that gives a variable a value, and that value.
fn find_in_env_file(name: &str, dir: &Path) -> Option<(PathBuf, String)> {
    // Some secret managers provide the file as a named pipe, which must be left to the command.
    let mut files = dir
        .ancestors()
        .map(|dir| dir.join(".env"))
        .filter(|file| file.is_file());
    files.find_map(|file| {
        let text = std::fs::read_to_string(&file).ok()?;
        let value = text.lines().rev().find_map(|line| {
            let (key, value) = line.split_once('=')?;
            (key.trim().trim_start_matches("export ") == name).then_some(value)
        });
        let value = value?.split_whitespace().next()?.trim_matches(['"', '\'']);
        (!value.is_empty() && !value.starts_with('#')).then(|| (file, value.to_owned()))
    })
}

/// Returns the base URL that the user has chosen for a family, in the form of its official SDK.
pub fn base_url(family: Family, variable: Variables<'_>) -> String {
    let mut names = Provider::from_family(family).base_url_variables.iter();
    let url = names.find_map(|own| variable(&own.name));
    let url = url.as_deref().unwrap_or(Upstream::default_url(family));
    split(family, url).0.to_owned()
}

/// Splits a URL into the official SDK's base URL and the start of the path that this SDK appends.
fn split(family: Family, url: &str) -> (&str, &'static str) {
    let suffixes: &[&str] = match family {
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
