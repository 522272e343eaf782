//! The Redis baseline. One Lua script atomically decides a call, charges the budget and appends an
//! audit record.
//!
//! The script denies a call if the session's circuit breaker has tripped, the call reuses a nonce
//! (a single-use number), a budget is exhausted, or the same parameters occur more than four times
//! in a row. Any denial trips the circuit breaker.

use haltgate_decision::Digest;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::call_generator::{Call, Pool};
use crate::closed_loop::Decider;
use crate::measurements::Verdict;

use super::Error;

/// The decision script.
///
/// `KEYS` are the session, its nonces, the audit stream, the head of the audit chain and the
/// organization. `ARGV` are the nonce, the parameter digest, the cost in micro-USD and the
/// remaining text of the audit record.
const DECIDE: &str = r"
local s = redis.call('HMGET', KEYS[1], 'tripped', 'spent', 'limit', 'last', 'repeats')
local o = redis.call('HMGET', KEYS[5], 'spent', 'limit')
local cost, spent = tonumber(ARGV[3]), tonumber(s[2])
local repeats = s[4] == ARGV[2] and tonumber(s[5]) + 1 or 1
local reason = 'within_thresholds'
if s[1] == '1' then reason = 'circuit_open'
elseif redis.call('SISMEMBER', KEYS[2], ARGV[1]) == 1 then reason = 'duplicate_nonce'
elseif spent + cost > tonumber(s[3]) or tonumber(o[1]) + cost > tonumber(o[2]) then reason = 'budget_exhausted'
elseif repeats > 4 then reason = 'max_repeat_exceeded' end
if reason == 'within_thresholds' then
  redis.call('HSET', KEYS[1], 'spent', spent + cost, 'last', ARGV[2], 'repeats', repeats)
  redis.call('HINCRBY', KEYS[5], 'spent', cost)
  redis.call('SADD', KEYS[2], ARGV[1])
elseif s[1] ~= '1' then
  redis.call('HSET', KEYS[1], 'tripped', '1')
end
local record = table.concat({redis.call('GET', KEYS[4]) or '', ARGV[4], ARGV[1], ARGV[2], ARGV[3], reason}, '|')
redis.call('XADD', KEYS[3], '*', 'record', record)
redis.call('SET', KEYS[4], redis.sha1hex(record))
return reason
";

/// Each session's budget of 1,000,000 USD, in micro-USD.
const LIMIT: u64 = 1_000_000_000_000;
const ORGANIZATION: &str = "organization";
/// The number of commands to pipeline while creating the sessions.
const PIPELINE_DEPTH: usize = 500;

pub struct Connection {
    stream: BufReader<TcpStream>,
    /// The SHA-1 hash by which Redis identifies the loaded `DECIDE` script.
    script: String,
}

impl Connection {
    pub async fn open(address: &str) -> Result<Self, Error> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let mut connection = Self {
            stream: BufReader::new(stream),
            script: String::new(),
        };
        connection.send(&["SCRIPT", "LOAD", DECIDE]).await?;
        connection.script = connection.read_reply().await?;
        Ok(connection)
    }

    /// Writes a command in the Redis protocol (RESP), without waiting for the reply.
    async fn send(&mut self, command: &[&str]) -> Result<(), Error> {
        let mut text = format!("*{}\r\n", command.len());
        for argument in command {
            text += &format!("${}\r\n{argument}\r\n", argument.len());
        }
        Ok(self.stream.get_mut().write_all(text.as_bytes()).await?)
    }

    /// Reads a string or integer reply. None of the commands used here returns an array.
    async fn read_reply(&mut self) -> Result<String, Error> {
        let mut line = String::new();
        self.stream.read_line(&mut line).await?;
        let unexpected = || Error::Response(line.clone());
        // The first character is the reply's type: `-` for an error, and `$` for a string of the
        // given length that follows on the next line. Other types have their value on this line.
        let length: usize = match line.trim_end().split_at_checked(1) {
            None | Some(("-", _)) => return Err(unexpected()),
            Some(("$", length)) => length.parse().map_err(|_| unexpected())?,
            Some((_, value)) => return Ok(value.to_owned()),
        };
        // The string is followed by CRLF.
        let mut text = vec![0; length.saturating_add(2)];
        self.stream.read_exact(&mut text).await?;
        text.truncate(length);
        String::from_utf8(text).map_err(|_| unexpected())
    }
}

impl Decider for Connection {
    type Error = Error;

    async fn decide(&mut self, call: Call) -> Result<Option<Verdict>, Error> {
        let session = format!("{:?}-{}", call.pool, call.session);
        let (nonces, nonce) = (format!("{session}-nonces"), call.nonce.to_string());
        let digest = Digest::sha256(call.params.as_bytes()).to_string();
        let record = format!("{session}|{}|{}", call.number, call.tool);
        let script = self.script.clone();
        // The command passes five `KEYS` and then the `ARGV` values, as described at `DECIDE`.
        self.send(&[
            "EVALSHA",
            &script,
            "5",
            &session,
            &nonces,
            "audit",
            "head",
            ORGANIZATION,
            &nonce,
            &digest,
            "1000",
            &record,
        ])
        .await?;
        let reason = self.read_reply().await?;
        Ok(Some(Verdict {
            allows: reason == "within_thresholds",
            reason,
        }))
    }
}

/// Creates the organization and the sessions of every pool.
pub async fn prepare(address: &str) -> Result<(), Error> {
    let mut connection = Connection::open(address).await?;
    let total = LIMIT * 1_000;
    let mut commands = vec![format!("HSET {ORGANIZATION} spent 0 limit {total}")];
    for pool in Pool::ALL {
        let spent = if pool == Pool::Exhausted { LIMIT } else { 0 };
        let tripped = u8::from(pool == Pool::Tripped);
        let fields = format!("tripped {tripped} spent {spent} limit {LIMIT}");
        for number in 0..pool.sessions() {
            commands.push(format!("HSET {pool:?}-{number} {fields}"));
            // The calls of this pool always use the nonce 1, so mark it as used.
            if pool == Pool::Replay {
                commands.push(format!("SADD {pool:?}-{number}-nonces 1"));
            }
        }
    }
    for batch in commands.chunks(PIPELINE_DEPTH) {
        for command in batch {
            connection.send(&Vec::from_iter(command.split(' '))).await?;
        }
        for _ in batch {
            connection.read_reply().await?;
        }
    }
    Ok(())
}
