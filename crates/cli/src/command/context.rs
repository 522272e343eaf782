//! `haltgate context`, and the use of a context by other commands.
//!
//! A context is a named set of connection options: the addresses of a cluster and the paths of a
//! user's certificate for it. Before the command line is parsed, [`apply`] adds the options that
//! the user has not given. The commands themselves therefore know nothing about contexts.
//!
//! Each saved login is also a context, whose name is the cluster's URL.
//!
//! Only a command that has the option `--cert` receives a context. The commands that act for an
//! agent, such as `hook`, `mcp` and `run`, do not have it. The contexts are stored in the state
//! directory, to which the presets deny a guarded agent all access.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use haltgate_client::{Credentials, Pool};
use haltgate_coding_agents::quote;
use haltgate_connection::agent_connection::{enclosing_run, variable};
use haltgate_connection::files::{AtomicFile, create_private_dir};
use haltgate_connection::local_node::{LocalNode, STOP_FILE, state_dir};
use haltgate_connection::saved_login::SavedLogin;
use haltgate_terminal::{CliError, output};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::args::{self, Output, RemoteArgs, SetContext, help_page, parse_login};
use crate::error::file_error;

/// The name of the built-in context, which is the admin of the local node.
pub const LOCAL: &str = "local";
const FILE_NAME: &str = "contexts.toml";
const CONTEXT_VARIABLE: &str = "HALTGATE_CONTEXT";
/// The variables that take precedence over the selected context.
const CONNECTION_VARIABLES: [&str; 4] = [
    "HALTGATE_ENDPOINTS",
    "HALTGATE_CA",
    "HALTGATE_CERT",
    "HALTGATE_KEY",
];
/// The maximum number of contexts. Most commands read the whole file.
const CONTEXTS_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;

/// The value of `--context`, if the command line has it.
static FLAG: OnceLock<String> = OnceLock::new();

/// Returns the command line with the connection options of the context that applies, if any.
///
/// `--context` replaces the environment variables, because it is a flag. A context that is selected
/// by `HALTGATE_CONTEXT` or by `haltgate context use` only supplies the options that are missing.
pub fn apply(arguments: Vec<OsString>) -> Result<Vec<OsString>, CliError> {
    // The required options may still be missing. Errors are reported by the final parse.
    let mut root = help_page::command().ignore_errors(true);
    let Ok(matches) = root.try_get_matches_from_mut(&arguments) else {
        return Ok(arguments);
    };
    let top_level = matches.subcommand_name().unwrap_or_default();
    let (mut command, mut leaf) = (&root, &matches);
    while let Some((name, child_matches)) = leaf.subcommand()
        && let Some(child) = command.find_subcommand(name)
    {
        (command, leaf) = (child, child_matches);
    }
    let flag = leaf.try_get_one::<String>("context").ok().flatten();
    let takes_certificate = command
        .get_arguments()
        .any(|argument| argument.get_env().is_some_and(|name| name == "HALTGATE_CERT"));
    if !takes_certificate || top_level == "context" {
        return match flag {
            Some(_) if !top_level.is_empty() && !command.is_subcommand_required_set() => {
                Err(CliError::usage("this command does not use a context").with_hint("remove --context"))
            }
            Some(_) | None => Ok(arguments),
        };
    }
    if flag.is_none() && has_credentials(top_level, leaf) {
        return Ok(arguments);
    }
    // A program that `haltgate run` has started is an agent, and must not act as the user.
    if enclosing_run().is_some() {
        return match flag {
            Some(_) => Err(inside_run_error()),
            None => Ok(arguments),
        };
    }
    // A damaged context file must not keep the user from stopping the local node's agents.
    let contexts = match flag.map(String::as_str) {
        Some(LOCAL) => Contexts::default(),
        _ => Contexts::load()?,
    };
    let Some(name) = flag.cloned().or_else(|| contexts.selected()) else {
        return Ok(arguments);
    };
    let announce = || {
        if flag.is_some() {
            FLAG.get_or_init(|| name.clone());
        } else if matches!(top_level, "kill" | "status") {
            output::note(&format!("using the context {name}"));
        }
    };
    let is_given = |id: &str| match source(leaf, id) {
        Some(ValueSource::CommandLine) => true,
        Some(ValueSource::EnvVariable) => flag.is_none(),
        _ => false,
    };
    if is_login(&name) {
        // These options may be meant for another cluster, so they must not be ignored.
        let mut endpoints = leaf
            .try_get_many::<String>("endpoints")
            .ok()
            .flatten()
            .into_iter()
            .flatten();
        // A variable may come from a project's files, so it must not choose who receives the token.
        let names_nodes =
            source(leaf, "endpoints") == Some(ValueSource::CommandLine) && endpoints.all(|url| is_login(url));
        if is_given("cert") || is_given("key") || is_given("endpoints") && !names_nodes {
            return match flag {
                Some(_) => Err(CliError::usage(
                    "a login cannot be used with a certificate or a gRPC address",
                )
                .with_hint("remove --cert and --key, and give only https:// URLs in --endpoints")),
                None => Ok(arguments),
            };
        }
        let url = SavedLogin::load(&name)?.url;
        announce();
        let missing = ["login", "endpoints"].into_iter().filter(|id| !is_given(id));
        return Ok(with_options(
            arguments,
            missing.map(|id| (id, OsString::from(&url))),
        ));
    }
    let context = match name.as_str() {
        LOCAL => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let context = runtime.map_err(CliError::failure)?.block_on(Context::local());
            match (top_level, command.get_name()) {
                ("kill", "engage") => context.map_err(suggest_stop_file)?,
                _ => context?,
            }
        }
        name => contexts.get(name)?.clone(),
    };
    announce();
    let options = context.options().into_iter().filter(|(id, _)| !is_given(id));
    let needs_organization = command.get_arguments().any(|argument| argument.get_id() == "org")
        && ["org", "all_orgs"]
            .iter()
            .all(|id| source(leaf, id) != Some(ValueSource::CommandLine))
        && source(leaf, "cert").is_none_or(|source| {
            source == ValueSource::DefaultValue || source == ValueSource::EnvVariable && flag.is_some()
        });
    let organization = context.org.as_ref().filter(|_| needs_organization);
    let options = options.chain(organization.map(|name| ("org", name.into())));
    Ok(with_options(arguments, options))
}

fn with_options(
    mut arguments: Vec<OsString>,
    options: impl Iterator<Item = (&'static str, OsString)>,
) -> Vec<OsString> {
    let options = options.map(|(id, value)| OsString::from_iter([format!("--{id}=").into(), value]));
    // Everything after `--` is an operand.
    let end = arguments.iter().position(|argument| argument == "--");
    let operands = arguments.split_off(end.unwrap_or(arguments.len()));
    arguments.extend(options.chain(operands));
    arguments
}

/// Returns whether a context's name is the URL of a login.
pub fn is_login(name: &str) -> bool {
    name.starts_with("https://")
}

/// Selects a context for later commands.
pub fn select(name: &str) -> Result<(), CliError> {
    let mut contexts = Contexts::load()?;
    contexts.current = Some(name.to_owned());
    contexts.save()?;
    // A login has its own CA certificates.
    let names = CONNECTION_VARIABLES
        .into_iter()
        .filter(|id| !is_login(name) || *id != "HALTGATE_CA");
    warn_about_variables(&Vec::from_iter(names.chain([CONTEXT_VARIABLE])));
    Ok(())
}

/// Selects no context if `name` is the selected one.
pub fn deselect(name: &str) -> Result<(), CliError> {
    let mut contexts = Contexts::load()?;
    contexts.current.take_if(|current| current == name);
    contexts.save()
}

/// Returns the start of a suggested command, which must reach the same cluster as this one.
pub fn program() -> String {
    FLAG.get()
        .map_or("haltgate".to_owned(), |name| format!("haltgate --context {name}"))
}

/// Returns the name of the context that applies without `--context`, if one is selected.
pub fn selected() -> Option<String> {
    Contexts::load().ok()?.selected()
}

/// Returns the name of every context. [`LOCAL`] is included if its node has been created.
pub fn all() -> Result<Vec<String>, CliError> {
    check_outside_run()?;
    let mut saved = Contexts::load()?.names();
    // Success on the local node alone would suggest that the user's clusters were reached.
    if saved.is_empty() {
        return Err(CliError::usage("there are no contexts for clusters")
            .with_hint("add one for each cluster with `haltgate context set`"));
    }
    saved.push(LOCAL.to_owned());
    Ok(saved)
}

/// Explains how to stop the user's programs although the local node does not start.
fn suggest_stop_file(error: CliError) -> CliError {
    let error = error.context("the kill switch was NOT engaged");
    let Ok(dir) = state_dir() else {
        return error;
    };
    let path = quote(&dir.join(STOP_FILE).to_string_lossy());
    error.with_hint(format!(
        "to stop all of your agents without the node, run `touch {path}`"
    ))
}

/// Returns the connection options of a context.
pub async fn remote(name: &str, timeout: Duration) -> Result<RemoteArgs, CliError> {
    Ok(match name {
        LOCAL => Context::local().await?.remote(timeout),
        url if is_login(url) => RemoteArgs {
            endpoints: vec![url.to_owned()],
            ca: None,
            cert: None,
            key: None,
            login: Some(parse_login(url)?),
            timeout,
        },
        name => Contexts::load()?.get(name)?.clone().remote(timeout),
    })
}

/// Fails in a program that `haltgate run` has started, which must not act as the user.
pub fn check_outside_run() -> Result<(), CliError> {
    enclosing_run().map_or(Ok(()), |_| Err(inside_run_error()))
}

fn inside_run_error() -> CliError {
    CliError::usage("contexts are not available inside `haltgate run`")
        .with_hint("run this command in another terminal")
}

/// Returns whether flags and variables provide complete credentials. The context is then ignored
/// entirely, so that its addresses cannot redirect a command that relies on the default address.
fn has_credentials(command: &str, matches: &ArgMatches) -> bool {
    let is_given = |id: &&str| source(matches, id).is_some();
    ["ca", "cert", "key"].iter().all(is_given)
        || command == "call" && !is_given(&"cert") && ["api_key", "api_key_file"].iter().any(is_given)
}

/// Returns the origin of an option's value, or `None` if it has no value.
fn source(matches: &ArgMatches, id: &str) -> Option<ValueSource> {
    matches.try_contains_id(id).ok()?;
    matches.value_source(id)
}

pub fn run(command: args::Context, output: Output) -> Result<(), CliError> {
    let mut contexts = Contexts::load()?;
    match command {
        args::Context::Set(args) => set(contexts, args, output)?,
        args::Context::Use { name, .. } => {
            let name = match name {
                Some(url) if is_login(&url) => Some(SavedLogin::load(&url)?.url),
                name => name,
            };
            let message = match &name {
                Some(name) if name == LOCAL || is_login(name) => format!("selected the context {name}"),
                Some(name) => format!("selected the context {name} ({})", contexts.get(name)?.describe()),
                None => "no context is selected".to_owned(),
            };
            if let Some(name) = &name {
                select(name)?;
            } else {
                contexts.current = None;
                contexts.save()?;
            }
            output.summary(json!({ "current": name }), message);
        }
        args::Context::List => list(&contexts, output),
        args::Context::Delete { name } if is_login(&name) => {
            return Err(
                CliError::usage("this context is a login").with_hint(format!("run `haltgate logout {name}`"))
            );
        }
        args::Context::Delete { name } => {
            check_not_built_in(&name)?;
            contexts.get(&name)?;
            contexts.contexts.remove(&name);
            let was_selected = contexts.current.take_if(|current| *current == name).is_some();
            contexts.save()?;
            let value = json!({ "context": name, "deleted": true });
            output.summary(value, format!("deleted the context {name}"));
            if was_selected {
                output::note("no context is selected now");
            }
        }
    }
    Ok(())
}

fn set(mut contexts: Contexts, args: SetContext, output: Output) -> Result<(), CliError> {
    let name = args.name;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if name.len() > NAME_BYTES_MAX
        || !name.starts_with(char::is_alphanumeric)
        || !name.chars().all(is_allowed)
    {
        return Err(CliError::usage(format!("invalid context name {name:?}")).with_hint(format!(
            "use up to {NAME_BYTES_MAX} letters, digits, dots, underscores and hyphens, starting with a letter or a digit"
        )));
    }
    check_not_built_in(&name)?;
    let absolute = |path: &Path| std::path::absolute(path).map_err(file_error(path));
    let context = Context {
        endpoints: args.endpoints,
        ca: absolute(&args.ca)?,
        cert: absolute(&args.cert)?,
        key: absolute(&args.key)?,
        org: args.org.map(|id| id.to_string()),
    };
    // This checks the addresses and the files, but does not connect.
    Pool::open(&context.endpoints, &context.credentials())?;
    let (_, identity) = context.credentials().name()?;
    let verb = if contexts.contexts.contains_key(&name) {
        "replaced"
    } else {
        "added"
    };
    let message = format!("{verb} the context {name} ({})", context.describe());
    let value = json!({ "context": name, "identity": identity, "endpoints": context.endpoints });
    contexts.contexts.insert(name.clone(), context);
    if contexts.contexts.len() > CONTEXTS_MAX {
        return Err(
            CliError::usage(format!("there can be at most {CONTEXTS_MAX} contexts"))
                .with_hint("delete one with `haltgate context delete NAME`"),
        );
    }
    contexts.save()?;
    output.summary(value, message);
    if contexts.current.as_ref() != Some(&name) {
        output::hint(&format!("select it with `haltgate context use {name}`"));
    }
    Ok(())
}

fn check_not_built_in(name: &str) -> Result<(), CliError> {
    match name {
        LOCAL => Err(CliError::usage(format!(
            "the context {LOCAL} is built in, and cannot be changed"
        ))),
        _ => Ok(()),
    }
}

fn list(contexts: &Contexts, output: Output) {
    let selected = contexts.selected();
    let mut rows = Vec::from_iter(contexts.contexts.iter().map(|(name, context)| {
        json!({
            "context": name, "selected": selected.as_ref() == Some(name), "identity": context.identity(),
            "endpoints": context.endpoints, "ca": context.ca, "cert": context.cert, "key": context.key,
            "org": context.org,
        })
    }));
    rows.extend(SavedLogin::urls().iter().map(|url| {
        let user = SavedLogin::load(url).map_or_else(|_| "unreadable login".to_owned(), |login| login.profile.user);
        json!({ "context": url, "selected": selected.as_ref() == Some(url), "identity": user, "endpoints": [url] })
    }));
    if LocalNode::exists() || selected.as_deref() == Some(LOCAL) {
        rows.push(json!({ "context": LOCAL, "selected": selected.as_deref() == Some(LOCAL), "identity": "built in" }));
    }
    let org = if contexts.contexts.values().any(|context| context.org.is_some()) {
        " org"
    } else {
        ""
    };
    output.list(&rows, &format!("context selected identity endpoints{org}"));
    if rows.is_empty() && output == Output::Table {
        output::hint("add a context with `haltgate context set NAME`");
    } else if selected.is_some() {
        warn_about_variables(&CONNECTION_VARIABLES);
    }
}

/// Warns if any of these variables is set, because commands would not use the selected context.
fn warn_about_variables(names: &[&str]) {
    let set = Vec::from_iter(names.iter().copied().filter(|name| variable(name).is_some()));
    if !set.is_empty() {
        output::warning("environment variables take precedence over the selected context");
        output::hint(&format!("run `unset {}`", set.join(" ")));
    }
}

/// The contents of the context file.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Contexts {
    /// The name that `haltgate context use` has selected.
    current: Option<String>,
    #[serde(default)]
    contexts: BTreeMap<String, Context>,
}

impl Contexts {
    /// Reads the file. There are no contexts if the user has no state directory or cannot enter it,
    /// as is common in containers.
    fn load() -> Result<Self, CliError> {
        let Ok(path) = state_dir().map(|dir| dir.join(FILE_NAME)) else {
            return Ok(Self::default());
        };
        let invalid = |error: &dyn std::fmt::Display| {
            file_error(&path)(error.to_string())
                .with_hint("correct or delete this file, or pass --ca, --cert and --key")
        };
        match std::fs::read_to_string(&path) {
            Ok(text) => toml::from_str(&text).map_err(|error| invalid(&error)),
            Err(error) if error.kind() == ErrorKind::NotFound || !path.exists() => Ok(Self::default()),
            Err(error) => Err(invalid(&error)),
        }
    }

    fn save(&self) -> Result<(), CliError> {
        let dir = state_dir()?;
        let path = dir.join(FILE_NAME);
        let text = toml::to_string(self).map_err(file_error(&path))?;
        create_private_dir(&dir)?;
        AtomicFile::write_with_mode(&path, text.as_bytes(), 0o600).map_err(file_error(&path))
    }

    /// Returns the name of the context that applies without `--context`.
    fn selected(&self) -> Option<String> {
        variable(CONTEXT_VARIABLE).or_else(|| self.current.clone())
    }

    /// Returns the names of the saved contexts, including the logins.
    fn names(&self) -> Vec<String> {
        self.contexts.keys().cloned().chain(SavedLogin::urls()).collect()
    }

    fn get(&self, name: &str) -> Result<&Context, CliError> {
        self.contexts.get(name).ok_or_else(|| {
            let names = self.names();
            CliError::usage(format!("there is no context named {name:?}")).with_hint(match names.is_empty() {
                true => "add it with `haltgate context set`".to_owned(),
                false => format!("these contexts exist: {}", names.join(", ")),
            })
        })
    }
}

/// The connection options of one user for one cluster. The paths are absolute.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    endpoints: Vec<String>,
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
    /// The default for `--org`, which applies only together with this certificate.
    org: Option<String>,
}

impl Context {
    /// Returns the context [`LOCAL`]. This starts the node if necessary, and keeps it running until
    /// this process exits.
    pub async fn local() -> Result<Self, CliError> {
        static CLAIM: OnceLock<LocalNode> = OnceLock::new();
        let node = LocalNode::attach().await?;
        let node = CLAIM.get_or_init(|| node);
        let Credentials { ca, cert, key } = node.credentials("admin");
        Ok(Self {
            endpoints: vec![node.endpoint()?],
            ca,
            cert,
            key,
            org: None,
        })
    }

    pub fn remote(self, timeout: Duration) -> RemoteArgs {
        RemoteArgs {
            endpoints: self.endpoints,
            ca: Some(self.ca),
            cert: Some(self.cert),
            key: Some(self.key),
            login: None,
            timeout,
        }
    }

    /// Returns the name and value of each command-line option.
    fn options(&self) -> [(&'static str, OsString); 4] {
        [
            ("endpoints", self.endpoints.join(",").into()),
            ("ca", self.ca.clone().into()),
            ("cert", self.cert.clone().into()),
            ("key", self.key.clone().into()),
        ]
    }

    fn credentials(&self) -> Credentials {
        Credentials {
            ca: self.ca.clone(),
            cert: self.cert.clone(),
            key: self.key.clone(),
        }
    }

    fn identity(&self) -> String {
        let name = self.credentials().name();
        name.map_or_else(|_| "unreadable certificate".to_owned(), |(_, name)| name)
    }

    fn describe(&self) -> String {
        format!("{} at {}", self.identity(), self.endpoints.join(", "))
    }
}
