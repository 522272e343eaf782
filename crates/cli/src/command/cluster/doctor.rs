//! `haltgate doctor`: what nobody complains of yet, and what stops it. Silent where there is nothing.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::audit::v1::audit_stream_response::Item;
use wire::proto::haltgate::audit::v1::{AuditGetCheckpointRequest, AuditStreamRequest};
use wire::proto::shackle::v1::GuardMode;

use crate::args::{Doctor, Output};
use crate::command::cluster::status;
use crate::connection::Remote;
use crate::error::CliError;
use crate::output;

/// Whoever looks once a week hears of a key in time.
const ENDS_SOON: Duration = Duration::from_secs(7 * 86_400);
/// An agent that has not asked for so long is gone, or runs its tools unasked.
const IDLE: Duration = Duration::from_secs(86_400);
/// Audit entries that are read at once for agents' last calls, and how often: seconds. Where a day has more, nobody is called idle.
const PAGE: u64 = 5_000;
const PAGES_MAX: usize = 100;

const RESTART: &str = "on its machine, `systemctl restart haltgate`";
const ROOM: &str =
    "on its machine, `journalctl --vacuum-size=100M`, or a larger disk; delete nothing in its data directory";
/// What mends that of which `haltgate status` has these words. The first that fits counts.
const MENDS: [(&str, &str); 9] = [
    (
        "approval channel",
        "mend its receiver; or its [[channel]] on each node, then `systemctl restart haltgate`",
    ),
    ("its clock", "on its machine, `chronyc makestep`"),
    (
        "its certificate",
        "`haltgate pki issue node/ID --dir DIR --name NAME --host HOST --force`",
    ),
    ("its disk", ROOM),
    ("storage:", ROOM),
    (
        "finish the upgrade",
        "on each that is behind, `dpkg -i haltgate_*.deb && systemctl restart haltgate`",
    ),
    (
        "add a third",
        "on its machine, `haltgate join --config /etc/haltgate/node.toml`",
    ),
    ("not answer", RESTART),
    ("restart node", RESTART),
];

/// Something to see to, and the command that mends it.
type Finding = (String, String);

pub async fn run(args: Doctor, output: Output) -> Result<(), CliError> {
    let mut found = match status::examine(&args.remote).await {
        Ok(wrong) => wrong.into_iter().map(of_status).collect(),
        Err(failed) => vec![(
            format!("the cluster cannot be asked as this: {failed}"),
            format!(
                "`haltgate pki inspect {}` says whom the certificate names, \
                 `haltgate pki issue cluster/admin/NAME --dir DIR --name NAME` makes one that may",
                quoted(&args.remote.cert)
            ),
        )],
    };
    if let Ok(remote) = Remote::open(&args.remote) {
        found.extend(of_keys(&remote, args.api_key.as_deref()).await);
        found.extend(of_guards(&remote).await);
    }
    let settings = settings(args.claude_settings);
    found.extend(settings.iter().flat_map(|file| of_hooks(file)));
    if settings
        .iter()
        .any(|file| !our_hooks(file).unwrap_or_default().is_empty())
    {
        found.extend(of_two_doors(Path::new(".")));
    }
    let row = |(wrong, mend): &Finding| json!({ "wrong": wrong, "mend": mend });
    match output {
        Output::Json => output::outln!("{}", Value::from_iter(found.iter().map(row))),
        Output::Table => {
            for (wrong, mend) in &found {
                output::outln!("{}", output::one_line(&format!("{wrong}: {mend}")));
            }
        }
    }
    match found.len() {
        0 => Ok(()),
        1 => Err(CliError::failure("1 thing to see to")),
        more => Err(CliError::failure(format!("{more} things to see to"))),
    }
}

fn of_status(wrong: String) -> Finding {
    let known = MENDS.iter().find(|(words, _)| wrong.contains(words));
    match (known, wrong.split_once(": `")) {
        (Some((_, mend)), _) => (wrong, (*mend).to_owned()),
        (None, Some((wrong, own))) => (wrong.to_owned(), format!("`{own}")),
        (None, None) => (wrong, "if it stays, `journalctl -u haltgate` says why".to_owned()),
    }
}

/// As one word of a shell's, whatever the file is called.
fn quoted(file: &Path) -> String {
    format!("'{}'", file.display().to_string().replace('\'', r"'\''"))
}

fn nanos(time: SystemTime) -> i64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

/// Keys that end soon or lie idle, and the one that this shell's agents show.
async fn of_keys(remote: &Remote, shown: Option<&str>) -> Vec<Finding> {
    let keys = match remote.list(admin::CredentialsListRequest::default()).await {
        Ok(keys) => keys,
        Err(failed) => return unread("keys", &failed),
    };
    let soon = nanos(SystemTime::now() + ENDS_SOON);
    let ending = keys.iter().filter(|key| key.expires_at_ns < soon).map(|key| {
        let until = output::utc(key.expires_at_ns.into());
        (
            format!("key {} of {} holds until {until}", key.key_id, key.identity),
            format!("`haltgate api-key issue {}` makes the next one", key.identity),
        )
    });
    // `hg_<id>_<secret>`
    let id = shown.and_then(|key| key.strip_prefix("hg_")?.split('_').next());
    let gone = id.filter(|id| !keys.iter().any(|key| key.key_id == *id));
    let gone = gone.map(|id| {
        (
            format!("key {id} in HALTGATE_API_KEY was revoked, has ended, or is another cluster's"),
            "`haltgate api-key issue org/ORG/agent/AGENT` makes one".to_owned(),
        )
    });
    let idle = of_idle(remote, &keys).await;
    let idle = idle.unwrap_or_else(|failed| unread("agents' last calls", &failed));
    ending.chain(gone).chain(idle).collect()
}

/// Agents that have had a key for a day, and no verdict.
async fn of_idle(remote: &Remote, keys: &[admin::Credential]) -> Result<Vec<Finding>, CliError> {
    let since = nanos(SystemTime::now() - IDLE);
    let old = keys
        .iter()
        .filter(|key| key.issued_at_ns < since && key.identity.split('/').nth(2) == Some("agent"));
    let agents = old.clone().map(|key| key.identity.clone()).collect();
    let idle = without_verdict(remote, agents, since).await?;
    let found = old.filter(|key| idle.contains(&key.identity)).map(|key| {
        (
            format!(
                "{} has asked nothing for a day, so it is gone or runs unguarded",
                key.identity
            ),
            format!(
                "if it is gone, `haltgate api-key revoke {} --reason idle`",
                key.key_id
            ),
        )
    });
    Ok(found.collect())
}

/// By the audit log, from its end: a session that is over is forgotten within the hour.
async fn without_verdict(
    remote: &Remote,
    mut agents: BTreeSet<String>,
    since: i64,
) -> Result<BTreeSet<String>, CliError> {
    if agents.is_empty() {
        return Ok(agents);
    }
    let head = remote
        .call(AuditGetCheckpointRequest::default())
        .await?
        .checkpoint;
    let mut to_sequence = head.unwrap_or_default().size;
    for _ in 0..PAGES_MAX {
        let before = to_sequence.saturating_sub(PAGE);
        let page = AuditStreamRequest {
            from_sequence: before.saturating_add(1),
            follow: false,
            to_sequence,
        };
        let (mut items, mut is_all) = (remote.follow(page).await?, before == 0);
        while let Some(message) = items.message().await? {
            match message.item {
                Some(Item::Entry(entry)) if entry.timestamp_ns < since => is_all = true,
                Some(Item::Entry(entry)) if entry.kind == "verdict" => {
                    agents.remove(&format!("org/{}/agent/{}", entry.organization_id, entry.agent_id));
                }
                _ => {}
            }
        }
        if is_all || agents.is_empty() {
            return Ok(agents);
        }
        to_sequence = before;
    }
    Ok(BTreeSet::new())
}

/// Silence says that nothing was found, never that nobody looked.
fn unread(what: &str, failed: &CliError) -> Vec<Finding> {
    let mend = "`haltgate doctor` again, as an admin, once the cluster answers";
    vec![(format!("the {what} could not be read: {failed}"), mend.to_owned())]
}

async fn of_guards(remote: &Remote) -> Vec<Finding> {
    let guards = match remote.list(admin::GuardsListRequest::default()).await {
        Ok(guards) => guards,
        Err(failed) => return unread("guards", &failed),
    };
    let observes = |guard: &&admin::Guard| {
        let config = guard.config.as_ref();
        config.is_some_and(|config| config.mode() == GuardMode::Observe)
    };
    let observing = guards.iter().filter(observes).map(|guard| {
        (
            format!("guard {} only observes, and stops nothing", guard.scope),
            format!(
                "`haltgate guard show {0} | sed '/^mode /s/observe/enforce/' | haltgate guard put {0} /dev/stdin`",
                guard.scope
            ),
        )
    });
    observing.collect()
}

/// Claude Code's settings, of this folder, this person and this machine; or the one that is named.
fn settings(named: Option<PathBuf>) -> Vec<PathBuf> {
    if let Some(named) = named {
        return vec![named];
    }
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let own = [Some(PathBuf::new()), home].into_iter().flatten();
    own.flat_map(|folder| {
        ["settings.json", "settings.local.json"].map(|file| folder.join(".claude").join(file))
    })
    .chain([PathBuf::from("/etc/claude-code/managed-settings.json")])
    .filter(|file| file.exists())
    .collect()
}

/// The hooks of Claude Code's settings that ask Haltgate.
fn our_hooks(file: &Path) -> Result<Vec<Value>, String> {
    let read = std::fs::read(file).map_err(|error| error.to_string())?;
    let settings: Value = serde_json::from_slice(&read).map_err(|error| error.to_string())?;
    let groups = settings.pointer("/hooks/PreToolUse").and_then(Value::as_array);
    let hooks = groups
        .into_iter()
        .flatten()
        .filter_map(|group| group.get("hooks")?.as_array());
    let is_ours = |hook: &&Value| {
        word(hook, "url").contains("/v1/hooks/claude-code")
            || word(hook, "command").contains("hook claude-code")
    };
    Ok(hooks.flatten().filter(is_ours).cloned().collect())
}

fn word<'h>(hook: &'h Value, member: &str) -> &'h str {
    hook.get(member).and_then(Value::as_str).unwrap_or_default()
}

/// Hooks that let the tool run where nobody answers.
fn of_hooks(file: &Path) -> Vec<Finding> {
    const BLOCK: &str = r#"(.hooks.PreToolUse[].hooks[] | select(tostring | test("hooks?[ /]claude-code"))).onFailure = "block""#;
    let hooks = match our_hooks(file) {
        Ok(hooks) => hooks,
        Err(why) => {
            let wrong = format!("{}: Claude Code cannot read its hooks: {why}", file.display());
            return vec![(wrong, format!("`$EDITOR {}`", quoted(file)))];
        }
    };
    let open = hooks.iter().filter(|hook| word(hook, "onFailure") != "block");
    open.map(|_| {
        (
            format!(
                "{}: where no node answers, the hook lets the tool run",
                file.display()
            ),
            format!("`jq '{BLOCK}' {0} > {0}.new && mv {0}.new {0}`", quoted(file)),
        )
    })
    .collect()
}

/// Programs that ask for each call by the Python adapter, where Claude Code's hook asks for the same ones: both are charged.
fn of_two_doors(folder: &Path) -> Vec<Finding> {
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let programs = files
        .map(|entry| entry.path())
        .filter(|file| file.extension().is_some_and(|kind| kind == "py"));
    let asks = |file: &PathBuf| {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        text.contains("haltgate.claude_agent") && !text.contains("setting_sources=[]")
    };
    let both = programs.filter(asks).map(|file| {
        (
            format!(
                "{}: its calls are asked for twice, by the adapter and by the hook in Claude Code's settings",
                file.display()
            ),
            format!(
                "`sed -i 's/ClaudeAgentOptions(/&setting_sources=[], /' {}`, or take the hook out",
                quoted(&file)
            ),
        )
    });
    both.collect()
}

#[cfg(test)]
mod tests {
    use super::{of_hooks, of_two_doors};

    #[test]
    fn a_hook_that_fails_open_is_found() {
        let file = std::env::temp_dir().join(format!("haltgate-doctor-{}.json", std::process::id()));
        let hook =
            |more: &str| format!(r#"{{"hooks":{{"PreToolUse":[{{"matcher":"*","hooks":[{{{more}}}]}}]}}}}"#);
        let url = r#""type":"http","url":"https://a:8443/v1/hooks/claude-code""#;
        for (settings, findings) in [
            ("{}".to_owned(), 0),
            (hook(url), 1),
            (hook(&format!(r#"{url},"onFailure":"block""#)), 0),
            (
                hook(r#""type":"command","command":"haltgate hook claude-code""#),
                1,
            ),
            (hook(r#""type":"command","command":"lint""#), 0),
            ("{".to_owned(), 1),
        ] {
            std::fs::write(&file, &settings).unwrap();
            assert_eq!(of_hooks(&file).len(), findings, "{settings}");
        }
        std::fs::remove_file(&file).unwrap();
    }

    #[test]
    fn a_program_that_asks_beside_the_hook_is_found() {
        let folder = std::env::temp_dir().join(format!("haltgate-doctor-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("plain.py"), "import haltgate").unwrap();
        assert_eq!(of_two_doors(&folder), []);
        std::fs::write(folder.join("both.py"), "from haltgate.claude_agent import guard").unwrap();
        assert_eq!(of_two_doors(&folder).len(), 1);
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
