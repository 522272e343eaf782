//! The upstreams of a private proxy, which are the servers that an SDK names in its requests.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;

use haltgate_decision::NanoUsd;
use haltgate_model_api::{Family, Provider, RouteKind};
use hyper::http::request::Parts;
use reqwest::Url;
use tokio::sync::Mutex;

use crate::config::{Upstream, UpstreamSource};
use crate::failure::Failure;
use crate::http::forwarder::Forwarder;
use crate::http::sdk_header::SdkHeader;
use crate::http::target::Target;
use crate::interception::is_intercepted;

/// The variable with the URL of the proxy that SDKs use. `haltgate run` sets it to its own proxy.
pub const PROXY_URL_VARIABLE: &str = "HALTGATE_PROXY_URL";
/// The number of forwarders that are cached. A program rarely uses more than a few.
const FORWARDERS_MAX: usize = 256;

pub struct SdkUpstreams {
    fixed_prices: BTreeMap<String, NanoUsd>,
    forwarders: Mutex<HashMap<ForwarderKey, Arc<Forwarder>>>,
}

/// The origin, the provider's ID, the HTTP proxy and the CA file.
type ForwarderKey = (Url, &'static str, Option<String>, Option<PathBuf>);

impl SdkUpstreams {
    pub fn new(fixed_prices: BTreeMap<String, NanoUsd>) -> Self {
        Self {
            fixed_prices,
            forwarders: Mutex::default(),
        }
    }

    /// Classifies a request for `path` at `origin`, and returns a forwarder with the client's settings.
    pub async fn route(
        &self,
        sdk: &SdkHeader,
        (origin, path): (&Url, &str),
        head: &Parts,
    ) -> Result<(Arc<Forwarder>, Target), Failure> {
        let (method, host) = (head.method.as_str(), origin.host_str().unwrap_or_default());
        let of_host = Provider::from_host(host);
        let named = sdk.provider.as_deref().and_then(Provider::from_id);
        let url = origin.origin().ascii_serialization() + path;
        let known = named.or(of_host).or_else(|| provider_behind_run(&url));
        let endpoint = path.trim_end_matches('/');
        let mut route = known
            .unwrap_or(Provider::from_family(Family::OpenAi))
            .route(method, endpoint);
        if of_host.is_none_or(|own| named.is_some() || own.has_shared_hosts)
            && !matches!(route.kind, RouteKind::Metered(_))
        {
            route = Provider::route_by_suffix(known, method, endpoint);
        }
        let provider = known.unwrap_or(Provider::from_family(route.family));
        let forwarder = self.forwarder(sdk, origin, provider).await?;
        let target = Target::new(&forwarder.upstream, (path.to_owned(), route), head, false)?;
        Ok((forwarder, target))
    }

    async fn forwarder(
        &self,
        sdk: &SdkHeader,
        origin: &Url,
        provider: &'static Provider,
    ) -> Result<Arc<Forwarder>, Failure> {
        let key = (
            origin.clone(),
            &*provider.id,
            sdk.http_proxy.clone(),
            sdk.ca.clone(),
        );
        let mut forwarders = self.forwarders.lock().await;
        if let Some(forwarder) = forwarders.get(&key) {
            return Ok(Arc::clone(forwarder));
        }
        let upstream = Upstream {
            provider,
            ca: sdk.ca.clone(),
            http_proxy: sdk.http_proxy.clone(),
            fixed_prices: self.fixed_prices.clone(),
            source: UpstreamSource::Sdk,
            ..Upstream::new(
                origin.host_str().unwrap_or_default(),
                provider.family,
                origin.as_str(),
            )
        };
        let forwarder = Box::pin(Forwarder::new(upstream, true)).await;
        let forwarder = Arc::new(forwarder.map_err(Failure::invalid_request)?);
        if forwarders.len() >= FORWARDERS_MAX {
            forwarders.clear();
        }
        forwarders.insert(key, Arc::clone(&forwarder));
        Ok(forwarder)
    }
}

/// Returns the provider if a URL belongs to an enclosing run, which names each upstream after its
/// provider.
pub fn provider_behind_run(url: &str) -> Option<&'static Provider> {
    let path = url.strip_prefix(&std::env::var(PROXY_URL_VARIABLE).ok()?)?;
    Provider::from_id(path.split(['/', '_']).nth(1)?)
}

/// Returns whether the proxy of an enclosing run also meters a request.
pub fn passes_through_run(sdk: &SdkHeader) -> bool {
    let (Ok(run), Some(upstream)) = (std::env::var(PROXY_URL_VARIABLE), &sdk.upstream) else {
        return false;
    };
    let http_proxy = sdk
        .http_proxy
        .clone()
        .or_else(|| std::env::var("HTTPS_PROXY").ok());
    has_same_origin(upstream, &run)
        || (is_intercepted(upstream) && http_proxy.is_some_and(|url| has_same_origin(&url, &run)))
}

pub fn has_same_origin(first: &str, second: &str) -> bool {
    matches!((Url::parse(first), Url::parse(second)), (Ok(a), Ok(b)) if a.origin() == b.origin())
}
