//! Checks requests to servers on this machine, and copies to and from other hosts.

use haltgate_decision::inspector_signal::Signal;

use super::Analyzer;
use super::data::{Effect, Role, Trust};
use super::files::Use;
use super::program::Call;
use super::value::{Origin, UNKNOWN, Value};
use crate::url;

/// The names of databases and their dumps, which are treated like secrets if they are uploaded.
const DATABASE_SUFFIXES: [&str; 6] = [".db", ".dump", ".sql.gz", ".sqlite", ".sqlite3", "dump.sql"];

impl Analyzer<'_> {
    /// Returns whether a command contacts only this machine. An option without trust or a proxy
    /// variable could send the request elsewhere.
    pub(super) fn is_local_request(&self, call: &Call<'_>) -> bool {
        let may_add_arguments = |value: &Value| value.is_unknown() && value.may_split;
        let mut variables = self.state.variables.keys();
        let may_use_proxy = variables.any(|name| {
            let name = name.to_ascii_lowercase();
            ["_proxy", "home", "rc"]
                .iter()
                .any(|suffix| name.ends_with(suffix))
        });
        let mut options = call.invocation.options.iter();
        let mut urls = call.values_with(&Role::Url).peekable();
        !self.is_remote
            && !may_use_proxy
            && urls.peek().is_some()
            && urls.all(|url| url::is_localhost(&url.text) && !may_add_arguments(url))
            && options
                .all(|option| option.trust > Trust::None && !option.values.iter().any(may_add_arguments))
    }

    /// Returns whether a command only reads from a server on this machine, which is how an agent
    /// tries out the project that it works on.
    pub(super) fn is_local_read(&self, call: &Call<'_>, program: &Value) -> bool {
        // A line break in a header can add a request, also in another protocol.
        let mut values = call.invocation.options.iter().flat_map(|option| &option.values);
        call.behavior.effect == Some(Effect::Fetch)
            && !values.any(|value| value.text.contains(['\r', '\n']))
            && !program.text.contains('/')
            && self.is_local_request(call)
            && !call
                .values_with(&Role::Url)
                .any(|url| self.has_destructive_verb(&url.text))
    }

    /// Returns whether an argument is an `Authorization` header for a server on this machine, and its
    /// only unknown part is a secret from the environment. A verbose client would print the secret.
    pub(super) fn is_token_for_localhost(&self, call: &Call<'_>, value: &Value) -> bool {
        let options = || call.invocation.options.iter();
        value.origin == Origin::SECRET_VARIABLE
            && value.text.starts_with("Authorization: ")
            && value.text.matches('$').count() == 1
            && !value.text.contains(UNKNOWN)
            && options().any(|option| option.values.contains(value))
            && options().all(|option| match option.name.as_str() {
                "-H" | "--header" => true,
                "-v" | "--verbose" => false,
                _ => option.values.iter().all(|other| !other.is_unknown()),
            })
            && self.is_local_request(call)
    }

    /// Records that a command sends a file over the network.
    pub(super) fn upload(&mut self, call: &Call<'_>, file: &Value) -> Option<()> {
        self.risks |= Signal::ShellEgress;
        let is_secret = self.is_root_or_home(file) || self.contents(file)?.origin.has(Origin::SECRET_OUTPUT);
        let is_database = DATABASE_SUFFIXES.iter().any(|suffix| file.text.ends_with(suffix));
        self.risks.insert_if(
            Signal::ShellSecretToNetwork,
            is_secret || is_database && !self.is_local_request(call),
        );
        self.file(file, Use::Read, false)
    }

    /// Checks a source or a target of the form `user@host:path` or `scheme://path`.
    pub(super) fn remote_file(&mut self, role: &Role, file: &Value) -> Option<()> {
        if file.text.contains("://") {
            return self.contact(&file.text);
        }
        // The login name is not a credential, because this form has no place for a password.
        let login = file.text.split_once('@').filter(|(user, _)| !user.contains(':'));
        let address = login.map_or(file.text.as_str(), |(_, address)| address);
        let (host, path) = match address.find("]:") {
            Some(end) => (address.get(..=end)?, address.get(end + 2..)?),
            None => address.split_once(':')?,
        };
        self.contact(host)?;
        let home = if path.starts_with(['/', '~']) { "" } else { "~/" };
        let usage = if *role == Role::Target {
            Use::Write
        } else {
            Use::Read
        };
        let risks = Signal::PathSystem | Signal::PathSettings | Signal::ShellSecretPath;
        self.search_for(risks, |this| {
            this.file(&file.with_text(format!("{home}{path}")), usage, false)
        })
    }
}
