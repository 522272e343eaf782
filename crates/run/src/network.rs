//! The variables that make the proxy the command's HTTPS proxy, and make the command trust its CA.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use haltgate_coding_agents::NODE_CA_VARIABLE;
use haltgate_coding_agents::base_urls::Variables;
use haltgate_connection::local_node;
use haltgate_http_client::{roots_at, system_roots};
use haltgate_model_api::Provider;
use haltgate_proxy::HttpsProxy;
use haltgate_terminal::output;

use crate::java;

const LOOPBACK_HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];
/// The variables that replace a client's CAs. Each is paired with the variables that clients fall
/// back to if it is not set.
const CA_VARIABLES: [(&str, &[&str]); 4] = [
    ("SSL_CERT_FILE", &[]),
    ("CURL_CA_BUNDLE", &[]),
    ("REQUESTS_CA_BUNDLE", &["CURL_CA_BUNDLE"]),
    ("AWS_CA_BUNDLE", &["REQUESTS_CA_BUNDLE"]),
];

/// Returns the proxy variables of the command. It writes the files that they name to `dir`.
///
/// `is_port_blocked` is whether the command cannot open HTTPS connections itself.
pub fn variables(
    proxy: Option<&HttpsProxy>,
    java_port: Option<u16>,
    is_port_blocked: bool,
    dir: &Path,
    variable: Variables<'_>,
) -> io::Result<Vec<(&'static str, String)>> {
    let (mut variables, mut has_removed_exemption) = (Vec::new(), false);
    for (name, other) in [("NO_PROXY", "no_proxy"), ("no_proxy", "NO_PROXY")] {
        let existing = variable(name).or_else(|| variable(other)).unwrap_or_default();
        let mut hosts = Vec::from_iter(existing.split([',', ' ']).filter(|host| !host.is_empty()));
        // The proxy applies the user's list to its own connections, so the route stays the same.
        let count = hosts.len();
        hosts.retain(|entry| proxy.is_none() || !exempts_model_host(entry));
        hosts.retain(|entry| !is_port_blocked || LOOPBACK_HOSTS.contains(entry));
        has_removed_exemption |= hosts.len() < count;
        // Another proxy cannot reach loopback. Many clients recognize `*` only as the whole value.
        if hosts != ["*"] {
            let missing = Vec::from_iter(LOOPBACK_HOSTS.into_iter().filter(|host| !hosts.contains(host)));
            hosts.extend(missing);
        }
        variables.push((name, hosts.join(",")));
    }
    let Some(proxy) = proxy else {
        return Ok(variables);
    };
    variables.extend(["HTTPS_PROXY", "https_proxy"].map(|name| (name, proxy.url.clone())));
    // Otherwise, plain HTTP to the hosts that are no longer exempt would go to the user's proxy.
    let http_proxies = ["HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"];
    if has_removed_exemption && http_proxies.into_iter().any(|name| variable(name).is_some()) {
        variables.extend(["HTTP_PROXY", "http_proxy"].map(|name| (name, proxy.url.clone())));
    }
    variables.push(("NODE_USE_ENV_PROXY", "1".to_owned()));
    variables.push(("NODE_OPTIONS", node_options(dir, variable)?));
    variables.extend(ruby_options(dir, variable)?.map(|options| ("RUBYOPT", options)));

    let system = std::cell::LazyCell::new(system_roots);
    if let Some(port) = java_port.filter(|_| !system.is_empty()) {
        let options = java::options(port, &(system.clone() + &proxy.ca_certificate), dir, variable)?;
        variables.extend(options.map(|options| (java::OPTIONS_VARIABLE, options)));
    }
    let own_roots = |name: &str| variable(name).map(|path| roots_at(Path::new(&path)));
    let bundles = CA_VARIABLES.map(|(name, fallbacks)| {
        let roots = [name].iter().chain(fallbacks).find_map(|name| own_roots(name));
        (name, roots.unwrap_or_else(|| system.clone()))
    });
    let node_bundle = (NODE_CA_VARIABLE, own_roots(NODE_CA_VARIABLE).unwrap_or_default());
    for (name, roots) in bundles.into_iter().chain([node_bundle]) {
        let path = dir.join(format!("{}.pem", name.to_lowercase()));
        fs::write(&path, roots + &proxy.ca_certificate)?;
        variables.push((name, path.display().to_string()));
    }
    Ok(variables)
}

/// Returns the options with which Node.js loads `node-proxy.cjs`, after writing that script.
fn node_options(dir: &Path, variable: Variables<'_>) -> io::Result<String> {
    let hosts = Vec::from_iter(Provider::all().iter().map(|provider| provider.hosts.join(",")));
    let text = include_str!("node-proxy.cjs").replace("MODEL_HOSTS", &hosts.join(","));
    let script = write_script(dir, "node-proxy.cjs", &text)?;
    let option = format!("--require {}", serde_json::Value::from(script.to_string_lossy()));
    // An enclosing run has already added the option.
    let others = variable("NODE_OPTIONS").unwrap_or_default().replace(&option, "");
    Ok(format!("{others} {option}").trim().to_owned())
}

/// Returns the options with which Ruby loads `ruby-proxy.rb`, after writing that script. Returns
/// `None` if its path contains a space, for which Ruby's options have no quoting.
fn ruby_options(dir: &Path, variable: Variables<'_>) -> io::Result<Option<String>> {
    let script = write_script(dir, "ruby-proxy.rb", include_str!("ruby-proxy.rb"))?;
    let script = script.to_str().filter(|path| !path.contains(char::is_whitespace));
    let others = variable("RUBYOPT").unwrap_or_default();
    Ok(script.map(|script| format!("{others} -r{script}").trim().to_owned()))
}

/// Warns if `program` is a package manager whose settings in `dir` would remove the script.
pub fn warn_about_replaced_node_options(program: &str, dir: &Path) {
    if !["npm", "pnpm", "yarn"].contains(&program) {
        return;
    }
    for (file, setting) in [("package.json", "NODE_OPTIONS="), (".npmrc", "node-options")] {
        let text = fs::read_to_string(dir.join(file)).unwrap_or_default();
        let keeps_value = |line: &str| line.contains("$NODE_OPTIONS") || line.contains("${NODE_OPTIONS");
        if text
            .lines()
            .any(|line| line.contains(setting) && !keeps_value(line))
        {
            output::warning(&format!(
                "{file} replaces NODE_OPTIONS, so some model calls may not be counted"
            ));
            output::hint("to count them, start the new value with ${NODE_OPTIONS}");
        }
    }
}

/// Writes a script to the state directory, or else to `run_dir`. An interpreter does not start
/// without its script, and a process can outlive the run's directory.
fn write_script(run_dir: &Path, name: &str, text: &str) -> io::Result<PathBuf> {
    // The file is replaced atomically, because another run's command may be reading it.
    let write = |dir: &Path| {
        let (file, path) = (tempfile::NamedTempFile::new_in(dir)?, dir.join(name));
        fs::write(&file, text)?;
        file.persist(&path)?;
        Ok(path)
    };
    let lasting = local_node::state_dir().ok().and_then(|state| write(&state).ok());
    lasting.map_or_else(|| write(run_dir), Ok)
}

/// Returns whether an entry of `NO_PROXY` could apply to a provider's host. Clients read entries in
/// different ways, so this assumes the widest one: any host that ends with the entry's text.
fn exempts_model_host(entry: &str) -> bool {
    let entry = entry
        .rsplit("://")
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase();
    let name = entry.trim_suffix(":443");
    let suffix = name.trim_start_matches(['*', '.']).trim_end_matches('.');
    let count = suffix.split('.').count();
    let mut patterns = Provider::all().iter().flat_map(|provider| &provider.hosts);
    patterns.any(|pattern| {
        // The first labels come from the pattern, so that only the entry's labels are compared.
        let host = pattern.replace('*', "x");
        let start = host.rsplitn(count + 1, '.').nth(count);
        let completed = start.map_or(suffix.to_owned(), |start| format!("{start}.{suffix}"));
        host.ends_with(suffix) || Provider::from_host(&completed).is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::exempts_model_host;

    #[test]
    fn only_entries_that_cover_a_model_host_are_removed_from_no_proxy() {
        for (entry, expected) in [
            ("*", true),
            ("API.openai.com:443", true),
            ("https://api.groq.com", true),
            (".amazonaws.com", true),
            ("*.eu-west-1.amazonaws.com", true),
            ("mine.openai.azure.com", true),
            ("googleapis.com", true),
            ("s3.eu-west-1.amazonaws.com", false),
            ("example.com", false),
            ("localhost", false),
            (".internal", false),
            ("10.0.0.0/8", false),
            ("::1", false),
        ] {
            assert_eq!(exempts_model_host(entry), expected, "{entry}");
        }
    }
}
