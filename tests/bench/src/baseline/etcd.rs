//! The etcd baseline, which uses optimistic concurrency control.
//!
//! The client decides a call from its cached session state. One transaction then writes the new
//! state, the nonce and an audit record, provided that the state has not changed. There is no
//! organization account, because every call would conflict on it, so etcd does less work than
//! Haltgate here.
//!
//! The data is stored under these keys:
//!
//! - `s/SESSION` contains the state of a session.
//! - `n/SESSION/NONCE` exists if the nonce has been used.
//! - `a/s/SESSION/NUMBER` contains an audit record.

use std::collections::HashMap;
use std::path::Path;

use haltgate_decision::Digest;
use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic_prost::ProstCodec;

use crate::call_generator::{Call, Pool};
use crate::closed_loop::Decider;
use crate::measurements::Verdict;

use super::Error;

/// Each session's budget of 1,000,000 USD, in micro-USD.
const LIMIT: u64 = 1_000_000_000_000;
/// The cost of a call, in micro-USD.
const COST: u64 = 1_000;
/// The number of operations per setup transaction, which must be within etcd's limit.
const TRANSACTION_OPS_MAX: usize = 100;

/// The state of a session as it is stored in etcd.
#[derive(Clone, PartialEq, Message)]
struct Session {
    /// Whether the session's circuit breaker is open. Any denial opens it, and all later calls are
    /// then denied.
    #[prost(bool, tag = "1")]
    tripped: bool,
    #[prost(uint64, tag = "2")]
    spent: u64,
    /// The digest of the parameters of the last allowed call.
    #[prost(bytes = "vec", tag = "3")]
    last_digest: Vec<u8>,
    /// The number of consecutive allowed calls that had the same parameters.
    #[prost(uint32, tag = "4")]
    repeats: u32,
    /// The number of the session's last audit record.
    #[prost(uint64, tag = "5")]
    records: u64,
    /// The hash of the session's last audit record.
    #[prost(bytes = "vec", tag = "6")]
    head: Vec<u8>,
}

/// A connection to etcd, with the session state that it has cached.
pub struct Connection {
    channel: Channel,
    /// The cached sessions, each with the revision at which it was written.
    sessions: HashMap<String, (Session, i64)>,
}

impl Connection {
    pub fn new(channel: Channel) -> Self {
        Self {
            channel,
            sessions: HashMap::new(),
        }
    }
}

impl Decider for Connection {
    type Error = Error;

    async fn decide(&mut self, call: Call) -> Result<Option<Verdict>, Error> {
        let key = format!("s/{:?}-{}", call.pool, call.session);
        let nonce = format!("n/{:?}-{}/{}", call.pool, call.session, call.nonce);
        let digest = Digest::sha256(call.params.as_bytes());
        let mut is_nonce_reused = false;
        // Decide the call and try to commit the result. Start again if a condition of the
        // transaction fails.
        loop {
            let (session, revision) = match self.sessions.get(&key) {
                Some(cached) => cached.clone(),
                None => read(&self.channel, &key).await?,
            };
            let repeats = if session.last_digest == digest.as_bytes() {
                session.repeats + 1
            } else {
                1
            };
            let reason = if session.tripped {
                "circuit_open"
            } else if is_nonce_reused {
                "duplicate_nonce"
            } else if session.spent + COST > LIMIT {
                "budget_exhausted"
            } else if repeats > 4 {
                "max_repeat_exceeded"
            } else {
                "within_thresholds"
            };
            let allows = reason == "within_thresholds";
            // The record starts with the hash of the previous record, so the records form a chain.
            let record = format!(
                "{:02x?}|{key}|{}|{}|{digest}|{COST}|{reason}",
                session.head, call.number, call.tool
            );
            let mut next = Session {
                tripped: !allows,
                records: session.records + 1,
                head: Digest::sha256(record.as_bytes()).as_bytes().to_vec(),
                ..session
            };
            let mut conditions = vec![Compare::equal(&key, Target::ModRevision(revision))];
            let mut on_success = vec![put(&format!("a/{key}/{:012}", next.records), record.into())];
            if allows {
                next.spent += COST;
                next.last_digest = digest.as_bytes().to_vec();
                next.repeats = repeats;
                // A creation revision of 0 means that the key does not exist.
                conditions.push(Compare::equal(&nonce, Target::CreateRevision(0)));
                on_success.push(put(&nonce, Vec::new()));
            }
            on_success.push(put(&key, next.encode_to_vec()));
            let transaction = Transaction {
                conditions,
                on_success,
                on_failure: vec![range(&nonce)],
            };
            let response = transact(&self.channel, transaction).await?;
            if response.succeeded {
                let revision = response.header.map_or(0, |header| header.revision);
                self.sessions.insert(key, (next, revision));
                let reason = reason.to_owned();
                return Ok(Some(Verdict { allows, reason }));
            }
            // Another connection modified the session, or the nonce already exists.
            is_nonce_reused = response.found().is_some();
            self.sessions.remove(&key);
        }
    }
}

pub async fn connect(endpoint: &str, certificates: &Path) -> Result<Channel, Error> {
    let read = |name: &str| {
        let with_name = |error: std::io::Error| std::io::Error::other(format!("{name}: {error}"));
        std::fs::read(certificates.join(name)).map_err(with_name)
    };
    let tls = ClientTlsConfig::new()
        .domain_name("localhost")
        .ca_certificate(Certificate::from_pem(read("ca.pem")?))
        .identity(Identity::from_pem(read("client.pem")?, read("client.key")?));
    let endpoint = Endpoint::from_shared(endpoint.to_owned())?.tls_config(tls)?;
    Ok(endpoint.connect().await?)
}

/// Returns the endpoint of the leader.
pub async fn find_leader<'e>(endpoints: &'e [String], certificates: &Path) -> Result<&'e String, Error> {
    for endpoint in endpoints {
        let mut grpc = Grpc::new(connect(endpoint, certificates).await?);
        grpc.ready().await?;
        let path = PathAndQuery::from_static("/etcdserverpb.Maintenance/Status");
        let codec = ProstCodec::<(), StatusResponse>::default();
        let response = grpc.unary(tonic::Request::new(()), path, codec).await?;
        let StatusResponse { header, leader } = response.into_inner();
        if header.is_some_and(|header| header.member_id == leader) {
            return Ok(endpoint);
        }
    }
    Err(Error::NoLeader)
}

/// Creates the sessions of every pool.
pub async fn prepare(channel: Channel) -> Result<(), Error> {
    let mut puts = Vec::new();
    for pool in Pool::ALL {
        for number in 0..pool.sessions() {
            let session = Session {
                tripped: pool == Pool::Tripped,
                spent: if pool == Pool::Exhausted { LIMIT } else { 0 },
                // A session with only default values would be encoded as an empty value.
                records: 1,
                ..Session::default()
            };
            puts.push(put(&format!("s/{pool:?}-{number}"), session.encode_to_vec()));
            // The calls of this pool always use the nonce 1, so mark it as used.
            if pool == Pool::Replay {
                puts.push(put(&format!("n/{pool:?}-{number}/1"), Vec::new()));
            }
        }
    }
    for batch in puts.chunks(TRANSACTION_OPS_MAX) {
        let transaction = Transaction {
            on_success: batch.to_vec(),
            ..Transaction::default()
        };
        transact(&channel, transaction).await?;
    }
    Ok(())
}

/// Returns a session's stored state and the revision at which it was written.
async fn read(channel: &Channel, key: &str) -> Result<(Session, i64), Error> {
    let transaction = Transaction {
        on_success: vec![range(key)],
        ..Transaction::default()
    };
    let response = transact(channel, transaction).await?;
    let invalid = || Error::Response(format!("session {key} is missing or corrupt"));
    let found = response.found().ok_or_else(invalid)?;
    let session = Session::decode(found.value.as_slice()).map_err(|_| invalid())?;
    Ok((session, found.mod_revision))
}

async fn transact(channel: &Channel, transaction: Transaction) -> Result<TransactionResponse, Error> {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await?;
    let path = PathAndQuery::from_static("/etcdserverpb.KV/Txn");
    let codec = ProstCodec::<Transaction, TransactionResponse>::default();
    let response = grpc.unary(tonic::Request::new(transaction), path, codec).await?;
    Ok(response.into_inner())
}

// The subset of etcd's v3 API (package etcdserverpb) that the benchmark needs.

/// `TxnRequest`.
#[derive(Clone, PartialEq, Message)]
struct Transaction {
    #[prost(message, repeated, tag = "1")]
    conditions: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    on_success: Vec<Operation>,
    #[prost(message, repeated, tag = "3")]
    on_failure: Vec<Operation>,
}

/// `Compare`. The `result` field is omitted, because its default value 0 means equality.
#[derive(Clone, PartialEq, Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "vec", tag = "3")]
    key: Vec<u8>,
    #[prost(oneof = "Target", tags = "5, 6")]
    expected: Option<Target>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Target {
    #[prost(int64, tag = "5")]
    CreateRevision(i64),
    #[prost(int64, tag = "6")]
    ModRevision(i64),
}

impl Compare {
    fn equal(key: &str, expected: Target) -> Self {
        Self {
            // These are the values of etcd's `CompareTarget` enum.
            target: match expected {
                Target::CreateRevision(_) => 1,
                Target::ModRevision(_) => 2,
            },
            key: key.into(),
            expected: Some(expected),
        }
    }
}

/// `RequestOp`. Its fields form a `oneof`, so exactly one of them must be set.
#[derive(Clone, PartialEq, Message)]
struct Operation {
    #[prost(message, optional, tag = "1")]
    range: Option<Range>,
    #[prost(message, optional, tag = "2")]
    put: Option<Put>,
}

#[derive(Clone, PartialEq, Message)]
struct Range {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct Put {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

fn range(key: &str) -> Operation {
    let range = Some(Range { key: key.into() });
    Operation { range, put: None }
}

fn put(key: &str, value: Vec<u8>) -> Operation {
    let key = key.into();
    let put = Some(Put { key, value });
    Operation { range: None, put }
}

/// `TxnResponse`.
#[derive(Clone, PartialEq, Message)]
struct TransactionResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<Response>,
}

#[derive(Clone, PartialEq, Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    /// The member ID of the leader.
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Header {
    /// The ID of the member that sent the response.
    #[prost(uint64, tag = "2")]
    member_id: u64,
    #[prost(int64, tag = "3")]
    revision: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Response {
    #[prost(message, optional, tag = "1")]
    range: Option<RangeResponse>,
}

#[derive(Clone, PartialEq, Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    values: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, Message)]
struct KeyValue {
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(bytes = "vec", tag = "5")]
    value: Vec<u8>,
}

impl TransactionResponse {
    /// Returns the key-value pair that the transaction's first range request found.
    fn found(&self) -> Option<&KeyValue> {
        self.responses.first()?.range.as_ref()?.values.first()
    }
}
