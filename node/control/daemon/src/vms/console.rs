//! Serial console access from any node.
//!
//! ```text
//!   client <-- API socket --> local daemon <-- link session CONSOLE --> owner's daemon
//!                                  `----- a pipe, if it is the owner -----'   |  bytes
//!                                                                   guest's serial port
//! ```
//!
//! The owner's daemon serves a console; others relay bytes. This module does not decide ownership: the guest wrote its
//! output while it was allowed to run, and `Guest::write_console` accepts input only while the guest runs under the
//! committed generation (safety rule 1). When the VM leaves this node, the client first receives all output written
//! here, and is then told to reattach.
//!
//! Each console is one task. On the owner it belongs to the VM registry and ends with it; if the console came over the
//! link, it belongs to the endpoint.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::SinkExt;
use pollux_agent::{CONSOLES_MAX, ConsoleHandle, hypervisor_traits::ConsoleWriteResult};
use pollux_api::{
    ApiError, ErrorCode, VmSerialConsoleLog,
    console::{ConsoleEvent, ConsoleFrame, ConsoleStartPosition, OUTPUT_BYTES_MAX},
};
use pollux_http::console::{self, Duplex};
use pollux_link::{PeerAddress, PeerSessionOpenError, RecvStream, SendStream};
use pollux_panics::{WorkKind, contain};
use pollux_state::{ClusterState, id::VmId, vm::Vm};
use pollux_wire::{cbor_record, limits::EncodedSizeLimit, rpc_method_numbers};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    time,
};
use tokio_util::codec::FramedWrite;

use crate::{cluster_handle::ClusterHandle, name_lookup::find_vm, services::ConsoleService};

/// Bytes buffered between the task that serves a console and the one that speaks to the client.
const PIPE_BYTES: usize = 64 * 1024;
/// Time limit for opening a session to the owner, in milliseconds.
const OPEN_MS_MAX: u64 = 5_000;
/// Most typed bytes that wait for the guest; beyond that, the client waits.
const INPUT_BYTES_MAX: usize = 4096;
/// Interval between attempts to pass input to a guest that has not taken all of it, in milliseconds. QEMU does not
/// report when it reads: a serial line is that slow.
const RETRY_MS: u64 = 2;
/// Time limit for a client to take output, in milliseconds. After that it is disconnected; it can attach again at the
/// same position.
const SEND_MS_MAX: u64 = 60_000;
/// Console traffic is small and urgent: it goes before pages, but after migration control messages.
const PRIORITY: i32 = 5;

/// The request of a daemon to the owner's daemon, in the session's header.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ConsoleRequest {
    vm: VmId,
    start: ConsoleStartPosition,
}

/// Attaches to the console of a VM, on any node.
pub(crate) async fn open(
    service: &ConsoleService,
    state: &ClusterState,
    vm: &Vm,
    start: ConsoleStartPosition,
) -> Result<Box<dyn Duplex>, ApiError> {
    service.cluster.reject_on_witness("open the console of a VM")?;
    let request = ConsoleRequest { vm: vm.id, start };
    let node = vm.location();
    if node == service.cluster.identity.node() {
        let vms = service.local.require_vms()?;
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        let (input, output) = tokio::io::split(theirs);
        let serving = serve(service.clone(), request, input, output);
        vms.spawn(contain(WorkKind::Console, serving).map(drop));
        return Ok(Box::new(ours));
    }

    let name = state.node_name(node);
    let unreachable = |why: String| {
        let message = format!("the console of VM {} is on {name}, which does not respond: {why}", vm.spec.name);
        ApiError::new(ErrorCode::NodeUnreachable, message)
            .vm(&vm.spec.name)
            .node(&name)
            .hint(format!("for the remedy see `pollux vm why {}`", vm.spec.name))
    };

    let address = state.nodes.get(&node).ok_or_else(|| unreachable("the node is not in the cluster".into()))?.address;
    let header = cbor_record::encode(&request, EncodedSizeLimit::Control)
        .map_err(|error| ApiError::internal(error.to_string()))?;
    let to = PeerAddress { node, address };
    let deadline = Duration::from_millis(OPEN_MS_MAX);
    let opened =
        service.peers.endpoint.open(&to, rpc_method_numbers::CONSOLE, Bytes::from(header), PRIORITY, deadline).await;
    let (send, recv) = opened.map_err(|error: PeerSessionOpenError| unreachable(error.to_string()))?;
    Ok(Box::new(tokio::io::join(recv, send)))
}

/// Serves a console that another daemon asks for.
pub(crate) async fn serve_peer(service: ConsoleService, header: &[u8], recv: RecvStream, send: SendStream) {
    match cbor_record::decode::<ConsoleRequest>(header, EncodedSizeLimit::Control) {
        Ok(request) => serve(service, request, recv, send).await,
        Err(error) => tracing::warn!(%error, "another daemon sent a malformed request for a console"),
    }
}

/// Serves one client of a local VM's console, and finally tells it why that ended and whether to attach again.
async fn serve(
    service: ConsoleService,
    request: ConsoleRequest,
    input: impl AsyncRead + Unpin + Send,
    output: impl AsyncWrite + Unpin + Send,
) {
    let mut output = ConsoleFrameWriter { frames: FramedWrite::new(output, console::codec()) };
    let ended = match service.local.vms().and_then(|vms| vms.console(request.vm)) {
        Some(port) => ConsoleSession::new(&service.cluster, request, port).serve(input, &mut output).await,
        None => Err(ConsoleClosed::reattach("the VM is not on this node")),
    };
    let Err(ConsoleClosed { last_event }) = ended;
    // A client that is gone gets no last message.
    if let Some(last_event) = last_event
        && output.send_event(last_event).await.is_ok()
    {
        let _ = SinkExt::<Bytes>::close(&mut output.frames).await;
    }
}

/// The end of a console, with the last message for the client.
struct ConsoleClosed {
    last_event: Option<ConsoleEvent>,
}

impl ConsoleClosed {
    const GONE: Self = Self { last_event: None };

    fn reattach(why: impl Into<String>) -> Self {
        Self { last_event: Some(ConsoleEvent::Over { again: true, why: why.into() }) }
    }

    fn permanent(why: impl Into<String>) -> Self {
        Self { last_event: Some(ConsoleEvent::Over { again: false, why: why.into() }) }
    }
}

struct ConsoleFrameWriter<W> {
    frames: FramedWrite<W, tokio_util::codec::LengthDelimitedCodec>,
}

impl<W: AsyncWrite + Unpin> ConsoleFrameWriter<W> {
    async fn send_event(&mut self, event: ConsoleEvent) -> Result<(), ConsoleClosed> {
        self.send(&ConsoleFrame::Event(event)).await
    }

    async fn send(&mut self, message: &ConsoleFrame) -> Result<(), ConsoleClosed> {
        let frame = message.encode().map_err(|_| ConsoleClosed::GONE)?;
        let sent = time::timeout(Duration::from_millis(SEND_MS_MAX), self.frames.send(frame)).await;
        sent.ok().and_then(Result::ok).ok_or(ConsoleClosed::GONE)
    }
}

struct ConsoleSession<'a> {
    cluster: &'a ClusterHandle,
    vm: VmId,
    port: ConsoleHandle,
    /// Position of the next byte to send.
    next: u64,
    /// Input that has not reached the guest yet.
    pending_input: Vec<u8>,
    /// The guest accepts input, but has not taken all of it.
    full: bool,
    /// The reason why the guest accepts no input, as last reported to the client.
    input_blocked: Option<&'static str>,
    /// The number of other attached users, as last reported to the client.
    others: u64,
}

impl<'a> ConsoleSession<'a> {
    fn new(cluster: &'a ClusterHandle, ConsoleRequest { vm, start }: ConsoleRequest, port: ConsoleHandle) -> Self {
        let next = match start {
            ConsoleStartPosition::At(offset) => offset,
            ConsoleStartPosition::Last(bytes) => port.log().end().saturating_sub(bytes),
        };
        Self { cluster, vm, port, next, pending_input: Vec::new(), full: false, input_blocked: None, others: 0 }
    }

    /// Relays output and input until the client leaves or the VM is no longer here. The error tells which.
    async fn serve(
        mut self,
        mut input: impl AsyncRead + Unpin,
        output: &mut ConsoleFrameWriter<impl AsyncWrite + Unpin>,
    ) -> Result<!, ConsoleClosed> {
        let Some(_attached) = self.port.attach() else {
            return Err(ConsoleClosed::permanent(format!("{CONSOLES_MAX} users are attached to this console already")));
        };

        let mut applied = self.cluster.consensus.watch();
        let mut attached = self.port.attached();
        let mut changes = self.port.changes();
        // The count includes this client.
        self.others = attached.borrow_and_update().saturating_sub(1);
        let node = self.cluster.identity.name().to_owned();
        output.send_event(ConsoleEvent::Attached { node, others: self.others }).await?;

        let mut typed = vec![0; INPUT_BYTES_MAX];
        let mut has_actor = true;
        loop {
            // Marked before the state is read, so that no change is missed between reading and waiting.
            changes.mark_seen();
            let state = applied.borrow_and_update().state.clone();
            // The output comes first, so that the client has all of it before it is told to reattach.
            self.send_output(output).await?;
            self.check_local(&state)?;
            // Only now: if an entry has ended the actor, the state gives the better reason.
            if !has_actor {
                return Err(ConsoleClosed::reattach("the VM has left this node, or the node's daemon is stopping"));
            }
            self.forward_input(output).await?;

            let others = attached.borrow_and_update().saturating_sub(1);
            if others != self.others {
                self.others = others;
                output.send_event(ConsoleEvent::Others { others }).await?;
            }

            // While the buffer is full nothing is read, so the client waits and no input is dropped.
            let capacity = INPUT_BYTES_MAX - self.pending_input.len();
            tokio::select! {
                biased;
                Ok(()) = applied.changed() => {}
                alive = changes.changed() => has_actor = alive,
                Ok(()) = attached.changed() => {}
                read = input.read(&mut typed[..capacity]), if capacity > 0 => match read {
                    Ok(count @ 1..) => self.pending_input.extend_from_slice(&typed[..count]),
                    Ok(0) | Err(_) => return Err(ConsoleClosed::GONE),
                },
                // QEMU does not report when the guest can take more input, so this polls.
                () = time::sleep(Duration::from_millis(RETRY_MS)), if self.full => {}
            }
        }
    }

    /// Sends the guest's new output.
    async fn send_output(
        &mut self,
        output: &mut ConsoleFrameWriter<impl AsyncWrite + Unpin>,
    ) -> Result<(), ConsoleClosed> {
        let log = self.port.log().since(self.next);
        // Old output may have been dropped, so each frame names its real position.
        let mut at = log.start;
        for bytes in log.bytes.chunks(OUTPUT_BYTES_MAX) {
            output.send(&ConsoleFrame::Output { at, bytes: Bytes::copy_from_slice(bytes) }).await?;
            at += bytes.len() as u64;
        }
        self.next = at;
        Ok(())
    }

    /// Ends the session if the VM has left this node. The client then attaches again, unless the VM was deleted.
    fn check_local(&self, state: &ClusterState) -> Result<(), ConsoleClosed> {
        let vm = state.vms.get(&self.vm).ok_or_else(|| ConsoleClosed::permanent("the VM is deleted"))?;
        let node = vm.location();
        if node == self.cluster.identity.node() {
            return Ok(());
        }
        let name = state.node_name(node);
        Err(ConsoleClosed::reattach(format!("the VM is on {name} now")))
    }

    /// Passes input to the guest, as much as it accepts.
    async fn forward_input(
        &mut self,
        output: &mut ConsoleFrameWriter<impl AsyncWrite + Unpin>,
    ) -> Result<(), ConsoleClosed> {
        if self.pending_input.is_empty() {
            return Ok(());
        }
        let Some(guest) = self.port.guest() else {
            self.full = false;
            // Input for a machine that is off does not wait for its next boot.
            let bytes = self.pending_input.len() as u64;
            self.pending_input.clear();
            output.send_event(ConsoleEvent::Taken { bytes }).await?;
            return self.input_blocked("the VM is not running: input is lost", output).await;
        };

        let typed = guest.write_console(&self.pending_input);
        // `full` makes the session offer the rest again shortly. `Taken` tells the client how much input was used.
        self.full = typed == ConsoleWriteResult::Full;
        match typed {
            ConsoleWriteResult::Accepted(count) => {
                self.input_blocked = None;
                self.pending_input.drain(..count);
                self.full = !self.pending_input.is_empty();
                output.send_event(ConsoleEvent::Taken { bytes: count as u64 }).await
            }
            ConsoleWriteResult::Full => Ok(()),
            ConsoleWriteResult::Paused => self.input_blocked("the guest is paused: input waits", output).await,
        }
    }

    /// Tells the client why the guest takes no input, unless that was the last reason given.
    async fn input_blocked(
        &mut self,
        why: &'static str,
        output: &mut ConsoleFrameWriter<impl AsyncWrite + Unpin>,
    ) -> Result<(), ConsoleClosed> {
        if self.input_blocked.replace(why) == Some(why) {
            return Ok(());
        }
        output.send_event(ConsoleEvent::Deaf { why: why.to_owned() }).await
    }
}

impl ConsoleService {
    /// A VM's serial console output from byte `from` on. Only the VM's node has it.
    pub(crate) async fn console_log(&self, name: &str, from: u64) -> Result<VmSerialConsoleLog, ApiError> {
        let state = self.cluster.applied();
        let vm = find_vm(&state, name)?;
        let node = vm.location();
        let log = self.peers.console_log(node, vm.id, from).await.ok_or_else(|| {
            ApiError::new(ErrorCode::NodeUnreachable, format!("the node that runs VM {name} does not respond"))
                .vm(name)
                .node(state.node_name(node))
                .hint(format!("for the remedy see `pollux vm why {name}`"))
        })?;
        Ok(VmSerialConsoleLog { next: log.end(), bytes: log.bytes })
    }
}
