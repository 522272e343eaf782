//! What the proxy remembers about each API key and each organization.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Once, OnceLock};

use haltgate_decision::Digest;
use hyper::StatusCode;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::capacity::Consumer;
use crate::cluster::bounded_map::{self, BoundedMap};
use crate::failure::Failure;

/// The proxy remembers at most twice this number of verified keys, and as many others.
const KEYS_GENERATION_SIZE: usize = 16_384;
/// The proxy remembers at most twice this number of stored objects for each organization.
const OBJECTS_GENERATION_SIZE: usize = 50_000;
/// The proxy remembers the model behind at most twice this number of names for each organization.
const MODELS_GENERATION_SIZE: usize = 1_024;
/// The maximum number of threads that parse one organization's large requests.
const PARSERS_MAX: usize = 2;
/// The number of registrations that one key sends at a time, so that those of other keys do not queue
/// behind its burst. This is enough for 100 a second with a round trip of 300 ms.
const REGISTRATIONS_PER_KEY_MAX: usize = 32;

/// The keys that callers have presented recently, and their organizations.
pub struct Tenants {
    keys: Mutex<BoundedMap<Arc<Key>>>,
    /// The keys that the cluster has accepted, which a flood of invented keys must not displace.
    verified_keys: Mutex<BoundedMap<Arc<Key>>>,
    /// This has only organizations that exist in the cluster, which bounds its size.
    organizations: Mutex<HashMap<String, Arc<Organization>>>,
}

/// An API key, which may be invalid.
pub struct Key {
    pub digest: Digest,
    /// Set when the cluster first accepts the key.
    pub organization: OnceLock<Arc<Organization>>,
    /// Identifies the subject of an accepted JWT, so that more tokens give it no more capacity.
    pub holder: OnceLock<Digest>,
    pub registration_turns: Semaphore,
}

pub struct Organization {
    pub id: String,
    pub parsers: Arc<Semaphore>,
    /// The objects that providers have stored for this organization's responses.
    stored_objects: Mutex<BoundedMap<()>>,
    /// The model that last answered, for each server and requested name.
    pub(super) served_models: Mutex<BoundedMap<String>>,
}

impl Default for Tenants {
    fn default() -> Self {
        Self {
            keys: Mutex::new(BoundedMap::new(KEYS_GENERATION_SIZE)),
            verified_keys: Mutex::new(BoundedMap::new(KEYS_GENERATION_SIZE)),
            organizations: Mutex::default(),
        }
    }
}

impl Tenants {
    pub fn key(&self, api_key: &str) -> Arc<Key> {
        let digest = bounded_map::key(&[api_key]);
        if let Some(key) = self.verified_keys.lock().get(digest) {
            return Arc::clone(key);
        }
        let mut keys = self.keys.lock();
        if let Some(key) = keys.get(digest) {
            return Arc::clone(key);
        }
        let key = Arc::new(Key {
            digest,
            organization: OnceLock::new(),
            holder: OnceLock::new(),
            registration_turns: Semaphore::new(REGISTRATIONS_PER_KEY_MAX),
        });
        keys.insert(digest, Arc::clone(&key));
        key
    }

    /// Records that the cluster has accepted a key of this organization, which it returns.
    pub fn mark_verified(&self, key: &Arc<Key>, organization_id: String) -> Arc<Organization> {
        self.verified_keys.lock().insert(key.digest, Arc::clone(key));
        Arc::clone(
            key.organization
                .get_or_init(|| self.organization(organization_id)),
        )
    }

    /// Warns once if there are several organizations. A proxy without a certificate calls this,
    /// because a node counts each of its connections against the first organization that uses it.
    pub fn warn_about_missing_isolation(&self) {
        static WARNING: Once = Once::new();
        if self.organizations.lock().len() > 1 {
            WARNING.call_once(|| {
                tracing::warn!(
                    "this proxy serves several organizations without a certificate, so one of them can slow \
                     down the others; give it a proxy certificate with --cert and --key"
                );
            });
        }
    }

    pub fn organization(&self, id: String) -> Arc<Organization> {
        let create = |id: &String| {
            Arc::new(Organization {
                id: id.clone(),
                parsers: Arc::new(Semaphore::new(PARSERS_MAX)),
                stored_objects: Mutex::new(BoundedMap::new(OBJECTS_GENERATION_SIZE)),
                served_models: Mutex::new(BoundedMap::new(MODELS_GENERATION_SIZE)),
            })
        };
        Arc::clone(self.organizations.lock().entry(id).or_insert_with_key(create))
    }
}

impl Key {
    /// Returns the key of a registered session as a consumer of capacity.
    pub fn consumer(&self) -> Consumer {
        self.consumer_at(None)
    }

    /// Returns the key as a consumer of capacity. The keys that the cluster has not accepted count
    /// together as one organization, and also against the network of the client's `address`.
    pub fn consumer_at(&self, address: Option<IpAddr>) -> Consumer {
        let organization = self.organization.get();
        let address = address.filter(|_| organization.is_none());
        let network = address.map(|ip| match ip.to_canonical() {
            IpAddr::V4(ip) => ip.to_string(),
            // One host can use every address of a /64 network.
            IpAddr::V6(ip) => (ip.to_bits() >> 64).to_string(),
        });
        let id = organization.map_or("", |organization| &organization.id);
        Consumer {
            key: self.holder.get().copied().unwrap_or(self.digest),
            network: network.map(|network| bounded_map::key(&["network", &network])),
            organization: bounded_map::key(&["organization", id]),
            upstream: None,
        }
    }
}

impl Organization {
    /// Records that an upstream has stored objects for this organization.
    pub fn add_stored_objects(&self, upstream: &str, ids: impl Iterator<Item = Digest>) {
        let mut known = self.stored_objects.lock();
        ids.for_each(|id| known.insert(object_key(upstream, id), ()));
    }

    /// Fails unless all of the objects are known to belong to this organization.
    pub fn check_stored_objects(&self, upstream: &str, ids: &[Digest]) -> Result<(), Failure> {
        let mut known = self.stored_objects.lock();
        if ids
            .iter()
            .all(|id| known.get(object_key(upstream, *id)).is_some())
        {
            return Ok(());
        }
        let message = format!(
            "The request refers to a stored response, file, fine-tuned model or other object that this \
             Haltgate proxy does not know to be yours. Send the content itself, or ask the operator to \
             limit the upstream `{upstream}` to your organization."
        );
        Err(Failure::new(
            StatusCode::FORBIDDEN,
            "unknown_stored_object",
            message,
        ))
    }
}

fn object_key(upstream: &str, id: Digest) -> Digest {
    Digest::sha256_all([Digest::sha256(upstream.as_bytes()), id].into_iter())
}

#[cfg(test)]
mod tests {
    use super::{KEYS_GENERATION_SIZE, Tenants};

    #[test]
    fn invented_keys_do_not_displace_a_verified_key() {
        let tenants = Tenants::default();
        tenants.mark_verified(&tenants.key("valid"), "acme".to_owned());
        for number in 0..=2 * KEYS_GENERATION_SIZE {
            tenants.key(&number.to_string());
        }
        assert!(tenants.key("valid").organization.get().is_some());
    }
}
