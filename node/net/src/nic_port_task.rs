//! A port: the task that forwards the frames of one NIC of one QEMU process.
//!
//! The VM's actor starts it, holds its [`NicPortHandle`] and stops it. The task owns the wire, the TAP and the gate.
//! Commands arrive in one bounded mailbox, which it checks before any frame; each is answered once it has taken effect.
//!
//! ```text
//!   start --> frames flow, as far as the gate lets them --+--> stop(), or the last handle is dropped
//!                                                         '--> QEMU closed its end
//! ```
//!
//! Either way, the TAP is gone before [`NicPortHandle::wait_stopped`] returns. A TAP that someone else deletes is
//! recreated ([`crate::tap_monitor`]), and the port continues.
//!
//! Do not confuse two generations (see [`crate::NicGenerationGate`]): the one *at which QEMU runs*
//! ([`NicPortConfig::generation`], [`NicPortHandle::set_generation`]), and the *committed* one
//! ([`NicPortHandle::open_gate`]).

use std::{io, os::fd::OwnedFd, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pollux_wire::id::{Generation, MacAddr, VmId};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep_until},
};
use tokio_util::task::TaskTracker;
use tracing::Instrument as _;

use crate::{
    bandwidth_limit::NicBandwidthLimit,
    fence::KernelNicFence,
    frame_counters::FrameCounters,
    frame_forwarder::FrameForwarder,
    gate::{FrameGateOpenError, FrameGateRefusal},
    inner_macs::InnerMacs,
    parked_descriptors::ParkedDescriptors,
    port_guard::PortGuard,
    qemu_tap_wire::NicPortQemuEndpoint,
    rtnl_lock_offload,
    tap::Tap,
    tap_monitor::{TapHealthCheckResult, TapMonitor},
};

/// Commands that wait for the port's task. One actor sends them, nearly always one at a time.
const COMMANDS_MAX: usize = 16;

/// The NIC that a port serves.
#[derive(Debug, Clone)]
pub struct NicPortConfig {
    pub vm: VmId,
    /// Its number in the VM, from 0.
    pub nic: u8,
    /// The generation under which its QEMU runs, or will run once it is continued.
    pub generation: Generation,
    pub mac: MacAddr,
    /// A port has its guard from the start, so its gate never opens without one (safety rule 40).
    pub guard: PortGuard,
}

/// The reason why a port ended.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NicPortExitReason {
    /// It was asked to, or nobody holds its handle any more.
    #[error("the port was stopped")]
    Stopped,
    /// QEMU closed its end, most likely by exiting.
    #[error("QEMU closed the NIC's wire")]
    QemuClosed,
    /// The wire failed otherwise.
    #[error("the NIC's wire failed")]
    Socket { source: Arc<io::Error> },
    /// The task was dropped with its runtime, or panicked.
    #[error("the port's task ended unexpectedly")]
    Lost,
}

/// The gate was not opened.
#[derive(Debug, thiserror::Error)]
pub enum PortGateOpenError {
    /// The gate refused.
    #[error(transparent)]
    Refused(#[from] FrameGateOpenError),
    /// There is no port any more.
    #[error("the port has stopped")]
    Ended(#[source] NicPortExitReason),
}

/// Nothing was announced.
#[derive(Debug, thiserror::Error)]
pub enum RarpAnnounceError {
    /// Only the owner may announce the guest.
    #[error("the announcement was refused; open the gate first")]
    Refused(#[source] FrameGateRefusal),
    /// There is no port any more.
    #[error("the port has stopped")]
    Ended(#[source] NicPortExitReason),
}

/// The result of [`NicPortHandle::drain`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NicPortDrainResult {
    /// Frames that were still on the wire. Each went through the gate.
    pub frames: u64,
    /// The wire is empty. False only when QEMU emitted faster than it was read, which one that is stopped does not do.
    pub complete: bool,
}

/// Runs on the port's task, between frames. An error ends the port.
type NicPortCommand = Box<dyn FnOnce(&mut NicPortTask) -> Result<(), NicPortExitReason> + Send>;

/// The task that forwards one NIC's frames.
pub struct NicPortTask {
    forwarder: FrameForwarder,
    monitor: TapMonitor,
    commands: mpsc::Receiver<NicPortCommand>,
    published: Arc<Mutex<FrameCounters>>,
    first_frame: watch::Sender<Option<Instant>>,
    held: watch::Sender<u64>,
    parked: Option<ParkedDescriptors>,
}

/// Controls a port, for the VM's actor. Dropping it ends the port.
#[derive(Debug)]
pub struct NicPortHandle {
    commands: mpsc::Sender<NicPortCommand>,
    published: Arc<Mutex<FrameCounters>>,
    first_frame: watch::Receiver<Option<Instant>>,
    held: watch::Receiver<u64>,
    tap_name: String,
    fence: Option<KernelNicFence>,
    guard: PortGuard,
    inner_macs: InnerMacs,
    problem: watch::Receiver<Option<String>>,
    end: watch::Receiver<Option<NicPortExitReason>>,
}

impl NicPortTask {
    /// Starts the task of one NIC on `tasks`, with its gate closed. Without a `fence` a daemon that slept sends frames
    /// when it wakes: only tests omit it, to show why it is necessary.
    pub fn start(
        config: NicPortConfig,
        wire: NicPortQemuEndpoint,
        tap: Tap,
        fence: Option<KernelNicFence>,
        tasks: &TaskTracker,
    ) -> NicPortHandle {
        let span = tracing::info_span!("port", vm = %config.vm, nic = config.nic, tap = tap.name());
        let published = Arc::new(Mutex::new(FrameCounters::default()));
        let (commands_tx, commands_rx) = mpsc::channel(COMMANDS_MAX);
        let (end_tx, end_rx) = watch::channel(None);
        let (first_frame_tx, first_frame_rx) = watch::channel(None);
        let (held_tx, held_rx) = watch::channel(0);
        let tap_name = tap.name().to_owned();
        let (monitor, problem) = TapMonitor::new(fence.clone());
        let guard = config.guard.clone();
        let inner_macs = InnerMacs::default();

        let port = Self {
            forwarder: FrameForwarder::new(wire, tap, config, inner_macs.clone()),
            monitor,
            commands: commands_rx,
            published: Arc::clone(&published),
            first_frame: first_frame_tx,
            held: held_tx,
            parked: None,
        };
        let task = async move {
            // This drops the port, so the TAP is gone before anyone learns of the end.
            let end = port.run().await;
            tracing::debug!(%end, "ended");
            end_tx.send_replace(Some(end));
        };
        tasks.spawn(task.instrument(span));

        NicPortHandle {
            commands: commands_tx,
            published,
            first_frame: first_frame_rx,
            held: held_rx,
            tap_name,
            fence,
            guard,
            inner_macs,
            problem,
            end: end_rx,
        }
    }

    async fn run(mut self) -> NicPortExitReason {
        loop {
            let handled = match self.next().await {
                NicPortWakeup::HandleDropped => Err(NicPortExitReason::Stopped),
                NicPortWakeup::Command(command) => command(&mut self),
                NicPortWakeup::Frames => self.forwarder.forward(),
                NicPortWakeup::Checked(check) => {
                    self.forwarder.counters.lost_out += self.forwarder.wire.take_dropped();
                    self.monitor.apply(*check, &mut self.forwarder).await;
                    Ok(())
                }
            };
            if let Err(end) = handled {
                self.close().await;
                return end;
            }
            self.publish();
        }
    }

    /// Publishes the last counters, and deletes the TAP.
    async fn close(mut self) {
        let check = self.monitor.finish().await;
        rtnl_lock_offload::run(move || {
            self.forwarder.update(Tap::status(self.forwarder.tap.name()));
            self.publish();
            // Closing a TAP takes the RTNL lock, and the check may hold a replacement TAP.
            drop((check, self));
        })
        .await;
    }

    /// Waits until there is something to do. Commands come before frames.
    async fn next(&mut self) -> NicPortWakeup {
        let announce_at = self.forwarder.announcement_due();
        let retry_at = self.forwarder.retry_at();
        tokio::select! {
            biased;
            command = self.commands.recv() => return match command {
                Some(command) => NicPortWakeup::Command(command),
                None => NicPortWakeup::HandleDropped,
            },
            () = sleep_until(announce_at.unwrap_or_else(Instant::now)), if announce_at.is_some() => {
                if let Err(reason) = self.forwarder.announce_due() {
                    tracing::debug!(%reason, "the rest of the announcement is not sent");
                }
                // Its next frames depend on whether the bridge blocks the port.
                self.monitor.check_now();
            }
            check = self.monitor.next_check(&self.forwarder) => return NicPortWakeup::Checked(Box::new(check)),
            // The read or write that follows will hit and classify any error.
            _ = self.forwarder.wire.readable() => {}
            _ = self.forwarder.tap.readable(), if self.forwarder.accepts_inbound() => {}
            () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {}
        }
        NicPortWakeup::Frames
    }

    /// Updates what the handle reads. Watchers wake only on a change, because this runs after every turn.
    fn publish(&self) {
        *self.published.lock() = self.forwarder.counters;
        let held = self.forwarder.held_bytes();
        self.held.send_if_modified(|known| std::mem::replace(known, held) != held);
        if self.forwarder.counters.frames_out > 0 {
            self.first_frame.send_if_modified(|first_frame| {
                if first_frame.is_some() {
                    return false;
                }
                *first_frame = Some(Instant::now());
                true
            });
        }
    }
}

/// The reason why the port's task wakes up.
enum NicPortWakeup {
    Command(NicPortCommand),
    HandleDropped,
    /// There may be frames to move.
    Frames,
    /// The TAP has been checked.
    Checked(Box<TapHealthCheckResult>),
}

impl NicPortHandle {
    /// Lets frames pass whose QEMU runs under `generation`, which the caller knows to be committed.
    ///
    /// # Errors
    /// A higher generation was seen, or the port has ended.
    pub async fn open_gate(&self, generation: Generation) -> Result<(), PortGateOpenError> {
        let opened =
            self.request(move |forwarder| forwarder.gate.open(generation)).await.map_err(PortGateOpenError::Ended)?;
        Ok(opened?)
    }

    /// Closes the gate, and returns once no frame is in flight: nothing leaves until it is reopened. A stopped port
    /// counts as closed.
    ///
    /// The gate may close even if this is cancelled.
    pub async fn close_gate(&self) {
        // Either outcome is fine: a stopped port has no TAP.
        drop(self.request(|forwarder| forwarder.gate.close()).await);
        self.lock_fence();
    }

    /// Records that `generation` was committed, for any owner: the gate closes if open at a lower one, and never opens
    /// at one again. A barrier like [`NicPortHandle::close_gate`].
    pub async fn record_committed_generation(&self, generation: Generation) {
        drop(self.request(move |forwarder| forwarder.gate.record_committed_generation(generation)).await);
        // A gate that is still open is the owner's; its next `renew` then fails, and ownership is confirmed again.
        self.lock_fence();
    }

    /// The port's fence, for callers that must reach it without this handle. `None`: it was started without one.
    #[must_use]
    pub fn kernel_fence(&self) -> Option<KernelNicFence> {
        self.fence.clone()
    }

    /// The port's guard.
    #[must_use]
    pub const fn guard(&self) -> &PortGuard {
        &self.guard
    }

    /// The MAC addresses behind its NIC.
    #[must_use]
    pub const fn inner_macs(&self) -> &InnerMacs {
        &self.inner_macs
    }

    /// Returns a socket for another process, which must never read it. If this process dies, the TAP and the wire
    /// close with that socket, instead of delaying its exit. Nobody writes to them meanwhile.
    ///
    /// # Errors
    /// The kernel refuses, or the port has ended.
    pub async fn defer_close(&self) -> io::Result<OwnedFd> {
        let (reply, response) = oneshot::channel();
        let command: NicPortCommand = Box::new(move |port| {
            let parked = ParkedDescriptors::new([port.forwarder.tap.fd(), port.forwarder.wire.fd()]);
            drop(reply.send(parked.and_then(|parked| port.parked.insert(parked).share())));
            Ok(())
        });
        // A port that has ended drops the command, and with it the sender of the reply.
        drop(self.commands.send(command).await);
        response.await.map_err(io::Error::other)?
    }

    /// Tells whether the bridge still blocks all traffic of this port.
    pub fn is_blocked(&self) -> impl Future<Output = bool> + use<> {
        let tap = self.tap_name.clone();
        rtnl_lock_offload::run(move || Tap::status(&tap).blocked)
    }

    fn lock_fence(&self) {
        if let Some(fence) = &self.fence {
            fence.lock();
        }
    }

    /// Sets the generation at which QEMU runs. Call after the commit and before resuming. Earlier frames are drained
    /// first, and checked with the old generation.
    ///
    /// # Errors
    /// The port has stopped.
    pub async fn set_generation(&self, generation: Generation) -> Result<(), NicPortExitReason> {
        self.try_request(move |forwarder| forwarder.restamp(generation)).await
    }

    /// Reads the wire until it is empty. After QEMU has answered `stop` this makes everything it emitted so far count
    /// as emitted before.
    ///
    /// # Errors
    /// The port has ended.
    pub async fn drain(&self) -> Result<NicPortDrainResult, NicPortExitReason> {
        self.try_request(FrameForwarder::drain).await
    }

    /// Tells the network that the NIC and the addresses behind it are here now: three times within 200 ms, as far as
    /// the gate stays open. Returns when the first frames are out.
    ///
    /// # Errors
    /// The gate is not open for this port's QEMU, or the port has ended.
    pub async fn announce(&self) -> Result<(), RarpAnnounceError> {
        let announced = self
            .request(move |forwarder| forwarder.announce(Instant::now()))
            .await
            .map_err(RarpAnnounceError::Ended)?;
        announced.map_err(RarpAnnounceError::Refused)
    }

    /// Advances a running guest to the committed `generation`, without losing a frame.
    ///
    /// # Errors
    /// A higher generation was seen, or the port has stopped.
    pub async fn advance_generation(&self, generation: Generation) -> Result<(), PortGateOpenError> {
        let advanced =
            self.request(move |forwarder| forwarder.advance(generation)).await.map_err(PortGateOpenError::Ended)?;
        Ok(advanced?)
    }

    /// Starts holding the guest's frames by epoch, for the `number`th secondary; `epoch` is the current one.
    ///
    /// # Errors
    /// The port has stopped.
    pub async fn hold_output(&self, number: u64, epoch: u64) -> Result<(), NicPortExitReason> {
        self.request(move |forwarder| forwarder.hold(number, epoch)).await
    }

    /// Ends an epoch, while QEMU is stopped: everything it has sent belongs to it. Its number, from 1.
    ///
    /// # Errors
    /// The port has ended.
    pub async fn end_epoch(&self) -> Result<u64, NicPortExitReason> {
        self.try_request(FrameForwarder::seal).await
    }

    /// Releases the frames of all epochs up to `epoch`, and returns how long the oldest was held. A stopped port holds
    /// nothing.
    pub async fn release_output(&self, epoch: u64) -> Option<Duration> {
        self.request(move |forwarder| forwarder.release(epoch)).await.ok().flatten()
    }

    /// Releases all frames and stops holding, unless they are now held for a later secondary than the `number`th.
    pub async fn stop_holding(&self, number: u64) {
        drop(self.request(move |forwarder| forwarder.stop_holding(number)).await);
    }

    /// Subjects its frames to this limit. A stopped port has no frames.
    pub async fn share_limit(&self, limit: NicBandwidthLimit) {
        drop(self.request(move |forwarder| forwarder.limit = limit).await);
    }

    /// Size of all that is held, in bytes.
    #[must_use]
    pub fn held(&self) -> watch::Receiver<u64> {
        self.held.clone()
    }

    /// Revokes the kernel's current permission, and all requests but `keep`. Later permissions last for `time`.
    pub fn reset_fence(&self, time: Duration, keep: Option<u32>) {
        if let Some(fence) = &self.fence {
            fence.reset(time, keep);
        }
    }

    /// The counters as of the last frames moved. Drops in the kernel are added once a second.
    #[must_use]
    pub fn counters(&self) -> FrameCounters {
        *self.published.lock()
    }

    /// Frames of the guest that were written to the TAP, as of the last ones moved.
    #[must_use]
    pub fn frames_out(&self) -> u64 {
        self.counters().frames_out
    }

    /// Why this port passes nothing even with an open gate: it has stopped, or its TAP is on no bridge and cannot be
    /// attached.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let end = self.end.borrow().as_ref().map(NicPortExitReason::to_string);
        end.or_else(|| self.problem.borrow().clone())
    }

    /// Waits until the guest's first frame has left, and returns when that was. `None` if the port stopped first.
    pub fn first_frame(&self) -> impl Future<Output = Option<Instant>> + Send + use<> {
        let mut first_frame = self.first_frame.clone();
        async move {
            let left_at = first_frame.wait_for(Option::is_some).await.ok()?;
            *left_at
        }
    }

    /// Waits until the port has ended and its TAP is gone, and says why.
    pub async fn wait_stopped(&self) -> NicPortExitReason {
        let mut end = self.end.clone();
        match end.wait_for(Option::is_some).await {
            Ok(end) => end.clone().unwrap_or(NicPortExitReason::Lost),
            Err(_) => NicPortExitReason::Lost,
        }
    }

    /// Stops the port, and returns the final counters once its TAP is gone.
    pub async fn stop(self) -> FrameCounters {
        let stop: NicPortCommand = Box::new(|_| Err(NicPortExitReason::Stopped));
        // A port that no longer takes commands has ended already.
        drop(self.commands.send(stop).await);
        self.wait_stopped().await;
        self.counters()
    }

    /// Runs `action` on the port's task, even if the caller stops waiting for the result.
    async fn request<T: Send + 'static>(
        &self,
        action: impl FnOnce(&mut FrameForwarder) -> T + Send + 'static,
    ) -> Result<T, NicPortExitReason> {
        self.try_request(move |forwarder| Ok(action(forwarder))).await
    }

    /// Like [`Self::request`], for an action whose error ends the port.
    async fn try_request<T: Send + 'static>(
        &self,
        action: impl FnOnce(&mut FrameForwarder) -> Result<T, NicPortExitReason> + Send + 'static,
    ) -> Result<T, NicPortExitReason> {
        let (reply, response) = oneshot::channel();
        let command: NicPortCommand = Box::new(move |port| {
            let result = action(&mut port.forwarder)?;
            // Publish the counters before replying, so that the caller can rely on them.
            port.publish();
            drop(reply.send(result));
            Ok(())
        });

        if self.commands.send(command).await.is_ok()
            && let Ok(reply) = response.await
        {
            return Ok(reply);
        }
        // No reply means that the port is ending, possibly because of this action.
        Err(self.wait_stopped().await)
    }
}
