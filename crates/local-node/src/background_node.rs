//! The process of the shared local node. [`haltgate_connection::local_node`] starts it, and
//! describes the file locks through which it knows its users.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use haltgate_connection::local_node::{CONFIG_FILE, POLL_INTERVAL, STOP_FILE, executable, open_users_lock};
use haltgate_server::{Config, StopFile};
use haltgate_terminal::{CliError, file_error};
use rustix::process::{Signal, getpid, kill_process, setsid};
use tokio::time::sleep;

use crate::config_error;

/// Runs the node in this process until it has been idle for `idle_timeout`, or its executable has
/// been replaced. Its users then start the new version.
pub async fn serve(dir: &Path, idle_timeout: Duration) -> Result<(), CliError> {
    // Leave the terminal's session, so that its signals do not reach the node.
    setsid().map_err(|error| CliError::failure(error).context("cannot detach from the terminal"))?;
    let (mut config, users) = (load_config(dir)?, open_users_lock(dir)?);
    config.node.protected_paths.push(dir.to_owned());
    config.stop_file = Some(StopFile::Maintain(dir.join(STOP_FILE)));
    let executable = executable()?;
    let stop = async {
        tokio::select! {
            () = wait_until_idle(&users, idle_timeout) => {}
            () = wait_until_replaced(&executable) => {}
        }
        let _ = kill_process(getpid(), Signal::TERM);
        std::future::pending().await
    };
    tokio::select! {
        result = haltgate_server::run(config, || {}) => result.map_err(CliError::failure),
        never = stop => never,
    }
}

/// Waits until the node has had no user for `timeout`, or has none and its directory was deleted.
/// Returns with `users` locked.
async fn wait_until_idle(users: &File, timeout: Duration) {
    let (mut last_used, mut last_modified) = (Instant::now(), None);
    loop {
        sleep(POLL_INTERVAL).await;
        if users.try_lock().is_err() {
            last_used = Instant::now();
            continue;
        }
        let metadata = users.metadata().ok();
        let modified = metadata.as_ref().and_then(|metadata| metadata.modified().ok());
        if std::mem::replace(&mut last_modified, modified) != modified {
            last_used = Instant::now();
        }
        if last_used.elapsed() >= timeout || metadata.is_some_and(|metadata| metadata.nlink() == 0) {
            return;
        }
        let _ = users.unlock();
    }
}

/// Waits until another file is at `path`, and has stopped growing.
async fn wait_until_replaced(path: &Path) {
    let identify = || fs::metadata(path).ok().map(|file| (file.ino(), file.len()));
    let original = identify();
    let mut previous = original;
    loop {
        sleep(POLL_INTERVAL).await;
        let current = identify();
        if current.is_some() && current != original && current == previous {
            return;
        }
        previous = current;
    }
}

/// Reads the node's configuration. Variables do not override it, because the node is shared.
fn load_config(dir: &Path) -> Result<Config, CliError> {
    let path = dir.join(CONFIG_FILE);
    let text = fs::read_to_string(&path).map_err(file_error(&path))?;
    Config::parse(&text, &path, dir, std::iter::empty()).map_err(config_error)
}
