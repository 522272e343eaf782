//! Maps the user and group IDs of local processes to agents.
//!
//! Each agent has its own limits, so that one agent cannot use up the capacity of another.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use haltgate_decision::AgentId;
use haltgate_protocol::proto::shackle::v1::RegisterRequest;
use haltgate_protocol::{Code, RpcError};
use haltgate_terminal::input_file;
use ring::hmac;
use serde::Deserialize;
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::calls::Calls;
use super::error::{ConfigError, EntryError, SidecarError};

/// The maximum number of connections of one agent. The reference client opens up to 100.
pub const CONNECTIONS_MAX: usize = 512;
/// The memory for the requests of one agent. It fits 64 calls of the maximum size.
const MEMORY_BYTES_MAX: usize = 64 << 20;
/// The maximum number of agents, which bounds the sum of their limits.
const AGENTS_MAX: usize = 256;
/// The minimum length of an HMAC key, which is the output size of SHA-256 (RFC 2104, section 3).
const KEY_BYTES_MIN: usize = 32;

/// The agents that the sidecar serves.
#[derive(Default)]
pub struct Agents {
    by_uid: HashMap<u32, Arc<Agent>>,
    by_gid: HashMap<u32, Arc<Agent>>,
}

/// An agent and the resources that its clients use.
pub struct Agent {
    /// The agent ID. It is empty without a configuration file, and the credential then decides.
    pub id: String,
    pub hmac_key: Option<hmac::Key>,
    pub calls: Calls,
    /// The bytes of the requests that are being received, decided or approved.
    memory: Arc<Semaphore>,
    connections: Arc<Semaphore>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigFile {
    agents: Vec<AgentConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AgentConfig {
    id: String,
    #[serde(default)]
    team: String,
    #[serde(default)]
    user: String,
    #[serde(default)]
    tags: HashMap<String, String>,
    #[serde(default)]
    uids: Vec<u32>,
    #[serde(default)]
    gids: Vec<u32>,
    hmac_key_file: Option<PathBuf>,
}

impl Agents {
    /// Reads the configuration file. Without one, only the sidecar's own user is served.
    pub fn load(path: Option<&Path>) -> Result<Self, SidecarError> {
        let Some(path) = path else {
            let own_user = (
                rustix::process::geteuid().as_raw(),
                Agent::new(RegisterRequest::default(), None),
            );
            return Ok(Self {
                by_uid: [own_user].into(),
                ..Self::default()
            });
        };
        Self::parse(&input_file::read_text(path)?, path.parent().unwrap_or(path))
            .map_err(|reason| SidecarError::Config(path.to_owned(), Box::new(reason)))
    }

    fn parse(text: &str, dir: &Path) -> Result<Self, ConfigError> {
        let file: ConfigFile = toml::from_str(text).map_err(ConfigError::Syntax)?;
        if !(1..=AGENTS_MAX).contains(&file.agents.len()) {
            return Err(ConfigError::AgentCount(AGENTS_MAX));
        }
        let (mut agents, mut names) = (Self::default(), HashSet::new());
        for (index, config) in file.agents.into_iter().enumerate() {
            if !names.insert((config.id.clone(), config.team.clone(), config.user.clone())) {
                return Err(ConfigError::Entry(index, EntryError::DuplicateId));
            }
            agents
                .add(config, dir)
                .map_err(|reason| ConfigError::Entry(index, reason))?;
        }
        Ok(agents)
    }

    fn add(&mut self, config: AgentConfig, dir: &Path) -> Result<(), EntryError> {
        AgentId::parse(&config.id).map_err(|error| EntryError::InvalidId(error.rule))?;
        if config.uids.is_empty() && config.gids.is_empty() {
            return Err(EntryError::NoUsers);
        }
        let key = config.hmac_key_file.map(|file| read_key(&dir.join(file)));
        haltgate_protocol::attribution::parse(&config.team, &config.user, &config.tags)
            .map_err(EntryError::Attribution)?;
        let identity = RegisterRequest {
            agent_id: config.id,
            team: config.team,
            user: config.user,
            tags: config.tags,
            ..RegisterRequest::default()
        };
        let agent = Agent::new(identity, key.transpose()?);
        for (field, ids, map) in [
            ("uids", config.uids, &mut self.by_uid),
            ("gids", config.gids, &mut self.by_gid),
        ] {
            for id in ids {
                if let Some(other) = map.insert(id, Arc::clone(&agent)) {
                    return Err(EntryError::AlreadyMapped(field, id, other.id.clone()));
                }
            }
        }
        Ok(())
    }

    /// Returns the agent of a connection's peer, and a permit that the connection must hold. A user
    /// ID takes precedence over a group ID.
    pub fn admit(&self, stream: &UnixStream) -> Result<(Arc<Agent>, OwnedSemaphorePermit), RpcError> {
        let peer = stream.peer_cred().map_err(RpcError::internal)?;
        let (uid, gid) = (peer.uid(), peer.gid());
        let agent = self
            .by_uid
            .get(&uid)
            .or_else(|| self.by_gid.get(&gid))
            .ok_or_else(|| {
                let reason = format!(
                    "no agent has the UID {uid} or the GID {gid}; add one to the sidecar's `--config` file"
                );
                RpcError::new(Code::Unauthenticated, reason)
            })?;
        let permit = Arc::clone(&agent.connections).try_acquire_owned().map_err(|_| {
            let reason =
                format!("this agent already has {CONNECTIONS_MAX} connections; close some and retry");
            RpcError::new(Code::RateLimited, reason)
        })?;
        Ok((Arc::clone(agent), permit))
    }
}

fn read_key(path: &Path) -> Result<hmac::Key, EntryError> {
    let text = input_file::read_text(path).map_err(EntryError::UnreadableKey)?;
    if text.trim().len() < KEY_BYTES_MIN {
        return Err(EntryError::ShortKey(KEY_BYTES_MIN));
    }
    Ok(hmac::Key::new(hmac::HMAC_SHA256, text.trim().as_bytes()))
}

impl Agent {
    fn new(identity: RegisterRequest, hmac_key: Option<hmac::Key>) -> Arc<Self> {
        Arc::new(Self {
            id: identity.agent_id.clone(),
            calls: Calls::new(identity),
            hmac_key,
            memory: Arc::new(Semaphore::new(MEMORY_BYTES_MAX)),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        })
    }

    /// Reserves memory for a request until the permit is dropped.
    pub fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, RpcError> {
        let permit =
            Arc::clone(&self.memory).try_acquire_many_owned(u32::try_from(bytes).unwrap_or(u32::MAX));
        let reason = "this agent has too much request data in progress; retry later";
        permit.map_err(|_| RpcError::new(Code::RateLimited, reason))
    }
}
