//! A guest's console for a user, from any node.
//!
//! ```text
//!   client <-- API socket --> daemon that is asked <-- link session CONSOLE --> daemon of the owner: [`serve`]
//!                                    `--------- a pipe, if it is the owner itself -------'      |  bytes
//!                                                                                  guest's serial port
//! ```
//!
//! The owner's daemon serves a console; any other passes bytes on. This module does not decide who may act: the guest
//! wrote its output while it had the right to run, and input reaches it only through `Guest::type_in`, which accepts
//! input only while the guest runs under the committed generation (safety rule 1). When the VM leaves this node, the
//! client first receives everything that the guest wrote here, and is then told to attach again.
//!
//! Each console is one task. On the owner it belongs to the registry of VMs and ends with it; if the console came over
//! the link, it belongs to the endpoint.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::SinkExt;
use pollux_agent::{CONSOLES_MAX, ConsolePort, host::Typed};
use pollux_api::{
    ApiError, ErrorCode,
    console::{Heard, News, OUTPUT_BYTES_MAX, Start},
};
use pollux_http::console::{self, Duplex};
use pollux_link::{OpenError, RecvStream, SendStream, To};
use pollux_state::{ClusterState, id::VmId, vm::Vm};
use pollux_wire::{limits::Limit, method, record};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    time,
};
use tokio_util::codec::FramedWrite;

use crate::{
    api::{reaches_hosts, starting},
    daemon::Daemon,
};

/// Bytes buffered between the task that serves a console and the one that speaks to the client.
const PIPE_BYTES: usize = 64 * 1024;
/// Time limit for opening a session to the owner, in milliseconds.
const OPEN_MS_MAX: u64 = 5_000;
/// Most typed bytes that wait for the guest; beyond that, the client waits.
const HELD_BYTES_MAX: usize = 4096;
/// Interval between attempts to pass input to a guest that has not taken all of it, in milliseconds. QEMU does not
/// report when it reads: a serial line is that slow.
const AGAIN_MS: u64 = 2;
/// Time limit for a client to take output, in milliseconds. After that it is disconnected; it can attach again at the
/// same position.
const SEND_MS_MAX: u64 = 60_000;
/// Consoles are small and urgent: they go before pages, but after the control messages of moves.
const PRIORITY: i32 = 5;

/// The request of a daemon to the owner's daemon, in the session's header.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Call {
    vm: VmId,
    start: Start,
}

/// Attaches to the console of a VM, on any node.
pub(super) async fn open(
    daemon: &Arc<Daemon>,
    state: &ClusterState,
    vm: &Vm,
    start: Start,
) -> Result<Box<dyn Duplex>, ApiError> {
    reaches_hosts(daemon, "open the console of a VM")?;
    let call = Call { vm: vm.id, start };
    let node = place(vm);
    if node == daemon.identity.node() {
        let vms = daemon.vms().ok_or_else(starting)?;
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        let (input, output) = tokio::io::split(theirs);
        let serving = serve(daemon.clone(), call, input, output);
        vms.spawn(serving);
        return Ok(Box::new(ours));
    }
    let name = state.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone());
    let unreachable = |why: String| {
        ApiError::new(
            ErrorCode::NodeUnreachable,
            format!("the console of VM {} is on {name}, which does not respond: {why}", vm.spec.name),
        )
        .vm(&vm.spec.name)
        .node(&name)
        .todo(format!("for the remedy see `pollux vm why {}`", vm.spec.name))
    };
    let address = state.nodes.get(&node).ok_or_else(|| unreachable("the node is not in the cluster".into()))?.address;
    let header = record::encode(&call, Limit::Control).map_err(|error| ApiError::internal(error.to_string()))?;
    let to = To { node, address };
    let deadline = Duration::from_millis(OPEN_MS_MAX);
    let opened = daemon.endpoint.open(&to, method::CONSOLE, Bytes::from(header), PRIORITY, deadline).await;
    let (send, recv) = opened.map_err(|error: OpenError| unreachable(error.to_string()))?;
    Ok(Box::new(tokio::io::join(recv, send)))
}

/// Serves a console that another daemon asks for.
pub(super) async fn answer(daemon: Arc<Daemon>, header: &[u8], recv: RecvStream, send: SendStream) {
    match record::decode::<Call>(header, Limit::Control) {
        Ok(call) => serve(daemon, call, recv, send).await,
        Err(error) => tracing::warn!(%error, "another daemon sent a malformed request for a console"),
    }
}

/// The node whose daemon has the console: the owner, or the home of a VM that does not run.
fn place(vm: &Vm) -> pollux_state::id::NodeId {
    vm.phase.owner().map_or(vm.home, |owner| owner.node)
}

async fn serve(
    daemon: Arc<Daemon>,
    call: Call,
    input: impl AsyncRead + Unpin + Send,
    output: impl AsyncWrite + Unpin + Send,
) {
    let mut output = Output { frames: FramedWrite::new(output, console::codec()) };
    let ended = match daemon.vms().and_then(|vms| vms.console(call.vm)) {
        Some(port) => Serving::new(&daemon, call, port).serve(input, &mut output).await,
        None => Err(Ended::again("the VM is not on this node")),
    };
    let Err(Ended { over }) = ended;
    // A client that is gone gets no last message.
    if let Some(over) = over
        && output.say(over).await.is_ok()
    {
        let _ = SinkExt::<Bytes>::close(&mut output.frames).await;
    }
}

/// The end of a console, with the last message for the client.
struct Ended {
    over: Option<News>,
}

impl Ended {
    const GONE: Self = Self { over: None };

    fn again(why: impl Into<String>) -> Self {
        Self { over: Some(News::Over { again: true, why: why.into() }) }
    }

    fn for_good(why: impl Into<String>) -> Self {
        Self { over: Some(News::Over { again: false, why: why.into() }) }
    }
}

enum Never {}

struct Output<W> {
    frames: FramedWrite<W, tokio_util::codec::LengthDelimitedCodec>,
}

impl<W: AsyncWrite + Unpin> Output<W> {
    async fn say(&mut self, news: News) -> Result<(), Ended> {
        self.send(&Heard::News(news)).await
    }

    async fn send(&mut self, heard: &Heard) -> Result<(), Ended> {
        let frame = heard.encode().map_err(|_| Ended::GONE)?;
        match time::timeout(Duration::from_millis(SEND_MS_MAX), self.frames.send(frame)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(Ended::GONE),
        }
    }
}

struct Serving<'a> {
    daemon: &'a Daemon,
    vm: VmId,
    port: ConsolePort,
    /// Position of the next byte to send.
    next: u64,
    /// Input that has not reached the guest yet.
    held: Vec<u8>,
    /// The guest accepts input, but has not taken all of it.
    full: bool,
    /// The reason why the guest accepts no input, as last reported to the client.
    deaf: Option<&'static str>,
    others: u64,
}

impl<'a> Serving<'a> {
    fn new(daemon: &'a Daemon, call: Call, port: ConsolePort) -> Self {
        let next = match call.start {
            Start::At(place) => place,
            Start::Last(bytes) => port.log().end().saturating_sub(bytes),
        };
        Self { daemon, vm: call.vm, port, next, held: Vec::new(), full: false, deaf: None, others: 0 }
    }

    async fn serve(
        mut self,
        mut input: impl AsyncRead + Unpin,
        output: &mut Output<impl AsyncWrite + Unpin>,
    ) -> Result<Never, Ended> {
        let Some(_attached) = self.port.attach() else {
            return Err(Ended::for_good(format!("{CONSOLES_MAX} users are attached to this console already")));
        };
        let mut applied = self.daemon.consensus.watch();
        let mut attached = self.port.attached();
        let mut changes = self.port.changes();
        self.others = attached.borrow_and_update().saturating_sub(1);
        let node = self.daemon.identity.name().to_owned();
        output.say(News::Attached { node, others: self.others }).await?;
        let mut typed = vec![0; HELD_BYTES_MAX];
        loop {
            // Marked before the state is read, so that no change is missed between reading and waiting.
            changes.mark();
            let state = applied.borrow_and_update().state.clone();
            self.tell(output).await?;
            self.still_here(&state)?;
            self.pass_on(output).await?;
            let others = attached.borrow_and_update().saturating_sub(1);
            if others != self.others {
                self.others = others;
                output.say(News::Others { others }).await?;
            }
            let room = HELD_BYTES_MAX - self.held.len();
            tokio::select! {
                biased;
                Ok(()) = applied.changed() => {}
                lives = changes.changed() => if !lives {
                    return Err(Ended::again("the VM has left this node, or the node's daemon is ending"));
                },
                Ok(()) = attached.changed() => {}
                read = input.read(&mut typed[..room]), if room > 0 => match read {
                    Ok(count @ 1..) => self.held.extend_from_slice(&typed[..count]),
                    Ok(0) | Err(_) => return Err(Ended::GONE),
                },
                () = time::sleep(Duration::from_millis(AGAIN_MS)), if self.full => {}
            }
        }
    }

    /// Sends the guest's new output.
    async fn tell(&mut self, output: &mut Output<impl AsyncWrite + Unpin>) -> Result<(), Ended> {
        let log = self.port.log().since(self.next);
        let mut at = log.start;
        for bytes in log.bytes.chunks(OUTPUT_BYTES_MAX) {
            output.send(&Heard::Output { at, bytes: Bytes::copy_from_slice(bytes) }).await?;
            at += bytes.len() as u64;
        }
        self.next = at;
        Ok(())
    }

    fn still_here(&self, state: &ClusterState) -> Result<(), Ended> {
        let vm = state.vms.get(&self.vm).ok_or_else(|| Ended::for_good("the VM is deleted"))?;
        let node = place(vm);
        if node == self.daemon.identity.node() {
            return Ok(());
        }
        let name = state.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone());
        Err(Ended::again(format!("the VM is on {name} now")))
    }

    /// Passes input to the guest, as much as it accepts.
    async fn pass_on(&mut self, output: &mut Output<impl AsyncWrite + Unpin>) -> Result<(), Ended> {
        if self.held.is_empty() {
            return Ok(());
        }
        let Some(guest) = self.port.guest() else {
            self.full = false;
            // Input for a machine that is off does not wait for its next boot.
            let bytes = self.held.len() as u64;
            self.held.clear();
            output.say(News::Taken { bytes }).await?;
            return self.deaf("the VM is not running: input is lost", output).await;
        };
        let typed = guest.type_in(&self.held);
        self.full = typed == Typed::Full;
        match typed {
            Typed::Taken(count) => {
                self.deaf = None;
                self.held.drain(..count);
                self.full = !self.held.is_empty();
                output.say(News::Taken { bytes: count as u64 }).await
            }
            Typed::Full => Ok(()),
            Typed::Shut => self.deaf("the guest is paused: input waits", output).await,
        }
    }

    async fn deaf(&mut self, why: &'static str, output: &mut Output<impl AsyncWrite + Unpin>) -> Result<(), Ended> {
        if self.deaf.replace(why) == Some(why) {
            return Ok(());
        }
        output.say(News::Deaf { why: why.to_owned() }).await
    }
}
