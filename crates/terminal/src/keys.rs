//! Questions that the user answers with one key.

use std::io::{Read as _, stdin};
use std::time::Duration;

use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices, Termios, tcgetattr, tcsetattr};
use nix::unistd::{getpgrp, tcgetpgrp};
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::time::timeout;

use crate::output::{self, Style};

/// A question accepts an answer only after no key was pressed for this long. A key that is held
/// down, or that was meant for the previous question, therefore does not answer it.
const QUIET_PERIOD: Duration = Duration::from_millis(700);
/// `q`, Ctrl+C and Ctrl+D.
const QUIT_KEYS: [u8; 3] = [b'q', 3, 4];

/// The keyboard. The terminal's settings are restored when this value is dropped.
#[derive(Debug)]
pub struct Keys {
    original: Termios,
    pressed: Receiver<char>,
}

impl Keys {
    /// Starts to read single keys. Returns `None` unless the process is in the foreground of a
    /// terminal. Nothing else may read standard input afterward.
    pub fn open() -> Option<Self> {
        if !output::is_interactive() || tcgetpgrp(stdin()).is_ok_and(|group| group != getpgrp()) {
            return None;
        }
        let original = tcgetattr(stdin()).ok()?;
        let mut settings = original.clone();
        // Ctrl+C is read as a key, because its signal would leave the terminal without echo.
        settings
            .local_flags
            .remove(LocalFlags::ICANON | LocalFlags::ECHO | LocalFlags::ISIG);
        #[expect(clippy::as_conversions, reason = "nix has no other conversion to an index")]
        let minimum_read = SpecialCharacterIndices::VMIN as usize;
        *settings.control_chars.get_mut(minimum_read)? = 1;
        tcsetattr(stdin(), SetArg::TCSAFLUSH, &settings).ok()?;
        let (sender, pressed) = channel(1);
        std::thread::spawn(move || read_keys(&sender));
        Some(Self { original, pressed })
    }

    /// Prints `menu`, and waits for one of the keys in `choices`. Returns `None` if the user quits.
    pub async fn choose(&mut self, menu: &str, choices: &str) -> Option<char> {
        while let Ok(early) = timeout(QUIET_PERIOD, self.pressed.recv()).await {
            early?;
        }
        output::headline(Style::Heading, menu);
        loop {
            let key = self.pressed.recv().await?;
            if choices.contains(key) {
                return Some(key);
            }
        }
    }

    /// Discards keys until the user quits.
    pub async fn wait_for_quit(&mut self) {
        while self.pressed.recv().await.is_some() {}
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        let _ = tcsetattr(stdin(), SetArg::TCSANOW, &self.original);
    }
}

fn read_keys(sender: &Sender<char>) {
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = stdin().read(&mut buffer) {
        // Several bytes at once are pasted text or an escape sequence.
        if let Some(&[key]) = buffer.get(..length)
            && (QUIT_KEYS.contains(&key) || sender.blocking_send(char::from(key)).is_err())
        {
            return;
        }
    }
}
