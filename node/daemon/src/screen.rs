//! A guest's screen for a user, from any node, across moves, failovers and restarts.
//!
//! ```text
//!   viewer <-- API --> daemon that is asked: [`following`] <-- link session SCREEN --> daemon of the owner: [`serving`] <--> QEMU
//!                                            `------------ a pipe, if it is the owner itself ------'
//! ```
//! Between the two daemons travel frames as for a [console](pollux_api::console): pictures as its output, with its news. In the other direction each
//! frame is a byte for its kind, and a message for QEMU.

mod following;
mod frames;
mod serving;

use std::sync::Arc;

use pollux_api::{ApiError, ErrorCode};
use pollux_http::console::Duplex;
use pollux_link::{RecvStream, SendStream};
use pollux_state::vm::Vm;
use pollux_wire::{limits::Limit, record};

use crate::{
    api::{reaches_hosts, starting},
    daemon::Daemon,
};
use frames::{Call, PIPE_BYTES};

/// Attaches to the screen of a VM, on any node.
pub(super) fn open(daemon: &Arc<Daemon>, vm: &Vm) -> Result<Box<dyn Duplex>, ApiError> {
    reaches_hosts(daemon, "open the screen of a VM")?;
    if !following::has_screen(vm) {
        let name = &vm.spec.name;
        return Err(ApiError::new(ErrorCode::InvalidVmState, format!("VM {name} has no screen")).vm(name).todo(format!(
            "use its serial console, `pollux vm console {name}`; or run `pollux vm set {name} --screen yes`, and restart it"
        )));
    }
    let vms = daemon.vms().ok_or_else(starting)?;
    let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
    vms.spawn(following::follow(daemon.clone(), vm.id, theirs));
    Ok(Box::new(ours))
}

/// Serves a screen that another daemon asks for.
pub(super) async fn answer(daemon: Arc<Daemon>, header: &[u8], recv: RecvStream, send: SendStream) {
    match record::decode::<Call>(header, Limit::Control) {
        Ok(Call { vm }) => serving::serve(daemon, vm, Box::new(tokio::io::join(recv, send))).await,
        Err(error) => tracing::warn!(%error, "another daemon sent a malformed request for a screen"),
    }
}
