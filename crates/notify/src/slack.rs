//! Posts notifications to Slack and verifies clicks on their approve and reject buttons.
//!
//! Slack authenticates each click with an HMAC signature over a timestamp and the request body. The
//! channel configuration maps the Slack user to a Haltgate identity, and the server then submits
//! the decision through the same RPC as the console.

use haltgate_decision::{hex, unhex};
use haltgate_http_client::HttpClient;
use hmac::{Hmac, KeyInit as _, Mac as _};
use hyper::Request;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::http::request::Builder;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::config::Slack;
use crate::error::ChannelError;
use crate::message::{Message, escape_invisible};
use crate::{http, secret_file};

/// The maximum length of a text block. Slack rejects blocks that are much longer.
const CHARS_MAX: usize = 2_900;
/// The maximum age of a signed request. Slack recommends this window to prevent replay attacks.
const REPLAY_WINDOW_SECS: u64 = 300;

/// The note below arguments that contain masked values.
const SECRETS_NOTE: &str = "This message does not show the values that the agent hid, so the call cannot be approved here. Review and approve it in the console or the CLI.";

/// A button click whose signature has been verified.
#[derive(Debug, PartialEq, Eq)]
pub struct ButtonAction {
    /// The Slack user ID.
    pub user: String,
    /// The Haltgate identity that `decide.users` maps the user to, if any.
    pub identity: Option<String>,
    /// `approve` or `reject`.
    pub decision: String,
    /// The ID of the approval request.
    pub approval: String,
    /// The digest of the information that the message displayed.
    pub info_digest: Vec<u8>,
    /// An idempotency key, which stays the same if Slack redelivers the click.
    pub request_id: String,
    /// The URL for updating the original message.
    response_url: String,
    /// The text of the original message.
    message: String,
}

#[derive(Deserialize)]
struct Payload {
    user: User,
    actions: Vec<Action>,
    response_url: String,
    #[serde(default)]
    message: OriginalMessage,
}

#[derive(Deserialize, Default)]
struct OriginalMessage {
    text: String,
}

#[derive(Deserialize)]
struct User {
    id: String,
}

#[derive(Deserialize)]
struct Action {
    /// The value of the button, in the form `DECISION APPROVAL_ID INFO_DIGEST`.
    value: String,
    action_ts: String,
}

impl Slack {
    pub(crate) async fn send(&self, message: &Message) -> Result<(), ChannelError> {
        let request = Request::post(format!("{}/chat.postMessage", self.url)).header(
            AUTHORIZATION,
            format!("Bearer {}", secret_file::read(&self.token)?),
        );
        let response = self.post(request, &self.render(message)).await?;
        // Slack returns status 200 even on failure, and reports the result in the body.
        if response.get("ok").and_then(Value::as_bool) == Some(true) {
            return Ok(());
        }
        let code = response.get("error").and_then(Value::as_str);
        Err(ChannelError::Slack(code.unwrap_or("unknown error").to_owned()))
    }

    async fn post(&self, request: Builder, body: &Value) -> Result<Value, ChannelError> {
        let client = HttpClient::new(None, self.allow_private_addresses, self.proxy.as_ref())?;
        let request = request.header(CONTENT_TYPE, "application/json; charset=utf-8");
        let response = http::send(&client, request, body.to_string()).await?;
        Ok(serde_json::from_slice(&response).unwrap_or_default())
    }

    /// Builds the `chat.postMessage` payload.
    fn render(&self, message: &Message) -> Value {
        let mut payload = render(message, self.buttons(message));
        if let Some(fields) = payload.as_object_mut() {
            fields.insert("channel".to_owned(), self.channel.as_str().into());
        }
        payload
    }

    /// Builds the decision buttons. The approve button appears only if the message displays the
    /// complete arguments with no masked values. Returns `None` if the message has no open approval
    /// request, or if the channel is not configured to accept decisions.
    fn buttons(&self, message: &Message) -> Option<Value> {
        let (approval, digest) = message.open_request.as_ref().filter(|_| self.decide.is_some())?;
        let params = display_params(message).unwrap_or_default();
        let shows_all_params =
            !params.is_empty() && !message.has_secrets && params.chars().count() <= CHARS_MAX;
        let button = |decision: &str, label: &str, style: &str| {
            json!({
                "type": "button", "style": style, "value": format!("{decision} {approval} {digest}"), "action_id": decision,
                "text": { "type": "plain_text", "text": label },
            })
        };
        let approve = shows_all_params.then(|| button("approve", "Approve this call", "primary"));
        let reject = button("reject", "Reject", "danger");
        let buttons: Vec<Value> = approve.into_iter().chain([reject]).collect();
        Some(json!({ "type": "actions", "elements": buttons }))
    }

    /// Verifies and parses the request that Slack sends for a button click. `now` is the Unix time
    /// in seconds.
    ///
    /// Returns `None` if the HMAC signature is invalid, the timestamp is outside the replay window,
    /// or the payload is malformed.
    pub fn verify_click(
        &self,
        timestamp: &str,
        signature: &str,
        body: &[u8],
        now: u64,
    ) -> Option<ButtonAction> {
        let decide = self.decide.as_ref()?;
        // Slack signs the text `v0:TIMESTAMP:BODY`, and sends the signature as `v0=HEX`.
        let signed_at: u64 = timestamp.parse().ok()?;
        let secret = secret_file::read(&decide.signing_secret)
            .inspect_err(|error| tracing::warn!(%error, "cannot verify a Slack button click"));
        let mut mac = Hmac::<Sha256>::new_from_slice(secret.ok()?.as_bytes()).ok()?;
        mac.update(format!("v0:{timestamp}:").as_bytes());
        mac.update(body);
        mac.verify_slice(&unhex(signature.strip_prefix("v0=")?)?).ok()?;
        // The body is a form whose `payload` field contains the JSON description of the click.
        let (_, payload) = form_urlencoded::parse(body).find(|(name, _)| name == "payload")?;
        let payload: Payload = serde_json::from_str(&payload).ok()?;
        let action = payload.actions.into_iter().next()?;
        let mut parts = action.value.split(' ').map(str::to_owned);
        let (decision, approval, info_digest) = (parts.next()?, parts.next()?, parts.next()?);
        // The user, the time of the click and the button identify the click across redeliveries.
        let click_hash = Sha256::digest(format!(
            "{} {} {}",
            payload.user.id, action.action_ts, action.value
        ));
        (now.abs_diff(signed_at) <= REPLAY_WINDOW_SECS).then(|| ButtonAction {
            identity: decide.users.get(&payload.user.id).cloned(),
            user: payload.user.id,
            decision,
            approval,
            info_digest: unhex(&info_digest).unwrap_or_default(),
            request_id: hex(&click_hash),
            response_url: payload.response_url,
            message: payload.message.text,
        })
    }

    /// Reports the result of a click in Slack. A successful decision updates the original message.
    /// A failure is shown only to the user who clicked.
    pub async fn respond(&self, action: &ButtonAction, text: &str, is_decided: bool) {
        let text = escape_mrkdwn(text);
        let body = match is_decided {
            true => json!({ "replace_original": true, "text": format!("{}\n{text}", action.message) }),
            false => json!({ "replace_original": false, "response_type": "ephemeral", "text": text }),
        };
        if let Err(error) = self.post(Request::post(&action.response_url), &body).await {
            tracing::warn!(%error, approval = action.approval, "failed to report the result of a button click to Slack");
        }
    }
}

/// Builds a Slack message. Untrusted text goes into `plain_text` blocks, because in `mrkdwn` it
/// could mention a channel or disguise a link.
pub fn render(message: &Message, buttons: Option<Value>) -> Value {
    let text_block = |text: &str| json!({ "type": "section", "text": { "type": "plain_text", "text": truncate(text), "emoji": false } });
    let link = message.url.as_ref().map(|url| {
        json!({ "type": "section", "text": { "type": "mrkdwn", "text": format!("<{url}|Open in the console>") } })
    });
    let params = display_params(message).as_deref().map(text_block);
    let blocks = [
        Some(text_block(&message.summary)),
        params,
        message.has_secrets.then(|| text_block(SECRETS_NOTE)),
        buttons,
        link,
    ];
    let blocks: Vec<Value> = blocks.into_iter().flatten().collect();
    json!({ "text": escape_mrkdwn(&message.summary), "blocks": blocks, "unfurl_links": false })
}

/// Formats the arguments for display. Invisible characters, and sequences that Slack would decode
/// as HTML entities, are written as JSON escapes.
fn display_params(message: &Message) -> Option<String> {
    let mut escaped = escape_invisible(message.params.as_deref()?);
    for entity in ["amp;", "lt;", "gt;"] {
        escaped = escaped.replace(&format!("&{entity}"), &format!("\\u0026{entity}"));
    }
    Some(escaped)
}

fn truncate(text: &str) -> String {
    let ellipsis = text.chars().nth(CHARS_MAX).map(|_| '…');
    text.chars().take(CHARS_MAX).chain(ellipsis).collect()
}

/// Truncates and escapes text for a field that Slack parses as `mrkdwn`.
fn escape_mrkdwn(text: &str) -> String {
    truncate(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use hmac::{Hmac, KeyInit as _, Mac as _};
    use sha2::Sha256;

    use crate::config::{Decide, Slack};
    use crate::message::tests::{approval_message, halt_message};

    /// The example secret from Slack's guide "Verifying requests from Slack".
    const SECRET: &str = "8f742231b10e8888abcd99yyyzzz85a5";

    fn slack() -> Slack {
        let file = std::path::PathBuf::new();
        Slack {
            token: file.clone(),
            channel: "C1".to_owned(),
            url: String::new(),
            proxy: None,
            allow_private_addresses: false,
            decide: Some(Decide {
                signing_secret: file,
                users: [("U1".to_owned(), "org/acme/approver/ada".to_owned())].into(),
            }),
        }
    }

    fn sign(timestamp: &str, body: &str) -> String {
        let mut mac = Hmac::<Sha256>::new_from_slice(SECRET.as_bytes()).unwrap();
        mac.update(format!("v0:{timestamp}:{body}").as_bytes());
        format!("v0={}", haltgate_decision::hex(&mac.finalize().into_bytes()))
    }

    #[test]
    fn untrusted_text_is_not_rendered_as_markup() {
        let post = slack().render(&halt_message());
        assert!(!post["text"].as_str().unwrap().contains("<!channel>"), "{post}");
        assert_eq!(post["blocks"][0]["text"]["type"], "plain_text");
        assert_eq!(
            post["blocks"][1]["text"]["text"],
            "<https://h:8443/console/stop|Open in the console>"
        );
    }

    #[test]
    fn approve_button_requires_complete_params() {
        let buttons = |params: Option<String>| -> Vec<String> {
            let post = slack().render(&approval_message(params));
            let actions = post["blocks"]
                .as_array()
                .unwrap()
                .iter()
                .find(|block| block["type"] == "actions");
            let all = actions.unwrap()["elements"].as_array().unwrap().iter();
            all.map(|button| button["value"].as_str().unwrap().to_owned())
                .collect()
        };
        assert_eq!(
            buttons(Some("{}".to_owned())),
            ["approve apr_1 0101", "reject apr_1 0101"]
        );
        assert_eq!(buttons(None), ["reject apr_1 0101"]);
        assert_eq!(buttons(Some("x".repeat(3_000))), ["reject apr_1 0101"]);
        assert_eq!(buttons(Some("\u{202e}".repeat(500))), ["reject apr_1 0101"]);
    }

    #[test]
    fn call_with_masked_values_cannot_be_approved_with_a_button() {
        let mut message = approval_message(Some(r#"{"to":"[masked: /to]"}"#.to_owned()));
        message.has_secrets = true;
        let post = slack().render(&message).to_string();
        assert!(
            post.contains(super::SECRETS_NOTE) && post.contains("reject apr_1"),
            "{post}"
        );
        assert!(!post.contains("approve apr_1"), "{post}");
    }

    #[test]
    fn params_escape_invisible_characters_and_entities() {
        let post = slack().render(&approval_message(Some(
            "[\"\u{202e}009\",\"a&b&lt;\"]".to_owned(),
        )));
        assert_eq!(
            post["blocks"][1]["text"]["text"],
            r#"["\u202e009","a&b\u0026lt;"]"#
        );
    }

    #[test]
    fn click_requires_a_valid_signature_within_the_replay_window() {
        let body = |user: &str| {
            let payload = serde_json::json!({
                "type": "block_actions", "user": { "id": user, "team_id": "T1" }, "response_url": "https://hooks.slack.com/a",
                "actions": [{ "type": "button", "value": "approve apr_1 0101", "action_ts": "1531420618.1" }],
            });
            let encoded = form_urlencoded::Serializer::new(String::new())
                .append_pair("payload", &payload.to_string())
                .finish();
            (sign("1531420618", &encoded), encoded)
        };
        let secret_file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&secret_file, SECRET).unwrap();
        let mut slack = slack();
        slack.decide.as_mut().unwrap().signing_secret = secret_file.path().to_owned();
        let now = 1_531_420_620;
        let (signature, posted) = body("U1");
        let action = slack
            .verify_click("1531420618", &signature, posted.as_bytes(), now)
            .unwrap();
        let super::ButtonAction {
            decision,
            approval,
            info_digest,
            identity,
            ..
        } = &action;
        assert_eq!(
            (decision.as_str(), approval.as_str(), info_digest.as_slice()),
            ("approve", "apr_1", &[1, 1][..])
        );
        assert_eq!(identity.as_deref(), Some("org/acme/approver/ada"));
        let redelivered = slack
            .verify_click("1531420618", &signature, posted.as_bytes(), now + 9)
            .unwrap();
        assert_eq!(
            redelivered, action,
            "a redelivered click must parse to the same action"
        );

        let (unmapped_signature, unmapped_body) = body("U2");
        assert_eq!(
            slack
                .verify_click("1531420618", &unmapped_signature, unmapped_body.as_bytes(), now)
                .unwrap()
                .identity,
            None
        );
        for (case, timestamp, signature, body, now) in [
            (
                "outside the replay window",
                "1531420618",
                signature.as_str(),
                posted.as_str(),
                now + 360,
            ),
            ("wrong timestamp", "1531420619", &signature, &posted, now),
            ("wrong body", "1531420618", &signature, &unmapped_body, now),
            ("wrong signature", "1531420618", "v0=00", &posted, now),
            ("missing signature", "1531420618", "", &posted, now),
        ] {
            assert_eq!(
                slack.verify_click(timestamp, signature, body.as_bytes(), now),
                None,
                "{case}"
            );
        }
    }

    /// Checks the signing helper against the test vector in Slack's documentation.
    #[test]
    fn signature_matches_the_slack_test_vector() {
        let body = "token=xyzz0WbapA4vBCDEFasx0q6G&team_id=T1DC2JH3J&team_domain=testteamnow&channel_id=G8PSS9T3V&channel_name=foobar\
                    &user_id=U2CERLKJA&user_name=roadrunner&command=%2Fwebhook-collect&text=\
                    &response_url=https%3A%2F%2Fhooks.slack.com%2Fcommands%2FT1DC2JH3J%2F397700885554%2F96rGlfmibIGlgcZRskXaIFfN\
                    &trigger_id=398738663015.47445629121.803a0bc887a14d10d2c447fce8b6703c";
        let signature = "v0=a2114d57b48eac39b9ad189dd8316235a7b4a8d21a10bd27519666489c69b503";
        assert_eq!(sign("1531420618", body), signature);
    }
}
