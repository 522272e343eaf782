//! `[[channel]]` of a node's settings.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use audit::{Entry, Kind};
use decision::{NanoUsd, Pattern, Verdict};
use outbound::HttpClient;
use serde::Deserialize;

use crate::slack::Decide;
use crate::transport::{key, read};

/// Whom a node tells of held calls and of the kill switch, while it leads. The same on every node.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChannelConfig {
    /// By this name the cluster remembers how far it was told: letters, digits, `-` and `_`.
    pub name: String,
    /// One of `to.webhook`, `to.slack`, `to.command`.
    pub to: Transport,
    /// Calls of this organization, and its halts, alone. Default: of all.
    #[serde(default)]
    organization: Option<String>,
    /// Calls of these tools alone, such as `["pay*"]`. Default: of all.
    #[serde(default)]
    tools: Option<Vec<String>>,
    /// Calls alone that would cost this much or more, such as `"100.00"`. Default: all.
    #[serde(default)]
    min_cost_usd: Option<String>,
    /// Calls alone that nobody has answered for so many seconds. 0: at once.
    #[serde(default)]
    notify_after_seconds: u64,
    /// Whether it hears of the kill switch. Default: yes.
    #[serde(default = "yes")]
    halts: bool,
    /// Whether it hears that a meter has reached a threshold. Default: yes.
    #[serde(default = "yes")]
    budget_alert: bool,
    /// Whether messages have the calls' arguments. Default: no; they may be secret, and a channel keeps what it hears.
    #[serde(default)]
    pub show_params: bool,
}

const fn yes() -> bool {
    true
}

/// How a message travels.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Transport {
    /// A POST by Standard Webhooks 1.0.
    Webhook(Webhook),
    /// A message by a Slack app.
    Slack(Slack),
    /// A program of this machine, the message on its standard input.
    Command(Vec<String>),
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Webhook {
    pub url: String,
    /// Files of a secret each (`whsec_…`), read for each message. Several sign together while one takes another's place.
    pub secrets: Vec<PathBuf>,
    /// Authorities (PEM) of the receiver. Default: those that this machine trusts.
    #[serde(default)]
    pub ca: Option<PathBuf>,
    /// Whether the receiver is in a private network; `http://` may be asked, too, then.
    #[serde(default)]
    pub allow_private_addresses: bool,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Slack {
    /// File of the app's bot token (`xoxb-…`), which may `chat:write`.
    pub token: PathBuf,
    /// Id of the conversation, such as `C0123456789`; the app has to be in it.
    pub channel: String,
    /// Where Slack's methods are.
    #[serde(default = "slack")]
    pub url: String,
    #[serde(default)]
    pub allow_private_addresses: bool,
    /// Buttons that decide. Default: none; a message has a link alone.
    #[serde(default)]
    pub decide: Option<Decide>,
}

fn slack() -> String {
    "https://slack.com/api".to_owned()
}

fn is_address(url: &str, allow_private_addresses: bool) -> bool {
    let may_be_asked = url.starts_with("https://") || (allow_private_addresses && url.starts_with("http://"));
    may_be_asked && url.parse::<hyper::Uri>().is_ok()
}

/// A channel that cannot be used; the message names it.
#[derive(Debug, thiserror::Error)]
#[error("{name}: {why}")]
pub struct WrongChannel {
    name: String,
    why: &'static str,
}

impl ChannelConfig {
    /// Makes the files' paths relative to a folder.
    pub fn place(&mut self, folder: &Path) {
        let files: Vec<&mut PathBuf> = match &mut self.to {
            Transport::Webhook(webhook) => webhook.secrets.iter_mut().chain(&mut webhook.ca).collect(),
            Transport::Slack(slack) => {
                let signing = slack.decide.as_mut().map(|decide| &mut decide.signing_secret);
                signing.into_iter().chain([&mut slack.token]).collect()
            }
            Transport::Command(_) => Vec::new(),
        };
        for file in files {
            *file = folder.join(&*file);
        }
    }

    /// # Errors
    /// What one of them has wrong.
    pub fn check(all: &[Self]) -> Result<(), WrongChannel> {
        let mut names = BTreeSet::new();
        for setting in all {
            let name = setting.name.as_str();
            let is_name = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
            let prices = setting
                .min_cost_usd
                .as_ref()
                .is_none_or(|usd| usd.parse::<NanoUsd>().is_ok());
            let mut tools = setting.tools.iter().flatten();
            let why = match &setting.to {
                _ if name.is_empty() || name.len() > 64 || !name.chars().all(is_name) => {
                    "name must be 1 to 64 letters, digits, `-` and `_`"
                }
                _ if !names.insert(name) => "two channels have this name",
                _ if !prices => "min_cost_usd must be USD, such as \"100.00\"",
                _ if !tools.all(|tool| Pattern::parse(tool).is_ok()) => {
                    "tools must be names, in which * stands for anything"
                }
                Transport::Webhook(webhook) if webhook.secrets.is_empty() => {
                    "to.webhook.secrets must name a file: whoever gets messages has to know that they are yours"
                }
                Transport::Webhook(Webhook { url, allow_private_addresses, .. })
                | Transport::Slack(Slack { url, allow_private_addresses, .. })
                    if !is_address(url, *allow_private_addresses) =>
                {
                    "url must be https://HOST/PATH; http:// needs allow_private_addresses = true"
                }
                Transport::Slack(slack) if slack.decide.is_some() && !setting.show_params => {
                    "to.slack.decide needs show_params = true: nobody decides about what they are not shown"
                }
                Transport::Command(words) if words.is_empty() => "to.command must name a program",
                _ => continue,
            };
            return Err(WrongChannel {
                name: setting.name.clone(),
                why,
            });
        }
        Ok(())
    }

    /// Reads its files once: whoever starts a node hears of a wrong one, and not whoever waits for a message.
    ///
    /// # Errors
    /// Which of them cannot be used, and why.
    pub fn check_files(&self) -> Result<(), String> {
        match &self.to {
            Transport::Webhook(webhook) => {
                for file in &webhook.secrets {
                    key(&read(file)?).map_err(|why| format!("{}: {why}", file.display()))?;
                }
                HttpClient::new(webhook.ca.as_deref(), webhook.allow_private_addresses).map_err(|error| error.to_string())?;
            }
            Transport::Slack(slack) => {
                read(&slack.token)?;
                if let Some(decide) = &slack.decide {
                    read(&decide.signing_secret)?;
                }
            }
            Transport::Command(_) => {}
        }
        Ok(())
    }

    /// After how long it wants to hear of what an entry says; none where it does not.
    pub fn hears(&self, entry: &Entry) -> Option<Duration> {
        let is_about_call = match entry.kind {
            Kind::Verdict if entry.verdict == Some(Verdict::Hitl) && !entry.approval_id.is_empty() => true,
            Kind::ApprovalDecided | Kind::ApprovalExpired => true,
            Kind::HaltEngaged | Kind::HaltReleased | Kind::HaltExpired | Kind::BudgetAlert => false,
            _ => return None,
        };
        let of_theirs = |own: &String| {
            let scope = format!("org/{own}");
            let halted = entry.detail.split(' ').next().unwrap_or_default();
            entry.organization_id == *own
                || !is_about_call
                    && (halted == "global" || halted == scope || halted.starts_with(&format!("{scope}/")))
        };
        let is_theirs = self.organization.as_ref().is_none_or(of_theirs);
        let is_wanted = match is_about_call {
            true => self.tools.as_ref().is_none_or(|tools| {
                let mut tools = tools.iter().filter_map(|tool| Pattern::parse(tool).ok());
                tools.any(|tool| tool.matches(&entry.tool_name))
            }),
            false if entry.kind == Kind::BudgetAlert => self.budget_alert,
            // A drill stops nobody.
            false => self.halts && entry.organization_id != cluster::PROBE_ORGANIZATION,
        };
        let waits = match entry.kind {
            Kind::Verdict => Duration::from_secs(self.notify_after_seconds),
            _ => Duration::ZERO,
        };
        (is_theirs && is_wanted).then_some(waits)
    }

    /// Calls that cost less are not told.
    pub fn is_dear(&self, estimate: NanoUsd) -> bool {
        let from = self.min_cost_usd.as_ref().and_then(|usd| usd.parse().ok());
        from.is_none_or(|from: NanoUsd| estimate >= from)
    }

    /// How long a call must have waited for an answer.
    pub const fn patience(&self) -> Duration {
        Duration::from_secs(self.notify_after_seconds)
    }
}

#[cfg(test)]
mod tests {
    use audit::{Entry, Kind};
    use decision::{Timestamp, Verdict};
    use serde_json::{Value, json};

    use super::ChannelConfig;

    fn channel(to: &Value) -> ChannelConfig {
        serde_json::from_value(json!({ "name": "on-call", "to": to })).unwrap()
    }

    #[test]
    fn of_verdicts_a_channel_hears_those_alone_that_ask_people() {
        let setting = channel(&json!({ "command": ["true"] }));
        for (verdict, approval, is_heard) in [
            (Verdict::Hitl, "apr_1", true),
            (Verdict::Hitl, "", false),
            (Verdict::Allow, "", false),
            (Verdict::Allow, "apr_1", false),
            (Verdict::Deny, "", false),
        ] {
            let entry = Entry {
                verdict: Some(verdict),
                approval_id: approval.to_owned(),
                ..Entry::blank(Kind::Verdict, Timestamp::ZERO)
            };
            assert_eq!(
                setting.hears(&entry).is_some(),
                is_heard,
                "{verdict:?} {approval}"
            );
        }
    }

    #[test]
    fn what_could_never_be_sent_is_refused_at_the_start() {
        for (url, allow_private_addresses, is_taken) in [
            ("https://a.example/hook", false, true),
            ("http://a.example/hook", true, true),
            ("http://a.example/hook", false, false),
            ("a.example", true, false),
        ] {
            let setting =
                channel(&json!({ "webhook": { "url": url, "allow_private_addresses": allow_private_addresses, "secrets": ["/dev/null"] } }));
            assert_eq!(setting.check_files().unwrap_err(), "/dev/null: holds no secret");
            assert_eq!(ChannelConfig::check(&[setting]).is_ok(), is_taken, "{url}");
        }
    }
}
