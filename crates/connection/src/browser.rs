//! Opens a page in the user's browser.

use std::process::Stdio;

use haltgate_terminal::output;
use tokio::process::Command;

/// Starts the program in `BROWSER`, or else the desktop's default browser. Returns whether a program
/// was started.
pub fn launch_browser(url: &str) -> bool {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    // Without a display, `xdg-open` would start a text browser, which would consume the link.
    let has_display = ["DISPLAY", "WAYLAND_DISPLAY"]
        .into_iter()
        .any(|name| variable(name).is_some());
    let program = match variable("BROWSER") {
        Some(program) => program,
        None if cfg!(target_os = "macos") => "open".into(),
        None if has_display => "xdg-open".into(),
        None => return false,
    };
    let mut command = Command::new(program);
    // The browser gets its own process group, so that Ctrl+C in the terminal does not close it.
    command.arg(url).stdin(Stdio::null()).process_group(0);
    output::silence(&mut command, Stdio::null());
    command.spawn().is_ok()
}
