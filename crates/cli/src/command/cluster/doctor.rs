//! `haltgate doctor`: finds latent problems and suggests a command to fix each one.
//!
//! It reports everything that `haltgate status` does, and also checks API keys, guards and the
//! local Claude Code settings. It prints nothing if all checks pass.
//!
//! A guard is a set of limits and policy rules. Claude Code can ask Haltgate about its tool calls
//! through a hook in its settings or through the Python adapter, and should use only one of them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::audit::v1::audit_stream_response::Item;
use wire::proto::haltgate::audit::v1::{AuditGetCheckpointRequest, AuditStreamRequest};
use wire::proto::shackle::v1::GuardMode;

use crate::args::{Doctor, Output};
use crate::command::cluster::status::{self, Problem};
use crate::connection::Remote;
use crate::error::CliError;
use crate::output;

/// API keys that expire within this period are reported, so a weekly check finds them in time.
const KEY_EXPIRY_WARNING: Duration = Duration::from_secs(7 * 86_400);
/// An agent that has made no call for this long is either unused or bypassing Haltgate.
const IDLE_THRESHOLD: Duration = Duration::from_secs(86_400);
/// The number of audit entries per request in the search for each agent's last call.
const AUDIT_PAGE_SIZE: u64 = 5_000;
/// The search stops after this many pages, and then reports no agent as idle.
const AUDIT_PAGES_MAX: usize = 100;

pub async fn run(args: Doctor, output: Output) -> Result<(), CliError> {
    let mut problems = status::all_problems(&args.remote).await.unwrap_or_else(|error| {
        vec![Problem::new(
            format!("cannot query the cluster with this certificate: {error}"),
            format!(
                "check its identity with `haltgate pki inspect {}`, or issue an admin certificate with \
                 `haltgate pki issue cluster/admin/NAME --dir DIR --name NAME`",
                shell_quote(&args.remote.cert)
            ),
        )]
    });
    if let Ok(remote) = args.remote.connect() {
        problems.extend(check_api_keys(&remote, args.api_key.as_deref()).await);
        problems.extend(check_guards(&remote).await);
    }
    let settings = settings_files(args.claude_settings);
    problems.extend(settings.iter().flat_map(|file| check_hooks(file)));
    let uses_haltgate = |file: &PathBuf| haltgate_hooks(file).is_ok_and(|hooks| !hooks.is_empty());
    if settings.iter().any(uses_haltgate) {
        problems.extend(check_double_guarding(Path::new(".")));
    }
    match output {
        Output::Json => output::outln!("{}", json!(problems)),
        Output::Table => problems.iter().for_each(Problem::print),
    }
    match problems.len() {
        0 => Ok(()),
        1 => Err(CliError::failure("found 1 problem")),
        count => Err(CliError::failure(format!("found {count} problems"))),
    }
}

/// Quotes a path as a single shell word.
fn shell_quote(file: &Path) -> String {
    format!("'{}'", file.display().to_string().replace('\'', r"'\''"))
}

fn unix_nanos(time: SystemTime) -> i64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

/// Reports API keys that expire soon or are unused, and whether `configured_key` is invalid.
async fn check_api_keys(remote: &Remote, configured_key: Option<&str>) -> Vec<Problem> {
    let keys = match remote.list(admin::CredentialsListRequest::default()).await {
        Ok(keys) => keys,
        Err(error) => return check_failed("API keys", &error),
    };
    let mut problems = Vec::new();
    let warn_before = unix_nanos(SystemTime::now() + KEY_EXPIRY_WARNING);
    for key in keys.iter().filter(|key| key.expires_at_ns < warn_before) {
        let (id, identity, expires_at) = (&key.key_id, &key.identity, output::utc(key.expires_at_ns));
        problems.push(Problem::new(
            format!("API key {id} of {identity} expires at {expires_at}"),
            format!("issue a replacement with `haltgate api-key issue {identity}`"),
        ));
    }
    // A key has the form `hg_<id>_<secret>`.
    let id = configured_key.and_then(|key| key.strip_prefix("hg_")?.split('_').next());
    if let Some(id) = id.filter(|id| !keys.iter().any(|key| key.key_id == *id)) {
        problems.push(Problem::new(
            format!("API key {id} in HALTGATE_API_KEY is revoked, has expired or belongs to another cluster"),
            "issue a new key with `haltgate api-key issue org/ORG/agent/AGENT`",
        ));
    }
    let idle = check_idle_agents(remote, &keys).await;
    problems.extend(idle.unwrap_or_else(|error| check_failed("recent audit entries", &error)));
    problems
}

/// Reports agents whose key is more than a day old and that have made no call in the last day.
async fn check_idle_agents(remote: &Remote, keys: &[admin::Credential]) -> Result<Vec<Problem>, CliError> {
    let since = unix_nanos(SystemTime::now() - IDLE_THRESHOLD);
    // An agent's identity has the form `org/ORG/agent/AGENT`, so its third part is the role.
    let old_keys = keys
        .iter()
        .filter(|key| key.issued_at_ns < since && key.identity.split('/').nth(2) == Some("agent"));
    let agents = old_keys.clone().map(|key| key.identity.clone()).collect();
    let idle = agents_without_verdict(remote, agents, since).await?;
    let problems = old_keys.filter(|key| idle.contains(&key.identity)).map(|key| {
        let (id, agent) = (&key.key_id, &key.identity);
        Problem::new(
            format!("{agent} has made no calls for a day, so it is either unused or bypassing Haltgate"),
            format!("if it is unused, run `haltgate api-key revoke {id} --reason idle`"),
        )
    });
    Ok(problems.collect())
}

/// Returns the agents whose calls have no verdict (decision) after `since`, in Unix nanoseconds.
/// This searches the audit log backward, because closed sessions are deleted within an hour.
/// Returns no agents if the search reaches its page limit.
async fn agents_without_verdict(
    remote: &Remote,
    mut agents: BTreeSet<String>,
    since: i64,
) -> Result<BTreeSet<String>, CliError> {
    if agents.is_empty() {
        return Ok(agents);
    }
    let response = remote.call(AuditGetCheckpointRequest::default()).await?;
    let mut to_sequence = response.checkpoint.unwrap_or_default().size;
    for _ in 0..AUDIT_PAGES_MAX {
        let previous_page_end = to_sequence.saturating_sub(AUDIT_PAGE_SIZE);
        let page = AuditStreamRequest {
            from_sequence: previous_page_end.saturating_add(1),
            follow: false,
            to_sequence,
        };
        let (mut items, mut is_last_page) = (remote.subscribe(page).await?, previous_page_end == 0);
        while let Some(message) = items.message().await? {
            match message.item {
                Some(Item::Entry(entry)) if entry.timestamp_ns < since => is_last_page = true,
                Some(Item::Entry(entry)) if entry.kind == "verdict" => {
                    agents.remove(&format!("org/{}/agent/{}", entry.organization_id, entry.agent_id));
                }
                _ => {}
            }
        }
        if is_last_page || agents.is_empty() {
            return Ok(agents);
        }
        to_sequence = previous_page_end;
    }
    Ok(BTreeSet::new())
}

/// Reports a check that could not run, so that empty output always means that every check passed.
fn check_failed(subject: &str, error: &CliError) -> Vec<Problem> {
    let fix = "when the cluster is available, run `haltgate doctor` again as an admin";
    vec![Problem::new(format!("cannot read the {subject}: {error}"), fix)]
}

/// Reports guards in observe mode, which only record the calls that they would have stopped.
async fn check_guards(remote: &Remote) -> Vec<Problem> {
    let guards = match remote.list(admin::GuardsListRequest::default()).await {
        Ok(guards) => guards,
        Err(error) => return check_failed("guards", &error),
    };
    let observes = |guard: &&admin::Guard| {
        let config = guard.config.as_ref();
        config.is_some_and(|config| config.mode() == GuardMode::Observe)
    };
    let observing = guards.iter().filter(observes).map(|guard| {
        Problem::new(
            format!("guard {} is in observe mode, so it is not enforced", guard.scope),
            format!(
                "enforce it with \
                 `haltgate guard show {0} | sed '/^mode /s/observe/enforce/' | haltgate guard put {0} /dev/stdin`",
                guard.scope
            ),
        )
    });
    observing.collect()
}

/// Returns the given file, or else the existing project, user and managed settings of Claude Code.
fn settings_files(file: Option<PathBuf>) -> Vec<PathBuf> {
    if let Some(file) = file {
        return vec![file];
    }
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let dirs = [Some(PathBuf::new()), home].into_iter().flatten();
    dirs.flat_map(|dir| ["settings.json", "settings.local.json"].map(|file| dir.join(".claude").join(file)))
        .chain([PathBuf::from("/etc/claude-code/managed-settings.json")])
        .filter(|file| file.exists())
        .collect()
}

/// Returns the `PreToolUse` hooks in a Claude Code settings file that call Haltgate.
fn haltgate_hooks(file: &Path) -> std::io::Result<Vec<Value>> {
    let settings: Value = serde_json::from_slice(&std::fs::read(file)?)?;
    let groups = settings.pointer("/hooks/PreToolUse").and_then(Value::as_array);
    let hooks = groups
        .into_iter()
        .flatten()
        .filter_map(|group| group.get("hooks")?.as_array());
    let is_ours = |hook: &&Value| {
        text_field(hook, "url").contains("/v1/hooks/claude-code")
            || text_field(hook, "command").contains("hook claude-code")
    };
    Ok(hooks.flatten().filter(is_ours).cloned().collect())
}

fn text_field<'h>(hook: &'h Value, name: &str) -> &'h str {
    hook.get(name).and_then(Value::as_str).unwrap_or_default()
}

/// Reports hooks that fail open, which means that the tool runs if no node responds.
fn check_hooks(file: &Path) -> Vec<Problem> {
    const JQ_FILTER: &str = r#"(.hooks.PreToolUse[].hooks[] | select(tostring | test("hooks?[ /]claude-code"))).onFailure = "block""#;
    let (name, quoted) = (file.display(), shell_quote(file));
    let hooks = match haltgate_hooks(file) {
        Ok(hooks) => hooks,
        Err(error) => {
            let problem = format!("{name}: cannot read the Claude Code settings: {error}");
            let fix = format!("correct the file with `$EDITOR {quoted}`");
            return vec![Problem::new(problem, fix)];
        }
    };
    let problem = format!("{name}: the hook fails open, so the tool runs if no node responds");
    let fix = format!(
        "make it fail closed with `jq '{JQ_FILTER}' {quoted} > {quoted}.new && mv {quoted}.new {quoted}`"
    );
    let fails_open = |hook: &&Value| text_field(hook, "onFailure") != "block";
    let open_hooks = hooks.iter().filter(fails_open);
    open_hooks.map(|_| Problem::new(&problem, &fix)).collect()
}

/// Reports Python programs that use the Claude Agent SDK adapter and also load the hook. Each of
/// their calls would be checked and charged twice.
fn check_double_guarding(dir: &Path) -> Vec<Problem> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let programs = files
        .map(|entry| entry.path())
        .filter(|file| file.extension().is_some_and(|kind| kind == "py"));
    let uses_adapter = |file: &PathBuf| {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        // `setting_sources=[]` stops the SDK from loading the settings that contain the hook.
        text.contains("haltgate.claude_agent") && !text.contains("setting_sources=[]")
    };
    let problems = programs.filter(uses_adapter).map(|file| {
        let (name, quoted) = (file.display(), shell_quote(&file));
        Problem::new(
            format!("{name}: each call is checked twice, by the Python adapter and by the Claude Code hook"),
            format!(
                "remove the hook, or run `sed -i 's/ClaudeAgentOptions(/&setting_sources=[], /' {quoted}`"
            ),
        )
    });
    problems.collect()
}

#[cfg(test)]
mod tests {
    use super::{check_double_guarding, check_hooks};

    #[test]
    fn hook_that_fails_open_is_reported() {
        let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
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
            assert_eq!(check_hooks(&file).len(), findings, "{settings}");
        }
    }

    #[test]
    fn program_using_both_adapter_and_hook_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("plain.py"), "import haltgate").unwrap();
        assert_eq!(check_double_guarding(dir.path()), []);
        std::fs::write(
            dir.path().join("both.py"),
            "from haltgate.claude_agent import guard",
        )
        .unwrap();
        assert_eq!(check_double_guarding(dir.path()).len(), 1);
    }
}
