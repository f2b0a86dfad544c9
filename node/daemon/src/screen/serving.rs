//! The screen of one machine on this node, until that ends.
//!
//! This module does not decide who may act. The guest takes input only while it runs under the committed generation (safety rule 1), and in
//! lockstep holds its pictures back (rule 9).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{Sink, SinkExt, Stream, StreamExt};
use pollux_agent::{CONSOLES_MAX, ConsolePort, Screen, host::Guest};
use pollux_api::console::{Heard, News, OUTPUT_BYTES_MAX};
use pollux_http::console::{self, Duplex};
use pollux_screen::ToMachine;
use pollux_state::id::VmId;
use tokio::{sync::Mutex, time::sleep};
use tokio_util::codec::Framed;

use super::frames;
use crate::daemon::Daemon;

/// Pause after a key. The guest's keyboard holds five strokes, and drops further ones.
const KEY_PAUSE: Duration = Duration::from_millis(12);
/// Pause before input is offered again to a guest that is paused.
const AGAIN: Duration = Duration::from_millis(10);
/// Most bytes that are read from QEMU at once. In lockstep each such piece waits for an epoch.
const PIECE_BYTES: usize = 256 * 1024;
/// Time for the last frame.
const LAST_MAX: Duration = Duration::from_secs(1);

pub(super) async fn serve(daemon: Arc<Daemon>, vm: VmId, stream: Box<dyn Duplex>) {
    let (out, mut heard) = Framed::new(stream, console::codec()).split();
    let out = Mutex::new(out);
    let port = daemon.vms().and_then(|vms| vms.console(vm));
    let place = port.as_ref().map(ConsolePort::attach_viewer);
    let last = match place {
        Some(None) => News::Over { again: false, why: format!("it has {CONSOLES_MAX} viewers already") },
        Some(Some(_)) | None => News::Over { again: true, why: "its machine is not here any more".into() },
    };
    if let (Some(port), Some(Some(_place))) = (port, place) {
        let guest = tokio::select! {
            guest = shown(&port) => guest,
            // Nothing is said before the first news, so the other daemon has gone.
            _ = heard.next() => None,
        };
        if let Some(guest) = guest
            && let Ok(screen) = guest.screen().await
            && say(&out, News::Attached { node: daemon.identity.name().to_owned(), others: 0 }).await.is_some()
        {
            tokio::select! {
                _ = show(&screen, &out) => {}
                _ = pass_on(&mut heard, &*guest, &screen, &out) => {}
                () = is_replaced(&port, &guest) => {}
            }
        }
    }
    let over = async {
        say(&out, last).await?;
        out.lock().await.close().await.ok()
    };
    // The other daemon may be gone.
    let _ = tokio::time::timeout(LAST_MAX, over).await;
}

/// Waits until the guest has a picture here. `None`: the VM has left this node.
async fn shown(port: &ConsolePort) -> Option<Arc<dyn Guest>> {
    let mut changes = port.changes();
    loop {
        changes.mark();
        if let Some(guest) = port.shown_guest() {
            return Some(guest);
        }
        changes.of_machine().await.then_some(())?;
    }
}

async fn is_replaced(port: &ConsolePort, guest: &Arc<dyn Guest>) {
    let mut changes = port.changes();
    changes.mark();
    while port.guest().is_some_and(|now| Arc::ptr_eq(&now, guest)) && changes.of_machine().await {}
}

async fn show(screen: &Screen, out: &Mutex<impl Sink<Bytes> + Unpin>) -> Option<()> {
    let (mut piece, mut at) = (vec![0; PIECE_BYTES], 0);
    loop {
        let read = screen.read(&mut piece).await.ok().filter(|read| *read > 0)?;
        for bytes in piece[..read].chunks(OUTPUT_BYTES_MAX) {
            send(out, &Heard::Output { at, bytes: Bytes::copy_from_slice(bytes) }).await?;
            at += bytes.len() as u64;
        }
    }
}

async fn pass_on<E>(
    heard: &mut (impl Stream<Item = Result<bytes::BytesMut, E>> + Unpin),
    guest: &dyn Guest,
    screen: &Screen,
    out: &Mutex<impl Sink<Bytes> + Unpin>,
) -> Option<()> {
    loop {
        let frame = heard.next().await?.ok()?;
        let (input, is_key) = match frames::decode(&frame)? {
            ToMachine::Control(message) => {
                screen.send(&message).await.ok()?;
                continue;
            }
            ToMachine::Pointer(input) => (input, false),
            ToMachine::Key(input) => (input, true),
        };
        while !guest.give_input(screen, &input).await.ok()? {
            // The other daemon may leave meanwhile, and give this to the next machine; or ask for pictures.
            if let Ok(frame) = tokio::time::timeout(AGAIN, heard.next()).await {
                let ToMachine::Control(message) = frames::decode(&frame?.ok()?)? else { return None };
                screen.send(&message).await.ok()?;
            }
        }
        if is_key {
            // A command with a letter less is another command: until then the key is given again after a failover.
            screen.covered().await;
        }
        say(out, News::Taken { bytes: input.len() as u64 }).await?;
        if is_key {
            sleep(KEY_PAUSE).await;
        }
    }
}

async fn say(out: &Mutex<impl Sink<Bytes> + Unpin>, news: News) -> Option<()> {
    send(out, &Heard::News(news)).await
}

/// `None`: the other daemon is gone.
async fn send(out: &Mutex<impl Sink<Bytes> + Unpin>, heard: &Heard) -> Option<()> {
    out.lock().await.send(heard.encode().ok()?).await.ok()
}
