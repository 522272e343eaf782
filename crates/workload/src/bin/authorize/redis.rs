//! One script decides, charges and records, all in one atomic step of one thread.

use std::collections::VecDeque;

use decision::Digest;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use workload::{Call, Decider, Pool, Verdict};

/// KEYS: session, its nonces, the audit stream, the head of its chain, the organization.
/// ARGV: nonce, digest of the parameters, cost in micro-USD, what the record says beside that.
const DECIDE: &str = r"
local s = redis.call('HMGET', KEYS[1], 'tripped', 'spent', 'limit', 'last', 'repeats')
local o = redis.call('HMGET', KEYS[5], 'spent', 'limit')
local cost, spent = tonumber(ARGV[3]), tonumber(s[2])
local repeats = s[4] == ARGV[2] and tonumber(s[5]) + 1 or 1
local why = 'within_thresholds'
if s[1] == '1' then why = 'circuit_open'
elseif redis.call('SISMEMBER', KEYS[2], ARGV[1]) == 1 then why = 'duplicate_nonce'
elseif spent + cost > tonumber(s[3]) or tonumber(o[1]) + cost > tonumber(o[2]) then why = 'budget_exhausted'
elseif repeats > 3 then why = 'max_repeat_exceeded' end
if why == 'within_thresholds' then
  redis.call('HSET', KEYS[1], 'spent', spent + cost, 'last', ARGV[2], 'repeats', repeats)
  redis.call('HINCRBY', KEYS[5], 'spent', cost)
  redis.call('SADD', KEYS[2], ARGV[1])
elseif s[1] ~= '1' then
  redis.call('HSET', KEYS[1], 'tripped', '1')
end
local record = table.concat({redis.call('GET', KEYS[4]) or '', ARGV[4], ARGV[1], ARGV[2], ARGV[3], why}, '|')
redis.call('XADD', KEYS[3], '*', 'record', record)
redis.call('SET', KEYS[4], redis.sha1hex(record))
return why
";

/// 1,000,000 USD, in micro-USD.
const LIMIT: u64 = 1_000_000_000_000;
const ORGANIZATION: &str = "organization";
/// Commands that wait for their answers while the sessions are made.
const AHEAD: usize = 500;

pub struct Connection {
    stream: BufReader<TcpStream>,
    script: String,
}

impl Connection {
    pub async fn open(address: &str) -> Result<Self, String> {
        let stream = TcpStream::connect(address)
            .await
            .map_err(|error| error.to_string())?;
        stream.set_nodelay(true).map_err(|error| error.to_string())?;
        let mut connection = Self {
            stream: BufReader::new(stream),
            script: String::new(),
        };
        connection.send(&["SCRIPT", "LOAD", DECIDE]).await?;
        connection.script = connection.answer().await?;
        Ok(connection)
    }

    async fn send(&mut self, command: &[&str]) -> Result<(), String> {
        let mut text = format!("*{}\r\n", command.len());
        for word in command {
            text += &format!("${}\r\n{word}\r\n", word.len());
        }
        let sent = self.stream.get_mut().write_all(text.as_bytes()).await;
        sent.map_err(|error| error.to_string())
    }

    /// A text or a number; nothing here answers with a list.
    async fn answer(&mut self) -> Result<String, String> {
        let mut line = String::new();
        let read = self.stream.read_line(&mut line).await;
        read.map_err(|error| error.to_string())?;
        let (kind, rest) = line.trim_end().split_at_checked(1).ok_or("the server hung up")?;
        if kind != "$" {
            return match kind {
                "-" => Err(rest.to_owned()),
                _ => Ok(rest.to_owned()),
            };
        }
        let length: usize = rest.parse().map_err(|_| format!("no text: {rest}"))?;
        let mut text = vec![0; length.saturating_add(2)];
        let read = self.stream.read_exact(&mut text).await;
        read.map_err(|error| error.to_string())?;
        text.truncate(length);
        String::from_utf8(text).map_err(|error| error.to_string())
    }
}

impl Decider for Connection {
    async fn decide(&mut self, call: Call) -> Result<Option<Verdict>, String> {
        let session = format!("{:?}-{}", call.pool, call.session);
        let (nonces, nonce) = (format!("{session}-nonces"), call.nonce.to_string());
        let digest = Digest::sha256(call.params.as_bytes()).to_string();
        let about = format!("{session}|{}|{}", call.number, call.tool);
        let script = self.script.clone();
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
            &about,
        ])
        .await?;
        let reason = self.answer().await?;
        Ok(Some(Verdict {
            allows: reason == "within_thresholds",
            reason,
        }))
    }
}

/// Makes the sessions.
pub async fn prepare(address: &str) -> Result<(), String> {
    let mut connection = Connection::open(address).await?;
    let limit = LIMIT.to_string();
    let all = (LIMIT * 1_000).to_string();
    let mut commands = VecDeque::from([vec![
        "HSET".to_owned(),
        ORGANIZATION.to_owned(),
        "spent".to_owned(),
        "0".to_owned(),
        "limit".to_owned(),
        all,
    ]]);
    for pool in Pool::ALL {
        for number in 0..pool.sessions() {
            let spent = if pool == Pool::Exhausted { &limit } else { "0" };
            let tripped = if pool == Pool::Tripped { "1" } else { "0" };
            let session = format!("{pool:?}-{number}");
            let set = [
                "HSET", &session, "tripped", tripped, "spent", spent, "limit", &limit,
            ];
            commands.push_back(set.map(str::to_owned).to_vec());
            if pool == Pool::Replay {
                let seen = ["SADD", &format!("{session}-nonces"), "1"].map(str::to_owned);
                commands.push_back(seen.to_vec());
            }
        }
    }
    while !commands.is_empty() {
        let some: Vec<_> = commands.drain(..commands.len().min(AHEAD)).collect();
        for command in &some {
            let words: Vec<&str> = command.iter().map(String::as_str).collect();
            connection.send(&words).await?;
        }
        for _ in &some {
            connection.answer().await?;
        }
    }
    Ok(())
}
