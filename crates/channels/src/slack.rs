//! Messages of a Slack app, and the buttons in them. Whoever presses one decides as in the console: Slack says who it was, and
//! the settings say which person that is.

use std::collections::BTreeMap;

use decision::{hex, unhex};
use hmac::{Hmac, KeyInit as _, Mac as _};
use hyper::Request;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, USER_AGENT};
use outbound::HttpClient;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::config::Slack;
use crate::message::{Message, visible};
use crate::transport::{AGENT, read};

/// Slack refuses longer texts.
const CHARS_MAX: usize = 2_900;
/// How old a press may be, seconds: Slack's own rule against ones that somebody kept.
const OLD: u64 = 300;

/// What somebody pressed.
#[derive(Debug, PartialEq, Eq)]
pub struct ButtonAction {
    /// Their user id, for whom no person is set where `person` is none.
    pub user: String,
    pub person: Option<String>,
    /// `approve` or `reject`.
    pub decision: String,
    pub approval: String,
    /// Digest of what the message showed.
    pub shown: Vec<u8>,
    /// The same where Slack sends it again.
    pub request: String,
    /// Where the message is rewritten, and what it says.
    answer_to: String,
    message: String,
}

#[derive(Deserialize)]
struct Payload {
    user: User,
    actions: Vec<Action>,
    response_url: String,
    #[serde(default)]
    message: Original,
}

#[derive(Deserialize, Default)]
struct Original {
    text: String,
}

#[derive(Deserialize)]
struct User {
    id: String,
}

#[derive(Deserialize)]
struct Action {
    value: String,
    action_ts: String,
}

impl Slack {
    pub(crate) async fn send(&self, message: &Message) -> Result<(), String> {
        let request = Request::post(format!("{}/chat.postMessage", self.url))
            .header(AUTHORIZATION, format!("Bearer {}", read(&self.token)?));
        let answer = self.post(request, &self.written(message)).await?;
        // Slack says 200 and, in the body, whether it took it.
        match answer.get("ok").and_then(Value::as_bool) {
            Some(true) => Ok(()),
            _ => {
                let why = answer.get("error").and_then(Value::as_str);
                Err(format!("Slack says {}", why.unwrap_or("nothing that we know")))
            }
        }
    }

    async fn post(&self, request: hyper::http::request::Builder, body: &Value) -> Result<Value, String> {
        let request = request
            .header(CONTENT_TYPE, "application/json; charset=utf-8")
            .header(USER_AGENT, AGENT)
            .body(body.to_string().into_bytes());
        let outbound = HttpClient::new(None, self.allow_private_addresses).map_err(|error| error.to_string())?;
        let answer = outbound.send(request.map_err(|error| error.to_string())?).await;
        let answer = answer.map_err(|error| error.to_string())?;
        match answer.status().is_success() {
            true => Ok(serde_json::from_slice(answer.body()).unwrap_or_default()),
            false => Err(format!("Slack answered {}", answer.status())),
        }
    }

    /// Other people's text is plain: in `mrkdwn` it could name a conversation, or hide a link behind another.
    fn written(&self, message: &Message) -> Value {
        let plain = |text: &str| json!({ "type": "section", "text": { "type": "plain_text", "text": cut(text), "emoji": false } });
        let link = message.url.as_ref().map(|url| {
            json!({ "type": "section", "text": { "type": "mrkdwn", "text": format!("<{url}|Open in the console>") } })
        });
        let params = arguments(message).as_deref().map(plain);
        let blocks = [Some(plain(&message.line)), params, self.buttons(message), link];
        let blocks: Vec<Value> = blocks.into_iter().flatten().collect();
        json!({ "channel": self.channel, "text": markup(&message.line), "blocks": blocks, "unfurl_links": false })
    }

    /// Nobody approves what the message does not show whole.
    fn buttons(&self, message: &Message) -> Option<Value> {
        let (approval, digest) = message.question.as_ref().filter(|_| self.decide.is_some())?;
        let params = arguments(message).unwrap_or_default();
        let is_whole = !params.is_empty() && params.chars().count() <= CHARS_MAX;
        let button = |decision: &str, label: &str, style: &str| {
            json!({
                "type": "button", "style": style, "value": format!("{decision} {approval} {digest}"), "action_id": decision,
                "text": { "type": "plain_text", "text": label },
            })
        };
        let approve = is_whole.then(|| button("approve", "Approve this call", "primary"));
        let buttons: Vec<Value> = [approve, Some(button("reject", "Reject", "danger"))]
            .into_iter()
            .flatten()
            .collect();
        Some(json!({ "type": "actions", "elements": buttons }))
    }

    /// Reads what Slack posts when somebody presses a button; none where this app's secret does not vouch for it now.
    pub fn pressed(&self, timestamp: &str, signature: &str, body: &[u8], now: u64) -> Option<ButtonAction> {
        let decide = self.decide.as_ref()?;
        let signed_at: u64 = timestamp.parse().ok()?;
        let secret = read(&decide.signing_secret)
            .inspect_err(|why| tracing::warn!(why, "a button in Slack does nothing"));
        let mut mac = Hmac::<Sha256>::new_from_slice(secret.ok()?.as_bytes()).ok()?;
        mac.update(format!("v0:{timestamp}:").as_bytes());
        mac.update(body);
        mac.verify_slice(&unhex(signature.strip_prefix("v0=")?)?).ok()?;
        let (_, payload) = form_urlencoded::parse(body).find(|(name, _)| name == "payload")?;
        let payload: Payload = serde_json::from_str(&payload).ok()?;
        let action = payload.actions.into_iter().next()?;
        let mut words = action.value.split(' ').map(str::to_owned);
        let (decision, approval, shown) = (words.next()?, words.next()?, words.next()?);
        let request = Sha256::digest(format!(
            "{} {} {}",
            payload.user.id, action.action_ts, action.value
        ));
        (now.abs_diff(signed_at) <= OLD).then(|| ButtonAction {
            person: decide.users.get(&payload.user.id).cloned(),
            user: payload.user.id,
            decision,
            approval,
            shown: unhex(&shown).unwrap_or_default(),
            request: hex(&request),
            answer_to: payload.response_url,
            message: payload.message.text,
        })
    }

    /// Writes what came of it: in the place of the message where it is decided, else for whoever pressed alone.
    pub async fn answer(&self, pressed: &ButtonAction, said: &str, is_decided: bool) {
        let body = match is_decided {
            true => {
                json!({ "replace_original": true, "text": format!("{}\n{}", pressed.message, markup(said)) })
            }
            false => json!({ "replace_original": false, "response_type": "ephemeral", "text": markup(said) }),
        };
        if let Err(why) = self.post(Request::post(&pressed.answer_to), &body).await {
            tracing::warn!(
                why,
                approval = pressed.approval,
                "what came of a button in Slack is not said there"
            );
        }
    }
}

/// The arguments for people: what would not show, or would as another character, is written as JSON escapes it.
fn arguments(message: &Message) -> Option<String> {
    let mut shown = visible(message.params.as_deref()?);
    for entity in ["amp;", "lt;", "gt;"] {
        shown = shown.replace(&format!("&{entity}"), &format!("\\u0026{entity}"));
    }
    Some(shown)
}

fn cut(text: &str) -> String {
    let more = text.chars().nth(CHARS_MAX).map(|_| '…');
    text.chars().take(CHARS_MAX).chain(more).collect()
}

/// Text that is read as `mrkdwn`, and is none.
fn markup(text: &str) -> String {
    cut(text)
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

/// Who decides by buttons.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Decide {
    /// File of the app's signing secret.
    pub signing_secret: std::path::PathBuf,
    /// Slack's user ids, and which person each is: `org/acme/approver/ada`.
    pub users: BTreeMap<String, String>,
}

#[cfg(test)]
mod tests {
    use hmac::{Hmac, KeyInit as _, Mac as _};
    use sha2::Sha256;

    use super::{ButtonAction, Decide};
    use crate::config::Slack;
    use crate::message::tests::{asked, stopped};

    /// Slack's own example (docs.slack.dev, "Verifying requests from Slack").
    const SECRET: &str = "8f742231b10e8888abcd99yyyzzz85a5";

    fn slack() -> Slack {
        let file = std::env::temp_dir().join(format!("haltgate-slack-{}", std::process::id()));
        std::fs::write(&file, SECRET).unwrap();
        Slack {
            token: file.clone(),
            channel: "C1".to_owned(),
            url: String::new(),
            allow_private_addresses: false,
            decide: Some(Decide {
                signing_secret: file,
                users: [("U1".to_owned(), "org/acme/approver/ada".to_owned())].into(),
            }),
        }
    }

    fn signed(timestamp: &str, body: &str) -> String {
        let mut mac = Hmac::<Sha256>::new_from_slice(SECRET.as_bytes()).unwrap();
        mac.update(format!("v0:{timestamp}:{body}").as_bytes());
        format!("v0={}", decision::hex(&mac.finalize().into_bytes()))
    }

    #[test]
    fn nobody_writes_markup_into_slack() {
        let post = slack().written(&stopped());
        assert!(!post["text"].as_str().unwrap().contains("<!channel>"), "{post}");
        assert_eq!(post["blocks"][0]["text"]["type"], "plain_text");
        assert_eq!(
            post["blocks"][1]["text"]["text"],
            "<https://h:8443/console/stop|Open in the console>"
        );
    }

    #[test]
    fn only_what_is_shown_whole_has_a_button_that_approves() {
        let buttons = |params: Option<String>| -> Vec<String> {
            let post = slack().written(&asked(params));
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
    fn arguments_hide_nothing_from_whoever_approves_them() {
        let post = slack().written(&asked(Some("[\"\u{202e}009\",\"a&b&lt;\"]".to_owned())));
        assert_eq!(
            post["blocks"][1]["text"]["text"],
            r#"["\u202e009","a&b\u0026lt;"]"#
        );
    }

    #[test]
    fn a_press_counts_where_slack_vouches_for_it_now() {
        let body = |user: &str| {
            let payload = serde_json::json!({
                "type": "block_actions", "user": { "id": user, "team_id": "T1" }, "response_url": "https://hooks.slack.com/a",
                "actions": [{ "type": "button", "value": "approve apr_1 0101", "action_ts": "1531420618.1" }],
            });
            let encoded = form_urlencoded::Serializer::new(String::new())
                .append_pair("payload", &payload.to_string())
                .finish();
            (signed("1531420618", &encoded), encoded)
        };
        let slack = slack();
        let now = 1_531_420_620;
        let (signature, posted) = body("U1");
        let pressed = slack
            .pressed("1531420618", &signature, posted.as_bytes(), now)
            .unwrap();
        let ButtonAction {
            decision,
            approval,
            shown,
            person,
            ..
        } = &pressed;
        assert_eq!(
            (decision.as_str(), approval.as_str(), shown.as_slice()),
            ("approve", "apr_1", &[1, 1][..])
        );
        assert_eq!(person.as_deref(), Some("org/acme/approver/ada"));
        let again = slack
            .pressed("1531420618", &signature, posted.as_bytes(), now + 9)
            .unwrap();
        assert_eq!(again, pressed, "Slack sends it again");

        let (others, stranger) = body("U2");
        assert_eq!(
            slack
                .pressed("1531420618", &others, stranger.as_bytes(), now)
                .unwrap()
                .person,
            None
        );
        for (what, timestamp, signature, body, now) in [
            (
                "six minutes old",
                "1531420618",
                signature.as_str(),
                posted.as_str(),
                now + 360,
            ),
            ("another time", "1531420619", &signature, &posted, now),
            ("another body", "1531420618", &signature, &stranger, now),
            ("another signature", "1531420618", "v0=00", &posted, now),
            ("none", "1531420618", "", &posted, now),
        ] {
            assert_eq!(
                slack.pressed(timestamp, signature, body.as_bytes(), now),
                None,
                "{what}"
            );
        }
    }

    /// The body and signature that Slack publishes for those who write this.
    #[test]
    fn slacks_own_example_is_signed_as_we_read_it() {
        let body = "token=xyzz0WbapA4vBCDEFasx0q6G&team_id=T1DC2JH3J&team_domain=testteamnow&channel_id=G8PSS9T3V&channel_name=foobar\
                    &user_id=U2CERLKJA&user_name=roadrunner&command=%2Fwebhook-collect&text=\
                    &response_url=https%3A%2F%2Fhooks.slack.com%2Fcommands%2FT1DC2JH3J%2F397700885554%2F96rGlfmibIGlgcZRskXaIFfN\
                    &trigger_id=398738663015.47445629121.803a0bc887a14d10d2c447fce8b6703c";
        let signature = "v0=a2114d57b48eac39b9ad189dd8316235a7b4a8d21a10bd27519666489c69b503";
        assert_eq!(signed("1531420618", body), signature);
    }
}
