//! Forwards Ctrl-C and other shutdown signals. The first shuts a lab down gracefully, the second immediately.

use std::{io, process::ExitStatus};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pollux_chaos::signals;
use tokio::process::Child;

/// Catches shutdown signals from its creation on.
#[derive(Debug)]
pub struct SignalForwarder {
    signals: signals::ShutdownSignals,
    /// A signal was received.
    pub received: bool,
}

impl SignalForwarder {
    /// Installs the handlers, so that the signals no longer terminate this process.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn listen() -> io::Result<Self> {
        Ok(Self { signals: signals::ShutdownSignals::listen()?, received: false })
    }

    /// Waits for the end of a process, and passes on to it each signal that comes meanwhile.
    ///
    /// # Errors
    /// It cannot be waited for.
    pub async fn wait(&mut self, child: &mut Child) -> io::Result<ExitStatus> {
        loop {
            tokio::select! {
                status = child.wait() => return status,
                () = self.signals.next() => {}
            }
            self.received = true;
            if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
                // It may just have ended by itself.
                let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use tokio::process::Command;

    use super::*;

    #[tokio::test]
    async fn signal_terminates_the_child() {
        let mut signals = SignalForwarder::listen().unwrap();
        let mut child = Command::new("sleep").arg("600").process_group(0).spawn().unwrap();
        kill(Pid::this(), Signal::SIGHUP).unwrap();
        let ended = signals.wait(&mut child).await.unwrap();
        assert_eq!((ended.signal(), signals.received), (Some(15), true));
    }

    #[tokio::test]
    async fn normal_exit_is_not_an_interrupt() {
        let mut signals = SignalForwarder::listen().unwrap();
        let mut child = Command::new("false").spawn().unwrap();
        let ended = signals.wait(&mut child).await.unwrap();
        assert_eq!((ended.code(), signals.received), (Some(1), false));
    }
}
