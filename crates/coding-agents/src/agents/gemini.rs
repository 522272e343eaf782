//! Gemini CLI.

use std::ffi::OsString;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use haltgate_connection::agent_connection::variable;
use haltgate_terminal::output;
use serde_json::{Value, json};

use crate::agent::{
    Additions, AgentFields, CodingAgent, HookCommand, HookOrigin, Launch, ManagedFile, McpContext, McpNames,
    Profile, RedirectError, RequestMatcher, SafePrompt, SettingsWriter, SkipReason, member,
};
use crate::base_urls::Upstreams;
use crate::settings::handlers::Handler;
use crate::settings::json::{Syntax, merge};
use crate::settings::mcp::McpSettings;
use crate::settings::{Level, SettingsError, SettingsFiles, directory, read};
use crate::tool_event::Event;

const SYSTEM_FILE: &str = if cfg!(target_os = "macos") {
    "/Library/Application Support/GeminiCli/settings.json"
} else {
    "/etc/gemini-cli/settings.json"
};

const PROFILE: Profile = Profile {
    name: "gemini",
    aliases: &["gemini-cli"],
    title: "Gemini CLI",
    programs: &["gemini", "gemini-cli"],
    syntax: Syntax::Comments,
    events: &["BeforeTool", "AfterTool"],
    denial_status: 0,
    has_user_fields: true,
    // The prompt hangs without a terminal.
    safe_prompt: SafePrompt::Never,
    shows_progress: false,
    shell_tool: "run_shell_command",
    tools_without_hook: &[],
    mcp_names: McpNames {
        start: "mcp_",
        separator: "_",
        allowed_punctuation: "-.:",
        needs_lookup: false,
        built_in_prefixes: &[],
    },
    session_variable: None,
    request_matcher: RequestMatcher::UserAgent("geminicli"),
    session_header: None,
};

pub struct Gemini;

impl CodingAgent for Gemini {
    fn profile(&self) -> &'static Profile {
        &PROFILE
    }

    fn user_hook_file(&self) -> PathBuf {
        user_dir().join("settings.json")
    }

    fn project_hook_file(&self, dir: &Path) -> PathBuf {
        dir.join(".gemini/settings.json")
    }

    fn other_settings_files(&self, _dir: &Path) -> SettingsFiles {
        let system = variable("GEMINI_CLI_SYSTEM_SETTINGS_PATH");
        SettingsFiles {
            managed: vec![system.as_deref().unwrap_or(SYSTEM_FILE).into()],
            ..SettingsFiles::default()
        }
    }

    fn mcp_settings(&self, dir: &Path) -> McpSettings {
        McpSettings {
            key: "mcpServers",
            files: self.settings_files(dir),
            inline: None,
            passes_all_variables: false,
        }
    }

    fn hook_entry(&self, command: &str, timeout: Duration, _must_block: bool) -> Value {
        let millis = timeout.as_secs() * 1000;
        json!({ "hooks": [{ "type": "command", "command": command, "timeout": millis, "name": "haltgate" }] })
    }

    fn needs_trusted_folder(&self, _level: Level) -> bool {
        true
    }

    fn managed_files(
        &self,
        hook: &HookCommand,
        _models: Option<Value>,
    ) -> Result<Vec<ManagedFile>, SettingsError> {
        let settings =
            json!({ "hooksConfig": { "enabled": true }, "hooks": hook.hooks(HookOrigin::Settings) });
        Ok(vec![ManagedFile::json(SYSTEM_FILE, &settings)])
    }

    fn off_switches(&self, _level: Level) -> &'static [(&'static str, bool)] {
        &[("hooksConfig.enabled", false)]
    }

    fn disabled_hooks_setting(&self) -> Option<&'static str> {
        Some("hooksConfig.disabled")
    }

    fn missing_trust(
        &self,
        _level: Level,
        _file: &Path,
        dir: &Path,
        _handler: &Handler<'_>,
    ) -> Option<SkipReason> {
        let folders = read(&user_dir().join("trustedFolders.json"))?;
        let rule = dir.ancestors().find_map(|dir| folders.get(dir.to_str()?))?;
        let is_overridden = variable("GEMINI_CLI_TRUST_WORKSPACE").is_some_and(|value| value == "true");
        (rule == "DO_NOT_TRUST" && !is_overridden).then_some(SkipReason {
            problem: "Gemini CLI runs no hooks here, because you do not trust this folder",
            fix: Some("trust it with `/permissions` in Gemini CLI, or use `haltgate run -- gemini`"),
        })
    }

    fn hook_timeout(&self, handler: &Value) -> Duration {
        Duration::from_millis(handler.get("timeout").and_then(Value::as_u64).unwrap_or(60_000))
    }

    fn complete_event(&self, event: &mut Event, agent_fields: &AgentFields) {
        if let Some(McpContext {
            server_name,
            tool_name,
        }) = &agent_fields.mcp_context
        {
            event.tool_name = format!("mcp.{server_name}.{tool_name}");
        }
        event.error = member(event.tool_response.as_deref(), "error");
    }

    fn project_dir(&self, event: &Event) -> Option<String> {
        variable("GEMINI_PROJECT_DIR").or_else(|| event.cwd.clone())
    }

    fn decision(&self, name: &str, message: &str) -> Value {
        json!({ "decision": name, "reason": message })
    }

    fn pass_response(&self) -> Option<Value> {
        // Gemini CLI reads standard error if there is no output.
        Some(json!({}))
    }

    fn prepare_run(
        &self,
        _arguments: &[OsString],
        upstreams: &mut Upstreams,
    ) -> Result<SettingsWriter, RedirectError> {
        let has_key = upstreams.has_key("GEMINI_API_KEY");
        Ok(Box::new(move |launch: &Launch<'_>| {
            let home = configure(launch.arguments, launch.hook, launch.dir, has_key)?;
            Ok(Additions {
                variables: Vec::from_iter(home),
                ..Additions::default()
            })
        }))
    }

    fn reason_to_add_no_hook(
        &self,
        arguments: &[OsString],
        _asks_haltgate: &dyn Fn(&Handler<'_>) -> bool,
    ) -> Option<&'static str> {
        is_interactive(arguments).then_some(
            "Gemini CLI cannot enable hooks for one interactive run, so the LLM proxy checks its tool calls; \
             `haltgate setup gemini` installs them",
        )
    }
}

/// Returns the directory with the user's settings.
fn user_dir() -> PathBuf {
    directory("GEMINI_CLI_HOME", "").join(".gemini")
}

/// Adds hooks to Gemini CLI, and makes it sign in with `GEMINI_API_KEY` if the user has never
/// selected a method. Returns the variable to set, if any.
///
/// Gemini CLI normally infers the method from that variable. With a base URL, it asks instead, and
/// fails if it is not interactive. Only its settings can select the method or add hooks, so `home`
/// becomes a home directory that has a modified copy of them, and links to its other files. An
/// interactive session gets no copy, because the user's changes to the settings would be lost.
fn configure(
    arguments: &[OsString],
    hook: Option<&HookCommand>,
    home: &Path,
    has_key: bool,
) -> io::Result<Option<(&'static str, String)>> {
    const HOME_VARIABLE: &str = "GEMINI_CLI_HOME";
    const SETTINGS_FILE: &str = "settings.json";
    let own_home = directory(HOME_VARIABLE, "");
    let (own, copy) = (own_home.join(".gemini"), home.join(".gemini"));
    let mut settings = read(&own.join(SETTINGS_FILE)).unwrap_or_default();
    let other_methods = ["GOOGLE_GENAI_USE_GCA", "GOOGLE_GENAI_USE_VERTEXAI"];
    let needs_method = !is_interactive(arguments)
        && settings.pointer("/security/auth/selectedType").is_none()
        && !other_methods
            .iter()
            .any(|name| variable(name).is_some_and(|value| value == "true"))
        && has_key;
    if needs_method {
        merge(
            &mut settings,
            json!({ "security": { "auth": { "selectedType": "gemini-api-key" } } }),
        );
    }
    match hook {
        Some(hook) => hook.add_to(&mut settings),
        None if !needs_method => return Ok(None),
        None => {}
    }
    fs::create_dir(&copy)?;
    let entries = fs::read_dir(&own).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_name() != SETTINGS_FILE) {
        symlink(entry.path(), copy.join(entry.file_name()))?;
    }
    for name in [".agents", ".env"]
        .into_iter()
        .filter(|name| own_home.join(name).exists())
    {
        symlink(own_home.join(name), home.join(name))?;
    }
    fs::write(copy.join(SETTINGS_FILE), settings.to_string())?;
    Ok(Some((HOME_VARIABLE, home.display().to_string())))
}

fn is_interactive(arguments: &[OsString]) -> bool {
    let is_prompt =
        |word: &OsString| word == "-p" || word.to_string_lossy().split('=').next() == Some("--prompt");
    output::is_interactive() && !arguments.iter().any(is_prompt)
}
