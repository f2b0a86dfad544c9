//! `pollux vm console`: a guest's serial console from any node, even during a migration.
//!
//! ```text
//!   keyboard or pipe --> [keys] --> attachment --> the owner's daemon --> the guest
//!   screen <------------ guest output, from this console's last offset
//! ```
//!
//! When the VM leaves the node or a daemon restarts, the console reattaches at the previous offset. Input that had not
//! reached the guest is resent after a migration. After a broken connection it is discarded, since the guest may be a
//! different one.

use std::{collections::VecDeque, io::IsTerminal, time::Duration};

use clap::Args;
use pollux_api::{
    ErrorKind,
    console::{ConsoleEvent, ConsoleFrame, ConsoleStartPosition},
};
use pollux_http::client::{ApiClient, ConsoleConnection};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
    time::{self, Instant},
};

use crate::{
    CliContext,
    exit::{CliError, CliExit},
    fullscreen_detection::FullscreenDetector,
    output::{OutputFormat, note, write},
    terminal::{DetachKey, RawModeGuard, read_keys},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm console web
  echo 'uname -r' | pollux vm console web --last 0   # prints the answer

Several users may be attached to one console: all see the same output, all may type, and each is notified of the \
others. The console stays attached while the VM migrates and while it is off. Input to a paused guest waits; input to \
a VM that is off is lost. Access to the daemon's socket gives access to every console.";

/// Delay between attempts to reattach.
const RETRY_MS: u64 = 200;

/// Arguments of `vm console`.
#[derive(Debug, Args)]
pub(crate) struct ConsoleArgs {
    /// Name of the VM.
    name: String,
    /// Key that detaches, such as ^] or ctrl-a, or `none`. It works on a terminal only; input from a pipe goes to the
    /// guest unchanged.
    #[arg(long, value_name = "KEY", default_value = "^]", value_parser = DetachKey::parse)]
    escape: DetachKey,
    /// Bytes of earlier output to show first; at most 65536 are kept.
    #[arg(long, value_name = "BYTES", default_value_t = 2048)]
    last: u64,
    /// After piped input ends, exit once the guest has printed nothing for this long.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = humantime::parse_duration)]
    linger: Duration,
}

pub(crate) async fn run(context: &CliContext, verb: &ConsoleArgs) -> Result<(), CliError> {
    if context.format != OutputFormat::Table {
        return Err(CliError::usage("a console has no JSON or YAML output; use `pollux vm log` for that"));
    }
    let fault = |what: &str, error: std::io::Error| CliError::new(CliExit::Internal, format!("cannot {what}: {error}"));
    let response = context.client.console(&verb.name, ConsoleStartPosition::Last(verb.last)).await;
    let first = context.or_suggest_vm(&verb.name, response).await?;

    let watch = |kind| signal(kind).map_err(|error| fault("watch for signals", error));
    let signals = [SignalKind::terminate(), SignalKind::hangup(), SignalKind::interrupt()];
    let [terminate, hangup, interrupt] = signals.map(watch);
    let raw = RawModeGuard::enter().map_err(|error| fault("put the terminal into raw mode", error))?;
    let mut session = ConsoleSession {
        client: &context.client,
        name: &verb.name,
        escape: if raw.is_some() { verb.escape } else { DetachKey::NONE },
        linger: verb.linger,
        keys: read_keys().map_err(|error| fault("read standard input", error))?,
        signals: [terminate?, hangup?, interrupt?],
        unacked: VecDeque::new(),
        offset: None,
        input_open: true,
        idle_since: Instant::now(),
        terminal: raw.is_some() && std::io::stdout().is_terminal(),
        screen: FullscreenDetector::default(),
        held: Vec::new(),
    };

    let Err(ended) = session.run(first, raw.is_some()).await;
    // The terminal leaves raw mode before the last messages are printed.
    drop(raw);
    session.flush_held();
    match ended {
        ConsoleSessionEnd::Detached => note("detached"),
        ConsoleSessionEnd::Closed(why) => note(&format!("the console of {} has ended: {why}", verb.name)),
        ConsoleSessionEnd::Failed(failure) => return Err(failure),
        ConsoleSessionEnd::Idle | ConsoleSessionEnd::OutputClosed => {}
    }
    Ok(())
}

/// Reason for the end of a console session.
enum ConsoleSessionEnd {
    Detached,
    /// Standard input has ended, and so has the guest's output.
    Idle,
    OutputClosed,
    Closed(String),
    Failed(CliError),
}

/// How one attachment ended, if the session continues.
#[derive(PartialEq, Eq)]
enum AttachmentEnd {
    /// The daemon ended it, and told the console to attach again.
    Redirected,
    Broken,
}

/// Longest wait for a guest to read the rest of a finished input.
const INPUT_TIMEOUT: Duration = Duration::from_secs(15);

/// One event of a console session.
enum ConsoleSessionEvent {
    Received(Option<ConsoleFrame>),
    Input(Option<Vec<u8>>),
    Signal,
    Idle,
    InputTimeout,
}

/// The user's end of the console.
struct ConsoleSession<'a> {
    client: &'a ApiClient,
    name: &'a str,
    escape: DetachKey,
    linger: Duration,
    keys: mpsc::Receiver<Vec<u8>>,
    signals: [Signal; 3],
    /// Input that is not known to have reached the guest.
    unacked: VecDeque<u8>,
    /// Position of the next byte of output.
    offset: Option<u64>,
    /// Standard input has not ended.
    input_open: bool,
    idle_since: Instant,
    /// Both standard input and standard output are terminals.
    terminal: bool,
    screen: FullscreenDetector,
    /// Messages held back while a full-screen program runs.
    held: Vec<String>,
}

impl ConsoleSession<'_> {
    async fn run(&mut self, first: ConsoleConnection, terminal: bool) -> Result<!, ConsoleSessionEnd> {
        if terminal {
            let key = self.escape.name().unwrap_or_else(|| "only a signal".to_owned());
            self.notify(&format!("console of {}: {key} detaches", self.name));
        }
        let mut attachment = first;
        loop {
            let end = self.relay(&mut attachment).await?;
            drop(attachment);
            // After a broken connection the guest may be a different one, which must not get the old input.
            if end == AttachmentEnd::Broken && !self.unacked.is_empty() {
                self.notify(&format!("the connection broke; up to {} bytes of input may be lost", self.unacked.len()));
                self.unacked.clear();
            }
            attachment = self.reattach().await?;
        }
    }

    /// Relays one attachment until it ends.
    async fn relay(&mut self, attachment: &mut ConsoleConnection) -> Result<AttachmentEnd, ConsoleSessionEnd> {
        // Resend input that had not reached the guest before a migration.
        let unsent: Vec<u8> = self.unacked.iter().copied().collect();
        if attachment.send_input(&unsent).await.is_err() {
            return Ok(AttachmentEnd::Broken);
        }

        loop {
            match self.next(attachment).await {
                ConsoleSessionEvent::Received(Some(ConsoleFrame::Output { at, bytes })) => self.show(at, &bytes)?,
                ConsoleSessionEvent::Received(Some(ConsoleFrame::Event(notice))) => {
                    if self.handle_notice(notice)? {
                        return Ok(AttachmentEnd::Redirected);
                    }
                }
                ConsoleSessionEvent::Received(None) => return Ok(AttachmentEnd::Broken),
                ConsoleSessionEvent::Input(typed) => {
                    let typed = self.handle_input(typed)?;
                    self.unacked.extend(&typed);
                    if attachment.send_input(&typed).await.is_err() {
                        return Ok(AttachmentEnd::Broken);
                    }
                }
                ConsoleSessionEvent::Signal => return Err(ConsoleSessionEnd::Detached),
                ConsoleSessionEvent::Idle => return Err(ConsoleSessionEnd::Idle),
                ConsoleSessionEvent::InputTimeout => {
                    let why = format!(
                        "VM {} has not read {} bytes of the input for {} s; its guest may have stopped",
                        self.name,
                        self.unacked.len(),
                        INPUT_TIMEOUT.as_secs()
                    );
                    return Err(ConsoleSessionEnd::Failed(CliError::new(CliExit::TimedOut, why)));
                }
            }
        }
    }

    async fn next(&mut self, attachment: &mut ConsoleConnection) -> ConsoleSessionEvent {
        let idle_at = self.idle_since + self.linger;
        let is_input_done = !self.input_open && self.unacked.is_empty();
        let is_input_unread = !self.input_open && !self.unacked.is_empty();
        let [terminate, hangup, interrupt] = &mut self.signals;
        tokio::select! {
            biased;
            _ = terminate.recv() => ConsoleSessionEvent::Signal,
            _ = hangup.recv() => ConsoleSessionEvent::Signal,
            _ = interrupt.recv() => ConsoleSessionEvent::Signal,
            received = attachment.recv() => ConsoleSessionEvent::Received(received),
            typed = self.keys.recv(), if self.input_open => ConsoleSessionEvent::Input(typed),
            () = time::sleep_until(idle_at), if is_input_done => ConsoleSessionEvent::Idle,
            () = time::sleep_until(self.idle_since + INPUT_TIMEOUT), if is_input_unread => {
                ConsoleSessionEvent::InputTimeout
            }
        }
    }

    /// Shows what the guest wrote.
    fn show(&mut self, at: u64, bytes: &[u8]) -> Result<(), ConsoleSessionEnd> {
        if let Some(offset) = self.offset
            && offset < at
        {
            self.notify(&format!("{} bytes of output are missing", at - offset));
        }
        self.offset = Some(at + bytes.len() as u64);
        self.idle_since = Instant::now();
        self.screen.feed(bytes);
        if !write(bytes).map_err(ConsoleSessionEnd::Failed)? {
            return Err(ConsoleSessionEnd::OutputClosed);
        }
        if !self.screen.is_fullscreen() {
            self.flush_held();
        }
        Ok(())
    }

    /// Returns true if the attachment has ended.
    fn handle_notice(&mut self, notice: ConsoleEvent) -> Result<bool, ConsoleSessionEnd> {
        match notice {
            ConsoleEvent::Attached { node, others } => {
                let suffix = if others == 0 { String::new() } else { format!("; {}", other_users_text(others)) };
                self.notify(&format!("attached to {} on {node}{suffix}", self.name));
            }
            ConsoleEvent::Others { others } => self.notify(&other_users_text(others)),
            ConsoleEvent::Taken { bytes } => {
                let bytes = usize::try_from(bytes).unwrap_or(usize::MAX).min(self.unacked.len());
                self.unacked.drain(..bytes);
                self.idle_since = Instant::now();
            }
            ConsoleEvent::Deaf { why } => self.notify(&why),
            ConsoleEvent::Over { again: true, why } => {
                self.notify(&why);
                return Ok(true);
            }
            ConsoleEvent::Over { again: false, why } => return Err(ConsoleSessionEnd::Closed(why)),
            ConsoleEvent::Unknown => {}
        }
        Ok(false)
    }

    /// The part of the input that is for the guest.
    fn handle_input(&mut self, typed: Option<Vec<u8>>) -> Result<Vec<u8>, ConsoleSessionEnd> {
        let Some(typed) = typed else {
            self.input_open = false;
            self.idle_since = Instant::now();
            return Ok(Vec::new());
        };
        let (for_guest, detaches) = self.escape.split(&typed);
        if detaches {
            return Err(ConsoleSessionEnd::Detached);
        }
        Ok(for_guest.to_vec())
    }

    /// Reattaches at the last offset as soon as possible. Input other than the detach key is buffered.
    async fn reattach(&mut self) -> Result<ConsoleConnection, ConsoleSessionEnd> {
        let mut warned = false;
        loop {
            let start = self.offset.map_or(ConsoleStartPosition::Last(0), ConsoleStartPosition::At);
            match self.client.console(self.name, start).await {
                Ok(attachment) => return Ok(attachment),
                Err(error) if error.kind == ErrorKind::Unavailable => {
                    if !warned {
                        warned = true;
                        self.notify(&format!("{error}; trying again"));
                    }
                }
                Err(error) => return Err(ConsoleSessionEnd::Failed(error.into())),
            }
            let [terminate, hangup, interrupt] = &mut self.signals;
            tokio::select! {
                biased;
                _ = terminate.recv() => return Err(ConsoleSessionEnd::Detached),
                _ = hangup.recv() => return Err(ConsoleSessionEnd::Detached),
                _ = interrupt.recv() => return Err(ConsoleSessionEnd::Detached),
                typed = self.keys.recv(), if self.input_open => {
                    let typed = self.handle_input(typed)?;
                    self.unacked.extend(&typed);
                }
                () = time::sleep(Duration::from_millis(RETRY_MS)) => {}
            }
        }
    }

    /// Shows a message. While a full-screen program runs, it goes to the window title and is printed later.
    fn notify(&mut self, text: &str) {
        if self.terminal && self.screen.is_fullscreen() {
            note_in_title(text, self.held.is_empty());
            self.held.push(text.to_owned());
        } else {
            notify(text);
        }
    }

    fn flush_held(&mut self) {
        if !self.held.is_empty() {
            // Pop the saved title.
            let _ = write(b"\x1b[23;2t");
            for text in self.held.drain(..) {
                notify(&text);
            }
        }
    }
}

fn other_users_text(others: u64) -> String {
    match others {
        0 => "no other user is attached any more".to_owned(),
        1 => "another user is attached, sees the same output and can type".to_owned(),
        others => format!("{others} other users are attached, see the same output and can type"),
    }
}

/// Prints a message amid guest output, even in raw mode.
fn notify(text: &str) {
    let (before, after) = if std::io::stderr().is_terminal() { ("\r\n", "\r") } else { ("", "") };
    note(&format!("{before}[pollux: {text}]{after}"));
}

/// Shows a message in the window title; the `first` one saves the original title.
fn note_in_title(text: &str, first: bool) {
    let keep = if first { "\x1b[22;2t" } else { "" };
    let plain: String = text.chars().filter(|letter| !letter.is_control()).collect();
    // The message is printed later anyway.
    let _ = write(format!("{keep}\x1b]2;pollux: {plain}\x07").as_bytes());
}
