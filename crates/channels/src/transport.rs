//! The three ways out.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64ct::{Base64, Encoding as _};
use hmac::{Hmac, KeyInit as _, Mac as _};
use hyper::Request;
use hyper::header::{CONTENT_TYPE, USER_AGENT};
use outbound::HttpClient;
use serde_json::json;
use sha2::Sha256;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::config::{Transport, Webhook};
use crate::message::Message;

pub const AGENT: &str = concat!("haltgate/", env!("CARGO_PKG_VERSION"));
/// How long a program may take. One that is not done by then is ended.
const PROGRAM: Duration = Duration::from_secs(10);

impl Transport {
    /// Sends a message; why nobody took it.
    pub async fn send(&self, message: &Message) -> Result<(), String> {
        match self {
            Self::Webhook(webhook) => webhook.send(message).await,
            Self::Slack(slack) => slack.send(message).await,
            Self::Command(words) => run(words, message).await,
        }
    }
}

impl Webhook {
    async fn send(&self, message: &Message) -> Result<(), String> {
        let body = message.body.to_string();
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let timestamp = since.as_secs().to_string();
        let signed: Result<Vec<String>, String> = self
            .secrets
            .iter()
            .map(|file| signature(&read(file)?, &message.id, &timestamp, &body))
            .collect();
        let request = Request::post(&self.url)
            .header(CONTENT_TYPE, "application/json")
            .header(USER_AGENT, AGENT)
            .header("webhook-id", &message.id)
            .header("webhook-timestamp", timestamp)
            .header("webhook-signature", signed?.join(" "))
            .body(body.into_bytes());
        let outbound =
            HttpClient::new(self.ca.as_deref(), self.allow_private_addresses).map_err(|error| error.to_string())?;
        let answer = outbound.send(request.map_err(|error| error.to_string())?).await;
        let status = answer.map_err(|error| error.to_string())?.status();
        match status.is_success() {
            true => Ok(()),
            false => Err(format!("the receiver answered {status}")),
        }
    }
}

/// `v1,` and the HMAC-SHA256 over id, time and body, by a secret as Standard Webhooks writes them.
fn signature(secret: &str, id: &str, timestamp: &str, body: &str) -> Result<String, String> {
    let mut mac = Hmac::<Sha256>::new_from_slice(&key(secret)?).map_err(|error| error.to_string())?;
    mac.update(format!("{id}.{timestamp}.{body}").as_bytes());
    Ok(format!(
        "v1,{}",
        Base64::encode_string(&mac.finalize().into_bytes())
    ))
}

/// The bytes of such a secret. A short one could be guessed.
pub fn key(secret: &str) -> Result<Vec<u8>, String> {
    let key = Base64::decode_vec(secret.strip_prefix("whsec_").unwrap_or(secret)).ok();
    key.filter(|key| (24..=64).contains(&key.len()))
        .ok_or_else(|| "a secret must be `whsec_` and 24 to 64 bytes in Base64".to_owned())
}

async fn run(words: &[String], message: &Message) -> Result<(), String> {
    let (program, rest) = words.split_first().ok_or("no program")?;
    let failed = |error: std::io::Error| format!("{program}: {error}");
    let mut child = Command::new(program)
        .args(rest)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .map_err(failed)?;
    let mut input = child.stdin.take();
    let running = async {
        if let Some(input) = &mut input {
            let mut said = json!({ "id": message.id });
            if let (Some(said), Some(body)) = (said.as_object_mut(), message.body.as_object()) {
                said.extend(body.clone());
            }
            // A program need not read what it is told; its end says whether it took it.
            let _unread = input.write_all(format!("{said}\n").as_bytes()).await;
        }
        drop(input.take());
        child.wait().await
    };
    match tokio::time::timeout(PROGRAM, running).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(format!("{program}: {status}")),
        Ok(Err(error)) => Err(failed(error)),
        Err(_late) => Err(format!("{program} did not end within {} s", PROGRAM.as_secs())),
    }
}

/// A file is empty while it is written anew, and with an empty secret anybody could sign.
pub fn read(secret: &Path) -> Result<String, String> {
    let text = std::fs::read_to_string(secret).map_err(|error| format!("{}: {error}", secret.display()))?;
    match text.trim() {
        "" => Err(format!("{}: holds no secret", secret.display())),
        text => Ok(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::{run, signature};
    use crate::message::tests::stopped;

    /// The example in the specification of Standard Webhooks 1.0.
    #[test]
    fn messages_are_signed_as_receivers_check_them() {
        let signed = signature(
            "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw",
            "msg_p5jXN8AQM9LWM0D4loKWxJek",
            "1614265330",
            r#"{"test": 2432232314}"#,
        );
        assert_eq!(signed.unwrap(), "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
        for none in ["whsec_?", "whsec_", "whsec_c2hvcnQ="] {
            assert!(signature(none, "", "", "").is_err(), "{none}");
        }
    }

    #[tokio::test]
    async fn a_program_hears_the_message_and_says_whether_it_took_it() {
        let shell = |script: &str| ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
        run(&shell("grep -q '\"type\":\"halt.engaged\"'"), &stopped())
            .await
            .unwrap();
        let refused = run(&shell("exit 3"), &stopped()).await;
        assert!(refused.unwrap_err().contains('3'));
        assert!(run(&["/nowhere".to_owned()], &stopped()).await.is_err());
    }
}
