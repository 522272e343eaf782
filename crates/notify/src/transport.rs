//! Delivers a notification through a webhook, Slack or a local command.

use std::io;
use std::process::Stdio;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64ct::{Base64, Encoding as _};
use haltgate_http_client::HttpClient;
use haltgate_state_machine::row::channel::{ChannelFormat, Destination};
use hmac::{Hmac, Mac as _};
use hyper::Request;
use hyper::header::CONTENT_TYPE;
use serde_json::{Value, json};
use sha2::Sha256;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::config::{Transport, Webhook};
use crate::error::ChannelError;
use crate::message::Message;
use crate::network::Network;
use crate::{http, secret_file, slack};

/// A command that runs for longer than this is killed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

impl Transport {
    /// Makes one delivery attempt.
    pub(crate) async fn send(&self, message: &Message) -> Result<(), ChannelError> {
        match self {
            Self::Webhook(webhook) => webhook.send(message).await,
            Self::Slack(slack) => slack.send(message).await,
            Self::Command(command) => run(command, message).await,
            Self::Stored(row, network) => send_to(&row.destination, network, message).await,
        }
    }
}

impl Webhook {
    async fn send(&self, message: &Message) -> Result<(), ChannelError> {
        let keys = self.secrets.iter().map(|file| secret_file::webhook_hmac(file));
        let keys: Vec<_> = keys.collect::<Result<_, _>>()?;
        let client = HttpClient::new(
            self.ca.as_deref(),
            self.allow_private_addresses,
            self.proxy.as_ref(),
        )?;
        post(&client, &self.url, &keys, &message.id, &message.body).await
    }
}

/// Makes one attempt to deliver a message to a stored channel.
pub async fn send_to(
    destination: &Destination,
    network: &Network,
    message: &Message,
) -> Result<(), ChannelError> {
    let secret = destination.signing_secret.as_ref();
    let key = secret.map(|secret| {
        secret_file::parse_webhook_secret(secret.expose())
            .ok_or_else(|| ChannelError::InvalidSecret("the channel".to_owned()))
    });
    let key = key.transpose()?;
    let body = match destination.format {
        ChannelFormat::Json => message.body.clone(),
        ChannelFormat::Slack => slack::render(message, None),
    };
    let (url, origin) = (destination.url.expose(), destination.origin());
    let result = post(network.client(origin)?, url, key.as_slice(), &message.id, &body).await;
    result.map_err(|error| error.for_origin(origin))
}

/// Sends a Standard Webhooks request with one signature for each key.
async fn post(
    client: &HttpClient,
    url: &str,
    keys: &[Hmac<Sha256>],
    id: &str,
    body: &Value,
) -> Result<(), ChannelError> {
    let body = body.to_string();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let timestamp = now.as_secs().to_string();
    let signatures = Vec::from_iter(keys.iter().map(|key| signature(key, id, &timestamp, &body)));
    let mut request = Request::post(url)
        .header(CONTENT_TYPE, "application/json")
        .header("webhook-id", id)
        .header("webhook-timestamp", timestamp);
    if !signatures.is_empty() {
        request = request.header("webhook-signature", signatures.join(" "));
    }
    http::send(client, request, body).await.map(drop)
}

/// Returns a Standard Webhooks signature: `v1,` followed by the HMAC-SHA256 of the ID, the
/// timestamp and the body. The timestamp lets the receiver enforce a replay window.
fn signature(key: &Hmac<Sha256>, id: &str, timestamp: &str, body: &str) -> String {
    let mac = key.clone().chain_update(format!("{id}.{timestamp}.{body}"));
    let digest = Base64::encode_string(&mac.finalize().into_bytes());
    format!("v1,{digest}")
}

/// Runs a command with the notification as one line of JSON on its standard input.
async fn run(command: &[String], message: &Message) -> Result<(), ChannelError> {
    // Validation of the configuration rejects an empty command.
    let program = command.first().cloned().unwrap_or_default();
    let running = async {
        let mut child = Command::new(&program)
            .args(command.iter().skip(1))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        if let Some(mut input) = child.stdin.take() {
            let mut payload = json!({ "id": message.id });
            if let (Some(payload), Some(body)) = (payload.as_object_mut(), message.body.as_object()) {
                payload.extend(body.clone());
            }
            // The command does not have to read its input. Only its exit status matters.
            let _unread = input.write_all(format!("{payload}\n").as_bytes()).await;
        }
        child.wait().await
    };
    let result = tokio::time::timeout(COMMAND_TIMEOUT, running).await;
    match result.unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into())) {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(ChannelError::Exit(program, status)),
        Err(error) => Err(ChannelError::Command(program, error)),
    }
}

#[cfg(test)]
mod tests {
    use super::{run, signature};
    use crate::message::tests::halt_message;

    #[test]
    fn signature_matches_the_standard_webhooks_test_vector() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let sign = |secret: &str| {
            std::fs::write(&file, secret).unwrap();
            crate::secret_file::webhook_hmac(file.path()).map(|key| {
                signature(
                    &key,
                    "msg_p5jXN8AQM9LWM0D4loKWxJek",
                    "1614265330",
                    r#"{"test": 2432232314}"#,
                )
            })
        };
        let signed = sign("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
        assert_eq!(signed.unwrap(), "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
        for invalid in ["whsec_?", "whsec_", "whsec_c2hvcnQ="] {
            assert!(sign(invalid).is_err(), "{invalid}");
        }
    }

    #[tokio::test]
    async fn command_channel_uses_exit_status() {
        let shell = |script: &str| ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
        run(&shell("grep -q '\"type\":\"halt.engaged\"'"), &halt_message())
            .await
            .unwrap();
        let result = run(&shell("exit 3"), &halt_message()).await;
        assert!(matches!(result, Err(super::ChannelError::Exit(_, status)) if status.code() == Some(3)));
        assert!(run(&["/nowhere".to_owned()], &halt_message()).await.is_err());
    }
}
