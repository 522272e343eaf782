//! The caller decides on the state it has of its session, and one transaction writes state, nonce and record, unless the state
//! is another by now. Without the organization's account, which all calls would have to write: etcd does less than Haltgate here.

use std::collections::HashMap;
use std::path::Path;

use decision::Digest;
use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic_prost::ProstCodec;
use workload::{Call, Decider, Pool, Verdict};

/// 1,000,000 USD, in micro-USD, and what a call costs.
const LIMIT: u64 = 1_000_000_000_000;
const COST: u64 = 1_000;
/// Operations that etcd takes in one transaction.
const AT_ONCE: usize = 100;

/// A session, as it rests in etcd.
#[derive(Clone, PartialEq, Message)]
struct Session {
    #[prost(bool, tag = "1")]
    tripped: bool,
    #[prost(uint64, tag = "2")]
    spent: u64,
    #[prost(bytes = "vec", tag = "3")]
    last: Vec<u8>,
    #[prost(uint32, tag = "4")]
    repeats: u32,
    #[prost(uint64, tag = "5")]
    records: u64,
    /// Hash of its last record.
    #[prost(bytes = "vec", tag = "6")]
    head: Vec<u8>,
}

pub struct Caller {
    channel: Channel,
    /// With the revision that each was written at.
    sessions: HashMap<String, (Session, i64)>,
}

impl Caller {
    pub fn new(channel: Channel) -> Self {
        Self {
            channel,
            sessions: HashMap::new(),
        }
    }
}

impl Decider for Caller {
    async fn decide(&mut self, call: Call) -> Result<Option<Verdict>, String> {
        let key = format!("s/{:?}-{}", call.pool, call.session);
        let nonce = format!("n/{:?}-{}/{}", call.pool, call.session, call.nonce);
        let digest = Digest::sha256(call.params.as_bytes());
        let mut is_repeated = false;
        loop {
            let (session, revision) = match self.sessions.get(&key) {
                Some(known) => known.clone(),
                None => read(&self.channel, &key).await?,
            };
            let repeats = if session.last == digest.as_bytes() {
                session.repeats + 1
            } else {
                1
            };
            let reason = if session.tripped {
                "circuit_open"
            } else if is_repeated {
                "duplicate_nonce"
            } else if session.spent + COST > LIMIT {
                "budget_exhausted"
            } else if repeats > 3 {
                "max_repeat_exceeded"
            } else {
                "within_thresholds"
            };
            let allows = reason == "within_thresholds";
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
            let mut when = vec![Compare::of(&key, Target::ModRevision(revision))];
            let mut then = vec![put(&format!("a/{key}/{:012}", next.records), record.into())];
            if allows {
                next.spent += COST;
                next.last = digest.as_bytes().to_vec();
                next.repeats = repeats;
                when.push(Compare::of(&nonce, Target::CreateRevision(0)));
                then.push(put(&nonce, Vec::new()));
            }
            then.push(put(&key, next.encode_to_vec()));
            let transaction = Transaction {
                when,
                then,
                otherwise: vec![range(&nonce)],
            };
            let answer = transact(&self.channel, transaction).await?;
            if answer.succeeded {
                let revision = answer.header.map_or(0, |header| header.revision);
                self.sessions.insert(key, (next, revision));
                let reason = reason.to_owned();
                return Ok(Some(Verdict { allows, reason }));
            }
            // Somebody else wrote the session, or the nonce is there.
            is_repeated = answer.found().is_some();
            self.sessions.remove(&key);
        }
    }
}

pub async fn connect(endpoint: &str, certificates: &Path) -> Result<Channel, String> {
    let read =
        |name: &str| std::fs::read(certificates.join(name)).map_err(|error| format!("{name}: {error}"));
    let tls = ClientTlsConfig::new()
        .domain_name("localhost")
        .ca_certificate(Certificate::from_pem(read("ca.pem")?))
        .identity(Identity::from_pem(read("client.pem")?, read("client.key")?));
    let endpoint = Endpoint::from_shared(endpoint.to_owned()).and_then(|endpoint| endpoint.tls_config(tls));
    let connecting = endpoint.map_err(|error| error.to_string())?;
    connecting.connect().await.map_err(|error| format!("{error:?}"))
}

/// Makes the sessions.
pub async fn prepare(channel: Channel) -> Result<(), String> {
    let mut puts = Vec::new();
    for pool in Pool::ALL {
        for number in 0..pool.sessions() {
            let session = Session {
                tripped: pool == Pool::Tripped,
                spent: if pool == Pool::Exhausted { LIMIT } else { 0 },
                // One that says nothing would rest as nothing.
                records: 1,
                ..Session::default()
            };
            puts.push(put(&format!("s/{pool:?}-{number}"), session.encode_to_vec()));
            if pool == Pool::Replay {
                puts.push(put(&format!("n/{pool:?}-{number}/1"), Vec::new()));
            }
        }
    }
    for some in puts.chunks(AT_ONCE) {
        let transaction = Transaction {
            then: some.to_vec(),
            ..Transaction::default()
        };
        transact(&channel, transaction).await?;
    }
    Ok(())
}

async fn read(channel: &Channel, key: &str) -> Result<(Session, i64), String> {
    let reading = Transaction {
        then: vec![range(key)],
        ..Transaction::default()
    };
    let answer = transact(channel, reading).await?;
    let found = answer.found().ok_or_else(|| format!("there is no {key}"))?;
    let session = Session::decode(found.value.as_slice()).map_err(|error| error.to_string())?;
    Ok((session, found.mod_revision))
}

async fn transact(channel: &Channel, transaction: Transaction) -> Result<Answer, String> {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.map_err(|error| error.to_string())?;
    let path = PathAndQuery::from_static("/etcdserverpb.KV/Txn");
    let codec = ProstCodec::<Transaction, Answer>::default();
    let answer = grpc.unary(tonic::Request::new(transaction), path, codec).await;
    answer
        .map(tonic::Response::into_inner)
        .map_err(|status| status.to_string())
}

// What of etcd's protocol is needed (etcdserverpb, API version 3).

/// `TxnRequest`.
#[derive(Clone, PartialEq, Message)]
struct Transaction {
    #[prost(message, repeated, tag = "1")]
    when: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    then: Vec<Operation>,
    #[prost(message, repeated, tag = "3")]
    otherwise: Vec<Operation>,
}

/// Equality alone, which is 0.
#[derive(Clone, PartialEq, Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "vec", tag = "3")]
    key: Vec<u8>,
    #[prost(oneof = "Target", tags = "5, 6")]
    with: Option<Target>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Target {
    #[prost(int64, tag = "5")]
    CreateRevision(i64),
    #[prost(int64, tag = "6")]
    ModRevision(i64),
}

impl Compare {
    fn of(key: &str, with: Target) -> Self {
        Self {
            target: match with {
                Target::CreateRevision(_) => 1,
                Target::ModRevision(_) => 2,
            },
            key: key.into(),
            with: Some(with),
        }
    }
}

/// `RequestOp`.
#[derive(Clone, PartialEq, Message)]
struct Operation {
    #[prost(oneof = "Request", tags = "1, 2")]
    request: Option<Request>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Request {
    #[prost(message, tag = "1")]
    Range(Range),
    #[prost(message, tag = "2")]
    Put(Put),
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
    let request = Request::Range(Range { key: key.into() });
    Operation {
        request: Some(request),
    }
}

fn put(key: &str, value: Vec<u8>) -> Operation {
    let request = Request::Put(Put {
        key: key.into(),
        value,
    });
    Operation {
        request: Some(request),
    }
}

/// `TxnResponse`.
#[derive(Clone, PartialEq, Message)]
struct Answer {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<Response>,
}

#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(int64, tag = "3")]
    revision: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Response {
    #[prost(message, optional, tag = "1")]
    range: Option<Found>,
}

#[derive(Clone, PartialEq, Message)]
struct Found {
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

impl Answer {
    /// What the first range of the transaction found.
    fn found(&self) -> Option<&KeyValue> {
        self.responses.first()?.range.as_ref()?.values.first()
    }
}
