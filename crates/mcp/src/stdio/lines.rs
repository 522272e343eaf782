//! Reads and writes messages that are separated by newlines.
//!
//! Each stream has its own thread, because standard input can be a file or a terminal that other
//! processes share, and must not be switched to nonblocking mode.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::thread;

use tokio::sync::{mpsc, oneshot};

use crate::id_scanner::IdScanner;
use crate::message::MESSAGE_BYTES_MAX;

/// The number of messages that may wait to be written.
const QUEUE_LENGTH: usize = 64;
const READ_BUFFER_BYTES: usize = 64 << 10;

/// A line that is not blank, or the scanned ID of a line that was too long to keep.
pub type Line = Result<Vec<u8>, IdScanner>;

/// Returns the lines of `input`. The channel is closed at the end of the input.
pub fn read(input: impl Read + Send + 'static) -> mpsc::Receiver<Line> {
    let (sender, receiver) = mpsc::channel(1);
    thread::spawn(move || {
        let mut input = BufReader::with_capacity(READ_BUFFER_BYTES, input);
        while let Some(line) = read_line(&mut input) {
            let is_blank = line.as_ref().is_ok_and(|line| line.trim_ascii().is_empty());
            if !is_blank && sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    receiver
}

fn read_line(input: &mut BufReader<impl Read>) -> Option<Line> {
    let limit = u64::try_from(MESSAGE_BYTES_MAX).unwrap_or(u64::MAX);
    let (mut line, mut scanner) = (Vec::new(), None::<IdScanner>);
    loop {
        let length = input.by_ref().take(limit).read_until(b'\n', &mut line).ok()?;
        let is_complete = length < MESSAGE_BYTES_MAX || line.ends_with(b"\n");
        if is_complete && scanner.is_none() {
            return (length > 0).then_some(Ok(line));
        }
        scanner.get_or_insert_default().feed(&line);
        if is_complete {
            return scanner.map(Err);
        }
        line.clear();
    }
}

/// Returns a queue of lines for `output`, and a channel that is closed when the writer has ended.
/// The writer closes `output` when it has written the last line of the last sender.
pub fn write(mut output: impl Write + Send + 'static) -> (mpsc::Sender<String>, oneshot::Receiver<()>) {
    let (sender, mut receiver) = mpsc::channel::<String>(QUEUE_LENGTH);
    let (running, ended) = oneshot::channel();
    thread::spawn(move || {
        let _running = running;
        while let Some(mut line) = receiver.blocking_recv() {
            line.push('\n');
            if output
                .write_all(line.as_bytes())
                .and_then(|()| output.flush())
                .is_err()
            {
                return;
            }
        }
    });
    (sender, ended)
}
