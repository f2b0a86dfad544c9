//! Serves the screen of one local machine until it exits.
//!
//! This module does not decide ownership. The guest accepts input only while it runs under the committed generation
//! (safety rule 1), and in lockstep its screen updates are held (rule 9).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{Sink, SinkExt, Stream, StreamExt};
use pollux_agent::{CONSOLES_MAX, ConsoleHandle, VncConnection, hypervisor_traits::Guest};
use pollux_api::console::{ConsoleEvent, ConsoleFrame, OUTPUT_BYTES_MAX};
use pollux_http::console::{self, Duplex};
use pollux_state::id::VmId;
use pollux_vnc::VncMessageToQemu;
use tokio::{sync::Mutex, time::sleep};
use tokio_util::codec::Framed;

use super::relay_framing;
use crate::{cluster_handle::ClusterHandle, services::ConsoleService};

/// Pause after a key. The guest's keyboard holds five strokes, and drops further ones.
const KEY_PAUSE: Duration = Duration::from_millis(12);
/// Pause before input is offered again to a guest that is paused.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Most bytes that are read from QEMU at once. In lockstep each such piece waits for an epoch.
const CHUNK_BYTES: usize = 256 * 1024;
/// Time for the last frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a local VM's screen to one viewer's daemon. The last event tells it whether to connect again.
pub(super) async fn serve(service: ConsoleService, vm: VmId, stream: Box<dyn Duplex>) {
    let (out, mut incoming) = Framed::new(stream, console::codec()).split();
    let out = Mutex::new(out);

    let mut last = ConsoleEvent::Over { again: true, why: "its machine is no longer on this node".into() };
    if let Some(port) = service.local.vms().and_then(|vms| vms.console(vm)) {
        match port.attach_viewer() {
            Some(_slot) => relay(&service.cluster, &port, &mut incoming, &out).await,
            None => last = ConsoleEvent::Over { again: false, why: format!("it already has {CONSOLES_MAX} viewers") },
        }
    }

    let closing = async {
        send_event(&out, last).await?;
        out.lock().await.close().await.ok()
    };
    // The other daemon may be gone.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, closing).await;
}

/// Connects the peer to the guest's screen, until either of them is gone.
async fn relay<E>(
    cluster: &ClusterHandle,
    port: &ConsoleHandle,
    incoming: &mut (impl Stream<Item = Result<bytes::BytesMut, E>> + Unpin),
    out: &Mutex<impl Sink<Bytes> + Unpin>,
) {
    let guest = tokio::select! {
        guest = wait_for_screen(port) => guest,
        // The peer sends nothing before the first event, so it has disconnected.
        _ = incoming.next() => None,
    };
    let Some(guest) = guest else { return };
    let Ok(screen) = guest.screen().await else { return };
    let attached = ConsoleEvent::Attached { node: cluster.identity.name().to_owned(), others: 0 };
    if send_event(out, attached).await.is_none() {
        return;
    }

    tokio::select! {
        _ = forward_output(&screen, out) => {}
        _ = forward_input(incoming, &*guest, &screen, out) => {}
        // The connection belongs to one QEMU process. The peer connects again to reach the next.
        () = wait_replaced(port, &guest) => {}
    }
}

/// Waits until the guest has a picture here. `None`: the VM has left this node.
async fn wait_for_screen(port: &ConsoleHandle) -> Option<Arc<dyn Guest>> {
    let mut changes = port.changes();
    loop {
        changes.mark_seen();
        if let Some(guest) = port.visible_guest() {
            return Some(guest);
        }
        if !changes.machine_changed().await {
            return None;
        }
    }
}

async fn wait_replaced(port: &ConsoleHandle, guest: &Arc<dyn Guest>) {
    let mut changes = port.changes();
    changes.mark_seen();
    while port.guest().is_some_and(|now| Arc::ptr_eq(&now, guest)) && changes.machine_changed().await {}
}

/// Runs until QEMU or the peer is gone, and then returns `None`.
async fn forward_output(screen: &VncConnection, out: &Mutex<impl Sink<Bytes> + Unpin>) -> Option<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut at = 0;
    loop {
        let read = screen.read(&mut chunk).await.ok().filter(|read| *read > 0)?;
        for bytes in chunk[..read].chunks(OUTPUT_BYTES_MAX) {
            send(out, &ConsoleFrame::Output { at, bytes: Bytes::copy_from_slice(bytes) }).await?;
            at += bytes.len() as u64;
        }
    }
}

/// Runs until QEMU or the peer is gone, or the peer violates the protocol, and then returns `None`.
async fn forward_input<E>(
    incoming: &mut (impl Stream<Item = Result<bytes::BytesMut, E>> + Unpin),
    guest: &dyn Guest,
    screen: &VncConnection,
    out: &Mutex<impl Sink<Bytes> + Unpin>,
) -> Option<()> {
    loop {
        let frame = incoming.next().await?.ok()?;
        let (input, is_key) = match relay_framing::decode(&frame)? {
            VncMessageToQemu::Control(message) => {
                screen.send(&message).await.ok()?;
                continue;
            }
            VncMessageToQemu::Pointer(input) => (input, false),
            VncMessageToQemu::Key(input) => (input, true),
        };

        // A guest that is not running takes no input, and QEMU would drop it. So it is offered until the guest runs.
        while !guest.send_input(screen, &input).await.ok()? {
            // Meanwhile the peer may disconnect and resend this to the next machine, or request screen updates.
            if let Ok(frame) = tokio::time::timeout(RETRY_DELAY, incoming.next()).await {
                // The peer must wait for `Taken` before it sends more input.
                let VncMessageToQemu::Control(message) = relay_framing::decode(&frame?.ok()?)? else { return None };
                screen.send(&message).await.ok()?;
            }
        }
        if is_key {
            // A lost key would alter a typed command, so it is resent after a failover until an epoch covers it.
            screen.wait_checkpointed().await;
        }
        send_event(out, ConsoleEvent::Taken { bytes: input.len() as u64 }).await?;
        if is_key {
            // The guest's keyboard holds only a few strokes, and drops further ones.
            sleep(KEY_PAUSE).await;
        }
    }
}

async fn send_event(out: &Mutex<impl Sink<Bytes> + Unpin>, event: ConsoleEvent) -> Option<()> {
    send(out, &ConsoleFrame::Event(event)).await
}

/// `None`: the other daemon is gone.
async fn send(out: &Mutex<impl Sink<Bytes> + Unpin>, frame: &ConsoleFrame) -> Option<()> {
    out.lock().await.send(frame.encode().ok()?).await.ok()
}
