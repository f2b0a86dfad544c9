//! Connections to QEMU's VNC server, which listens nowhere and gets each as a descriptor.
//!
//! Pictures are output: those of a guest in lockstep wait until its secondary has the epoch in which they were read (safety rule 9).

use std::{
    io,
    os::unix::net::UnixStream,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use serde_json::json;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{Qmp, console::held::Held, sys};

/// Time within which QEMU must take a connection.
const DEADLINE: Duration = Duration::from_secs(10);
/// Longest wait until QEMU has read something, and the pause between two looks. It reports that in no other way.
const READ_MAX: Duration = Duration::from_millis(50);
const READ_LOOK: Duration = Duration::from_millis(1);

/// The gate for everything that the connections to one machine read. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Pictures {
    /// Lock order: this, then `held`.
    gate: watch::Sender<Gate>,
    /// Number of pieces that are held back.
    held: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Gate {
    /// Number of pieces that were read.
    read: u64,
    held: Option<Held>,
}

impl Gate {
    /// Number of pieces that may be shown.
    fn open(&self) -> u64 {
        self.held.as_ref().map_or(self.read, Held::open)
    }
}

impl Pictures {
    fn change(&self, change: impl FnOnce(&mut Gate)) {
        self.gate.send_modify(|gate| {
            change(gate);
            self.held.send_replace(gate.read - gate.open());
        });
    }

    /// As [`Console::hold`](crate::Console::hold).
    pub fn hold(&self, number: u64) {
        self.change(|gate| gate.held = Some(Held::new(number, gate.open())));
    }

    /// As [`Console::seal`](crate::Console::seal).
    pub fn seal(&self) {
        self.change(|Gate { read, held }| held.iter_mut().for_each(|held| held.seal(*read)));
    }

    /// As [`Console::release`](crate::Console::release).
    pub fn release(&self, epoch: u64) {
        self.change(|gate| gate.held.iter_mut().for_each(|held| held.release(epoch)));
    }

    /// As [`Console::let_go`](crate::Console::let_go).
    pub fn let_go(&self, number: u64) {
        self.change(|gate| gate.held = gate.held.take().filter(|held| held.number() > number));
    }

    /// The number of pieces held back, as a watch.
    #[must_use]
    pub fn held(&self) -> watch::Receiver<u64> {
        self.held.subscribe()
    }

    /// Waits until a piece that was just read may be shown.
    async fn pass(&self) {
        let mut piece = 0;
        self.change(|gate| {
            gate.read += 1;
            piece = gate.read;
        });
        // The sender lives as long as this.
        let _ = self.gate.subscribe().wait_for(|gate| gate.open() >= piece).await;
    }
}

/// One connection to a machine's screen. It speaks RFB (RFC 6143), without a password.
#[derive(Debug)]
pub struct Screen {
    socket: tokio::net::UnixStream,
    pictures: Pictures,
}

impl Screen {
    pub(crate) async fn open(qmp: &Qmp, pictures: Pictures) -> io::Result<Self> {
        static OPENED: AtomicU64 = AtomicU64::new(0);
        let name = format!("screen{}", OPENED.fetch_add(1, Ordering::Relaxed));
        let (ours, theirs) = UnixStream::pair()?;
        let lend = qmp.begin("getfd", json!({ "fdname": name }), Some(theirs.into()));
        let add = qmp.begin("add_client", json!({ "protocol": "vnc", "fdname": name }), None);
        for command in [lend, add] {
            command.map_err(io::Error::other)?.wait(DEADLINE).await.map_err(io::Error::other)?;
        }
        ours.set_nonblocking(true)?;
        Ok(Self { socket: tokio::net::UnixStream::from_std(ours)?, pictures })
    }

    /// Reads what QEMU has sent, once it may be shown; 0: QEMU has closed the connection. Cancelling it loses bytes.
    ///
    /// # Errors
    /// The socket's.
    pub async fn read(&self, into: &mut [u8]) -> io::Result<usize> {
        let read = loop {
            self.socket.readable().await?;
            match self.socket.try_read(into) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => break read?,
            }
        };
        if read > 0 {
            self.pictures.pass().await;
        }
        Ok(read)
    }

    /// Sends a message.
    ///
    /// # Errors
    /// QEMU has closed the connection.
    pub async fn send(&self, mut message: &[u8]) -> io::Result<()> {
        while !message.is_empty() {
            self.socket.writable().await?;
            match self.socket.try_write(message) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => message = &message[written?..],
            }
        }
        Ok(())
    }

    /// Waits until the guest would still have the input so far after a failover.
    pub async fn covered(&self) {
        self.pictures.pass().await;
    }

    /// Sends keys or a movement, and waits a moment until QEMU has read that. It drops input while the guest stands still, so nobody may halt
    /// the guest meanwhile.
    ///
    /// # Errors
    /// QEMU has closed the connection, or reads nothing from it any more.
    pub async fn give(&self, input: &[u8]) -> io::Result<()> {
        let until = Instant::now() + READ_MAX;
        // A connection that is full must not keep the guest from being halted.
        if self.socket.try_write(input)? < input.len() {
            return Err(io::ErrorKind::WriteZero.into());
        }
        while sys::unread(&self.socket)? && Instant::now() < until {
            sleep(READ_LOOK).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::{Pin, pin},
        task::{Context, Waker},
    };

    use super::*;

    fn is_shown(piece: Pin<&mut impl Future<Output = ()>>) -> bool {
        piece.poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn a_picture_of_a_guest_in_lockstep_is_shown_once_its_second_node_has_it() {
        let pictures = Pictures::default();
        assert!(is_shown(pin!(pictures.pass())), "without lockstep nothing waits");

        pictures.hold(1);
        let (mut first, mut second) = (pin!(pictures.pass()), pin!(pictures.pass()));
        assert!(!is_shown(first.as_mut()));
        assert_eq!(*pictures.held().borrow(), 1, "it asks for an epoch");
        pictures.seal();
        assert!(!is_shown(first.as_mut()) && !is_shown(second.as_mut()));
        pictures.release(1);
        assert!(is_shown(first) && !is_shown(second.as_mut()), "the second was read after the epoch's end");

        pictures.hold(2);
        pictures.let_go(1);
        assert!(!is_shown(second.as_mut()));
        pictures.let_go(2);
        assert!(is_shown(second));
    }
}
