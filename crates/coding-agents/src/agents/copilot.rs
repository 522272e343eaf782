//! GitHub Copilot CLI.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use haltgate_connection::agent_connection::variable;
use haltgate_http_api::parse_object;
use haltgate_model_api::Family;
use haltgate_protocol::ValidationError;
use haltgate_terminal::output;
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

use crate::agent::{
    Additions, CodingAgent, HookCommand, HookOrigin, Launch, ManagedFile, McpNames, Profile, RedirectError,
    RequestMatcher, SafePrompt, SettingsWriter, member,
};
use crate::base_urls::{BaseUrlVariable, Upstreams, base_url};
use crate::settings::json::Syntax;
use crate::settings::mcp::McpSettings;
use crate::settings::{
    Level, SettingsError, SettingsFiles, directory, json_files, project_dirs, repository_root,
};
use crate::tool_event::{Event, Phase, reject_unknown_tool_event};

const HOOK_FILE_VERSION: u32 = 1;
/// The directory of the hooks that users cannot turn off.
const POLICY_DIR: &str = "/etc/github-copilot/policy.d";

const PROFILE: Profile = Profile {
    name: "copilot",
    aliases: &["copilot-cli"],
    title: "Copilot CLI",
    programs: &["copilot"],
    syntax: Syntax::Comments,
    events: &["preToolUse", "postToolUse", "postToolUseFailure"],
    denial_status: 0,
    has_user_fields: false,
    safe_prompt: SafePrompt::Always,
    shows_progress: true,
    shell_tool: "bash",
    tools_without_hook: &[],
    mcp_names: McpNames {
        start: "",
        separator: "-",
        allowed_punctuation: "-",
        needs_lookup: true,
        built_in_prefixes: &["github-mcp-server-"],
    },
    session_variable: Some("COPILOT_AGENT_SESSION_ID"),
    // Copilot CLI has the user agent of the provider's SDK.
    request_matcher: RequestMatcher::Header("x-initiator"),
    session_header: None,
};

pub struct Copilot;

impl CodingAgent for Copilot {
    /// A shell session can keep the directory of an earlier command.
    fn reports_command_directory(&self) -> bool {
        false
    }

    fn profile(&self) -> &'static Profile {
        &PROFILE
    }

    fn user_hook_file(&self) -> PathBuf {
        user_dir().join("hooks/haltgate.json")
    }

    fn project_hook_file(&self, dir: &Path) -> PathBuf {
        repository_root(dir).join(".github/hooks/haltgate.json")
    }

    fn other_settings_files(&self, dir: &Path) -> SettingsFiles {
        let (home, root) = (user_dir(), repository_root(dir));
        let mut user = json_files(&home.join("hooks"));
        user.extend(["config.json", "settings.json"].map(|name| home.join(name)));
        let mut project = json_files(&root.join(".github/hooks"));
        let settings = root.join(".github/copilot");
        project.extend(["settings.json", "settings.local.json"].map(|name| settings.join(name)));
        SettingsFiles {
            user,
            project,
            managed: json_files(Path::new(POLICY_DIR)),
        }
    }

    fn mcp_settings(&self, dir: &Path) -> McpSettings {
        let in_dir = |dir: &Path| [".mcp.json", ".github/mcp.json"].map(|name| dir.join(name));
        let files = SettingsFiles {
            user: vec![user_dir().join("mcp-config.json")],
            project: project_dirs(dir).into_iter().flat_map(in_dir).collect(),
            managed: Vec::new(),
        };
        McpSettings {
            key: "mcpServers",
            files: files.existing(),
            inline: None,
            passes_all_variables: true,
        }
    }

    fn hook_entry(&self, command: &str, timeout: Duration, _must_block: bool) -> Value {
        json!({ "type": "command", "bash": command, "timeoutSec": timeout.as_secs() })
    }

    fn session_start_event(&self) -> &'static str {
        "sessionStart"
    }

    fn hook_file_version(&self) -> Option<u32> {
        Some(HOOK_FILE_VERSION)
    }

    fn needs_trusted_folder(&self, level: Level) -> bool {
        level == Level::Project
    }

    fn managed_files(
        &self,
        hook: &HookCommand,
        _models: Option<Value>,
    ) -> Result<Vec<ManagedFile>, SettingsError> {
        let hooks = json!({ "version": HOOK_FILE_VERSION, "hooks": hook.hooks(HookOrigin::Settings) });
        Ok(vec![ManagedFile::json(
            &format!("{POLICY_DIR}/haltgate.json"),
            &hooks,
        )])
    }

    fn off_switches(&self, level: Level) -> &'static [(&'static str, bool)] {
        match level {
            Level::Managed => &[],
            Level::User | Level::Project => &[("disableAllHooks", true)],
        }
    }

    fn blocks_on_failure(&self, _handler: &Value) -> bool {
        true
    }

    fn hook_timeout(&self, handler: &Value) -> Duration {
        let number = |name| handler.get(name).and_then(Value::as_u64);
        Duration::from_secs(number("timeoutSec").or(number("timeout")).unwrap_or(30))
    }

    fn parse_event(&self, json: &str) -> Result<Option<Event>, ValidationError> {
        convert_event(json)
    }

    fn project_dir(&self, event: &Event) -> Option<String> {
        variable("COPILOT_PROJECT_DIR").or_else(|| event.cwd.clone())
    }

    fn decision(&self, name: &str, message: &str) -> Value {
        json!({ "permissionDecision": name, "permissionDecisionReason": message })
    }

    fn show_progress(&self, notice: &str) {
        output::note(notice);
        output::respond(&json!({ "type": "progress", "message": notice }));
    }

    fn base_url_variable(&self, upstreams: &mut Upstreams) -> Option<BaseUrlVariable> {
        redirect(upstreams)
    }

    fn prepare_run(
        &self,
        _arguments: &[OsString],
        _upstreams: &mut Upstreams,
    ) -> Result<SettingsWriter, RedirectError> {
        Ok(Box::new(add_hooks))
    }
}

/// Returns the directory with the user's settings.
fn user_dir() -> PathBuf {
    directory("COPILOT_HOME", ".copilot")
}

/// Adds the hooks of a run as a plugin.
fn add_hooks(launch: &Launch<'_>) -> io::Result<Additions> {
    let Some(hook) = launch.hook else {
        return Ok(Additions::default());
    };
    let plugin = json!({ "name": "haltgate", "hooks": "hooks.json" });
    fs::write(launch.dir.join("plugin.json"), plugin.to_string())?;
    let hooks = json!({ "version": HOOK_FILE_VERSION, "hooks": hook.hooks(HookOrigin::Run) });
    fs::write(launch.dir.join("hooks.json"), hooks.to_string())?;
    Ok(Additions {
        arguments: vec!["--plugin-dir".into(), launch.dir.into()],
        ..Additions::default()
    })
}

/// Redirects Copilot CLI if it is set up for the user's own provider. Otherwise, the variable must
/// stay unset, because it would switch Copilot CLI away from its GitHub subscription.
fn redirect(upstreams: &mut Upstreams) -> Option<BaseUrlVariable> {
    const BASE_URL: &str = "COPILOT_PROVIDER_BASE_URL";
    let provider = match variable("COPILOT_PROVIDER_TYPE").as_deref() {
        None | Some("openai") => Family::OpenAi,
        Some("anthropic") => Family::Anthropic,
        Some(_) => return None,
    };
    let has_own_provider = variable("COPILOT_PROVIDER_API_KEY").is_some()
        || variable("COPILOT_OFFLINE").is_some_and(|value| value == "true");
    let url = variable(BASE_URL).or_else(|| has_own_provider.then(|| base_url(provider, &variable)))?;
    Some(BaseUrlVariable(BASE_URL, upstreams.add(provider, &url)))
}

/// An event of Copilot CLI. It has no name, so its fields show whether the tool has run.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CopilotEvent {
    session_id: String,
    cwd: Option<String>,
    tool_name: Option<String>,
    tool_args: Option<Box<RawValue>>,
    tool_result: Option<Box<RawValue>>,
    error: Option<Box<RawValue>>,
}

fn convert_event(json: &str) -> Result<Option<Event>, ValidationError> {
    let event: CopilotEvent = parse_object(json)?;
    let Some(tool_name) = event.tool_name else {
        return reject_unknown_tool_event("missing", json, PROFILE.events).map(|()| None);
    };
    let result_type = member(event.tool_result.as_deref(), "resultType");
    let phase = match (&event.tool_result, &event.error) {
        (None, None) => Phase::Before,
        (Some(_), None) if result_type.is_none_or(|name| name.get() == r#""success""#) => Phase::Succeeded,
        _ => Phase::Failed,
    };
    Ok(Some(Event {
        phase,
        session_id: event.session_id,
        cwd: event.cwd,
        tool_name,
        tool_input: event.tool_args.map(arguments_as_object),
        tool_response: event.tool_result,
        error: event.error,
        ..Event::default()
    }))
}

/// Converts arguments that are a string. It contains either the JSON text of an object, or the
/// input of a tool that takes free text, such as `apply_patch`.
fn arguments_as_object(arguments: Box<RawValue>) -> Box<RawValue> {
    let Ok(text) = serde_json::from_str::<String>(arguments.get()) else {
        return arguments;
    };
    // An object that repeats a key must reach the cluster as an object, so that it is denied.
    match serde_json::from_str::<Box<RawValue>>(&text) {
        Ok(object) if object.get().starts_with('{') => object,
        Ok(_) | Err(_) => to_raw_value(&json!({ "input": text })).unwrap_or(arguments),
    }
}
