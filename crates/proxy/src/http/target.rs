//! Finds the upstream of a request, its path there, and how the proxy treats that path.

use haltgate_decision::NanoUsd;
use haltgate_model_api::{Api, Endpoint, Family, Provider, Route, RouteKind};
use hyper::header::UPGRADE;
use hyper::http::request::Parts;
use hyper::{HeaderMap, StatusCode};
use reqwest::Url;

use crate::config::Upstream;
use crate::failure::Failure;

/// The query parameters that Google's APIs may receive in addition to `alt`. Its servers have
/// others that change the method, or that remove the usage from the response.
const GOOGLE_PARAMETERS: [&str; 10] = [
    "beta",
    "force",
    "key",
    "pageSize",
    "pageToken",
    "page_size",
    "page_token",
    "uploadType",
    "upload_id",
    "upload_protocol",
];

/// The destination of a request at its upstream.
#[derive(Debug)]
pub struct Target {
    /// The whole path at the upstream, such as `/v1/messages`.
    pub path: String,
    /// The family that the path belongs to.
    pub family: Family,
    /// The endpoint of a request that is metered, or `None` if the request is free.
    pub endpoint: Option<Endpoint>,
    /// Whether the request is free, and has a JSON body that can refer to stored objects.
    pub counts_tokens: bool,
    /// The operator's price for a request that cannot be metered.
    pub fixed_price: Option<NanoUsd>,
}

/// Splits `/first/rest` into `first` and `/rest`.
pub fn split_segment(path: &str) -> (&str, &str) {
    let path = path.trim_prefix('/');
    path.split_at(path.find('/').unwrap_or(path.len()))
}

/// Returns the family whose API the client uses. `path` has no key or secret prefix.
pub fn client_family(upstreams: &[Upstream], path: &str, headers: &HeaderMap) -> Family {
    let (name, rest) = split_segment(path);
    let named = upstreams.iter().find(|upstream| upstream.name == name);
    let from_headers = match () {
        () if headers.contains_key("anthropic-version") => Family::Anthropic,
        () if headers.contains_key("x-goog-api-key") => Family::Gemini,
        () => Family::OpenAi,
    };
    named
        .map(|upstream| upstream.family)
        .or_else(|| family_of_path(path))
        .or_else(|| family_of_path(rest))
        .unwrap_or(from_headers)
}

/// Guesses the family from a path, if the path belongs to only one.
fn family_of_path(path: &str) -> Option<Family> {
    let mut segments = path.split('/').skip(1);
    match (segments.next()?, segments.next()?) {
        ("v1beta" | "v1alpha", _) => Some(Family::Gemini),
        ("model", _) => Some(Family::Bedrock),
        ("v1", "messages" | "complete") => Some(Family::Anthropic),
        ("v1", "chat" | "completions" | "responses" | "embeddings") => Some(Family::OpenAi),
        // The IDs of OpenAI's fine-tuned models also contain colons.
        ("v1", "models") => segments
            .next()?
            .split_once(':')
            .filter(|(model, _)| *model != "ft")
            .map(|_| Family::Gemini),
        _ => None,
    }
}

/// Returns the index of the upstream that a path selects, and the rest of the path.
pub fn select_upstream<'p>(
    upstreams: &[Upstream],
    path: &'p str,
    family: Family,
) -> Result<(usize, &'p str), Failure> {
    let (name, rest) = split_segment(path);
    let named = upstreams.iter().position(|upstream| upstream.name == name);
    let default = || {
        Some((
            upstreams.iter().position(|upstream| upstream.family == family)?,
            path,
        ))
    };
    named.map(|index| (index, rest)).or_else(default).ok_or_else(|| {
        not_found("This Haltgate proxy has no upstream for this path. The base URL must end with the name of one of its `upstreams`.")
    })
}

impl Target {
    /// Returns the target of one of the proxy's own requests.
    pub fn free(path: String, family: Family) -> Self {
        Self {
            path,
            family,
            endpoint: None,
            counts_tokens: false,
            fixed_price: None,
        }
    }

    /// Classifies a request. `rest` is the part of its path that follows the name of the upstream.
    /// `isolates_objects` closes the paths that only a fixed price would open.
    pub fn find(
        (upstream, base_url): (&Upstream, &Url),
        rest: &str,
        request: &Parts,
        isolates_objects: bool,
    ) -> Result<Self, Failure> {
        let (method, base) = (request.method.as_str(), base_url.path().trim_end_matches('/'));
        // Some clients have the version in their base URL, and others add it to each path.
        let versioned = match upstream.family {
            Family::OpenAi | Family::Anthropic if !rest.starts_with("/v1/") => format!("/v1{rest}"),
            _ => rest.to_owned(),
        };
        let has_version = upstream.family == Family::OpenAi || base.ends_with("/v1");
        // Perplexity and GitHub Copilot serve some paths only without a version, and others only with it.
        let is_metered =
            |path: &str| matches!(upstream.provider.route(method, path).kind, RouteKind::Metered(_));
        let needs_version = |tail: &str| {
            base.is_empty()
                && is_metered("/chat/completions")
                && is_metered(&versioned)
                && !is_metered(&format!("/{tail}"))
        };
        let path = match versioned.strip_prefix("/v1/") {
            Some(tail) if has_version && !needs_version(tail) => format!("{base}/{tail}"),
            _ => format!("{base}{versioned}"),
        };
        let is_own_host = base_url.host_str().and_then(Provider::from_host) == Some(upstream.provider);
        let mut route = route(upstream, method, [&path, rest, &versioned]);
        // At a gateway, any path could lead to the model API.
        if route.kind == RouteKind::Outside && !is_own_host {
            route.kind = RouteKind::Unsupported;
        }
        Self::new(upstream, (path, route), request, isolates_objects)
    }

    /// Classifies a request that was sent to the provider's own host. Its path stays as it is.
    pub fn intercepted(upstream: &Upstream, request: &Parts) -> Result<Self, Failure> {
        let path = request.uri.path();
        let route = upstream.provider.route(request.method.as_str(), path);
        Self::new(upstream, (path.to_owned(), route), request, false)
    }

    pub fn new(
        upstream: &Upstream,
        (path, Route { family, kind }): (String, Route),
        request: &Parts,
        isolates_objects: bool,
    ) -> Result<Self, Failure> {
        let upgrade = request.headers.get(UPGRADE);
        if upgrade.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket")) {
            // On this status, Codex falls back to HTTP at once.
            let message = "The Haltgate proxy cannot meter WebSocket connections. Use HTTP.";
            return Err(Failure::new(
                StatusCode::UPGRADE_REQUIRED,
                "websocket_not_supported",
                message,
            ));
        }
        let method = request.method.as_str();
        let mut target = Self {
            fixed_price: upstream.fixed_price(method, &path),
            counts_tokens: kind == RouteKind::Free && method == "POST",
            endpoint: None,
            path,
            family,
        };
        match kind {
            RouteKind::Metered(endpoint) => {
                let provider = upstream.provider;
                target.endpoint = Some(Endpoint { provider, ..endpoint });
            }
            RouteKind::Stored if upstream.closes_stored_objects() => return Err(closed_path(upstream)),
            RouteKind::Free | RouteKind::Stored => {}
            RouteKind::Outside if !upstream.is_managed() => return Ok(target),
            // A request in an unknown format could refer to any stored object.
            RouteKind::Unsupported if target.fixed_price.is_some() && isolates_objects => {
                return Err(closed_path(upstream));
            }
            RouteKind::Unsupported if target.fixed_price.is_some() => {
                target.endpoint = Some(Endpoint {
                    provider: upstream.provider,
                    family,
                    api: Api::FixedPrice,
                    model: None,
                    is_streamed: None,
                });
            }
            RouteKind::Outside => {
                return Err(not_found(
                    "The Haltgate proxy uses its credentials only for the provider's model API.",
                ));
            }
            RouteKind::Unsupported => {
                return Err(not_found(format!(
                    "The Haltgate proxy cannot meter {method} {}, so it has not forwarded the request. If the base URL is right, {}.",
                    target.path,
                    upstream.fixed_price_hint(&target.path)
                )));
            }
        }
        if upstream.provider.family == Family::Gemini {
            check_google_query(request.uri.query().unwrap_or_default())?;
        }
        Ok(target)
    }
}

/// Classifies a request by its whole `path` at the upstream. A gateway adds its own prefix, so
/// there are two further attempts: `rest`, which is the path without the base URL, and then
/// `versioned`, which is `rest` as the provider that defines the family would receive it.
fn route(upstream: &Upstream, method: &str, [path, rest, versioned]: [&str; 3]) -> Route {
    let is_known = |route: &Route| !matches!(route.kind, RouteKind::Outside | RouteKind::Unsupported);
    let (provider, standard) = (upstream.provider, Provider::from_family(upstream.family));
    let whole = provider.route(method, path);
    // A path that stores an object at one provider can run a model at another.
    let in_family = Some(standard.route(method, versioned))
        .filter(|route| route.kind != RouteKind::Stored || provider == standard);
    let mut routes = [whole.clone(), provider.route(method, rest)]
        .into_iter()
        .chain(in_family);
    routes.find(is_known).unwrap_or(Route {
        family: upstream.family,
        ..whole
    })
}

fn check_google_query(query: &str) -> Result<(), Failure> {
    let is_known = form_urlencoded::parse(query.as_bytes()).all(|(name, value)| match &*name {
        "alt" | "$alt" => matches!(&*value, "sse" | "json" | "media" | "json;enum-encoding=int"),
        // Some servers treat a semicolon as a separator.
        name => GOOGLE_PARAMETERS.contains(&name) && !value.contains(';'),
    });
    is_known.ok_or_else(|| {
        let names = GOOGLE_PARAMETERS.join(", ");
        Failure::invalid_request(format_args!(
            "its query may contain only alt=sse, alt=json and the parameters {names}"
        ))
    })
}

fn closed_path(upstream: &Upstream) -> Failure {
    let message = format!(
        "All callers share the credentials of the upstream `{}`, so the Haltgate proxy does not \
         serve paths that could reach files or other stored objects. Ask the operator to set \
         `allow_stored_objects`, or use your own provider key with a pass-through upstream.",
        upstream.name
    );
    Failure::new(StatusCode::FORBIDDEN, "unknown_stored_object", message)
}

fn not_found(message: impl Into<String>) -> Failure {
    Failure::new(StatusCode::NOT_FOUND, "unsupported_path", message)
}

#[cfg(test)]
mod tests {
    use haltgate_model_api::Family;
    use hyper::Request;

    use super::{Target, client_family, select_upstream};
    use crate::config::{Config, Secret, Upstream};

    /// Returns the upstream's index, the path there and the API, or the status of the refusal.
    fn find(upstreams: &[Upstream], request: &str, headers: &[(&str, &str)]) -> String {
        let (method, uri) = request.split_once(' ').unwrap();
        let builder = Request::builder().method(method).uri(uri);
        let builder = headers
            .iter()
            .fold(builder, |builder, (name, value)| builder.header(*name, *value));
        let head = builder.body(()).unwrap().into_parts().0;
        let family = client_family(upstreams, head.uri.path(), &head.headers);
        let found = select_upstream(upstreams, head.uri.path(), family).and_then(|(index, rest)| {
            let upstream = &upstreams[index];
            let url = upstream.url.parse().unwrap();
            let target = Target::find((upstream, &url), rest, &head, upstream.is_managed())?;
            let api = target.endpoint.map_or("free", |endpoint| endpoint.api.name());
            Ok(format!("{index} {} {api}", target.path))
        });
        found.unwrap_or_else(|failure| failure.status.as_u16().to_string())
    }

    #[test]
    fn path_selects_the_upstream_or_is_refused() {
        let upstreams = Config::default().upstreams;
        for (request, expected) in [
            ("POST /openai/v1/responses", "0 /v1/responses responses"),
            ("POST /openai/responses", "0 /v1/responses responses"),
            ("POST /v1/messages", "1 /v1/messages messages"),
            ("POST /anthropic/messages", "1 /v1/messages messages"),
            (
                "POST /v1/models/m:generateContent",
                "2 /v1/models/m:generateContent generate_content",
            ),
            ("DELETE /openai/v1/files/f", "0 /v1/files/f free"),
            ("POST /openai/v1/messages", "404"),
            ("POST /other/v1/messages", "404"),
            ("POST /openai/v1/batches", "404"),
            ("GET /openai/v1/models/../files", "404"),
            ("POST /model/m/converse", "404"),
        ] {
            assert_eq!(find(&upstreams, request, &[]), expected, "{request}");
        }
        let version = [("anthropic-version", "2023-06-01")];
        assert_eq!(find(&upstreams, "GET /v1/models", &version), "1 /v1/models free");
        assert_eq!(
            find(&upstreams, "GET /v1/responses", &[("upgrade", "WebSocket")]),
            "426"
        );
    }

    #[test]
    fn version_is_kept_only_for_the_paths_that_need_it() {
        let upstreams = [Upstream::new("a", Family::OpenAi, "https://api.perplexity.ai")];
        for (request, expected) in [
            (
                "POST /a/v1/chat/completions",
                "0 /chat/completions chat_completions",
            ),
            ("POST /a/v1/agent", "0 /v1/agent responses"),
        ] {
            assert_eq!(find(&upstreams, request, &[]), expected);
        }
    }

    #[test]
    fn gateway_cannot_turn_a_model_call_into_a_path_outside_the_api() {
        let mut chatgpt = Upstream::new("a", Family::OpenAi, "https://chatgpt.com");
        assert_eq!(find(&[chatgpt.clone()], "POST /a/login", &[]), "0 /login free");
        chatgpt.url = "https://gateway.example".to_owned();
        assert_eq!(find(&[chatgpt], "POST /a/login", &[]), "404");
        let mistral = Upstream::new("a", Family::OpenAi, "https://api.mistral.ai/v1");
        assert_eq!(find(&[mistral], "POST /a/v1/conversations", &[]), "404");
        let mut azure = Upstream::new("a", Family::OpenAi, "https://r.openai.azure.com");
        azure.url = "https://gateway.example/azure".to_owned();
        assert_eq!(
            find(&[azure], "POST /a/openai/deployments/d/embeddings", &[]),
            "0 /azure/openai/deployments/d/embeddings embeddings"
        );
    }

    #[test]
    fn shared_key_reaches_only_the_model_api_even_with_fixed_prices() {
        let mut upstream = Upstream::new("a", Family::Anthropic, "https://api.anthropic.com");
        upstream.api_key = Some(Secret::new("key"));
        let price = "1".parse().unwrap();
        upstream.fixed_prices = ["/v1/messages/batches", "/v1/oauth/**"]
            .map(|path| (path.to_owned(), price))
            .into();
        for (request, expected) in [
            ("POST /a/v1/messages/batches", "403"),
            ("POST /a/v1/oauth/token", "404"),
            ("GET /a/v1/organizations/users", "404"),
            ("GET /a/v1/files", "403"),
        ] {
            assert_eq!(find(&[upstream.clone()], request, &[]), expected, "{request}");
        }
    }

    #[test]
    fn stored_objects_need_the_callers_own_key_or_the_operators_permission() {
        let mut upstream = Upstream::new("a", Family::OpenAi, "https://api.openai.com/v1");
        let url = upstream.url.parse().unwrap();
        for (method, path) in [("GET", "/files"), ("DELETE", "/vector_stores/vs_1")] {
            let request = Request::builder().method(method).uri(path);
            let head = request.body(()).unwrap().into_parts().0;
            for (key, is_allowed, expected) in [
                (None, false, None),
                (Some("key"), false, Some(403)),
                (Some("key"), true, None),
            ] {
                upstream.api_key = key.map(Secret::new);
                upstream.allow_stored_objects = is_allowed;
                let failure = Target::find((&upstream, &url), path, &head, false).err();
                assert_eq!(failure.map(|failure| failure.status.as_u16()), expected, "{path}");
            }
        }
    }

    #[test]
    fn gemini_request_cannot_hide_its_usage_or_change_its_method() {
        for (method, rest, expected) in [
            (
                "POST",
                "/m:streamGenerateContent?alt=sse&key=k",
                "generate_content",
            ),
            ("GET", "?pageSize=5&pageToken=t", "free"),
            ("POST", "/m:generateContent?fields=candidates", "400"),
            ("POST", "/m:generateContent?%24fields=candidates", "400"),
            ("POST", "/m:generateContent?key=k;fields=candidates", "400"),
            ("GET", "/m?$httpMethod=POST", "400"),
            ("GET", "/m:generateContent", "404"),
        ] {
            let found = find(
                &Config::default().upstreams,
                &format!("{method} /gemini/v1/models{rest}"),
                &[],
            );
            assert!(found.ends_with(expected), "{rest}: {found}");
        }
    }
}
