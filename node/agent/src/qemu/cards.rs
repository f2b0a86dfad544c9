//! The network cards of a guest: for each a port, which moves its frames between QEMU and a TAP, through a gate and the
//! kernel's fence.
//!
//! Made with the machine, or plugged in later; their gates are closed then. They end with the machine.

use std::{sync::Mutex as StdMutex, time::Duration};

use futures::stream::{FuturesUnordered, StreamExt};
use pollux_hooks::protections::{self, Protection};
use pollux_net::{Counters, Expired, Fence, GateError, Port, PortConfig, PortHandle, Tap, Wire, rtnl, tap_name};
use pollux_qemu::NicFd;
use pollux_replication::GuestError;
use pollux_state::{
    id::{Generation, MacAddr, VmId},
    limits::FENCE_MS,
    vm::Nic,
};
use tokio::{
    sync::{Mutex, RwLock, watch},
    time::Instant,
};

use super::{Maker, drives::locked, failed};

/// A network card's address and its port.
pub(super) type NicPort = (MacAddr, PortHandle);

/// See the module's text.
pub(super) struct Cards {
    /// The VM's name, for messages.
    vm: String,
    /// Locked for writing while cards come and go.
    ports: RwLock<Vec<NicPort>>,
    /// Changes only while `ports` is locked for reading.
    /// Lock order: `ports`, then this.
    told: StdMutex<Told>,
}

/// The orders to all cards so far, for one that comes later.
#[derive(Clone, Copy, Default)]
struct Told {
    /// The generation, and the time for which a renewal of the fence lasts, if they have changed.
    advanced: Option<(Generation, Duration)>,
    /// The number of the secondary for which frames are held, and the current epoch.
    held: Option<(u64, u64)>,
}

impl Cards {
    pub(super) fn new(vm: &str, ports: Vec<NicPort>) -> Self {
        Self { vm: vm.to_owned(), ports: RwLock::new(ports), told: StdMutex::default() }
    }

    /// Tells the fence of every NIC that `question` is about to be asked.
    pub(super) fn note(&self, question: u32) {
        let Ok(ports) = self.ports.try_read() else { return };
        ports.iter().for_each(|(_, port)| port.note(question));
    }

    /// Applies an operation to the fence of every NIC; `false`: one has expired. While
    /// the guest is being ended there are none.
    pub(super) fn each_fence(&self, what: &str, done: impl Fn(&PortHandle) -> Result<(), Expired>) -> bool {
        self.ports.try_read().map_or(true, |ports| self.fences(&ports, what, done))
    }

    /// The same, after a card that comes or goes now.
    pub(super) async fn every_fence(&self, what: &str, done: impl Fn(&PortHandle) -> Result<(), Expired>) -> bool {
        self.fences(&self.ports.read().await, what, done)
    }

    fn fences(&self, ports: &[NicPort], what: &str, done: impl Fn(&PortHandle) -> Result<(), Expired>) -> bool {
        let mut all = true;
        for (mac, port) in ports {
            let Err(error) = done(port) else { continue };
            all = false;
            tracing::debug!(vm = self.vm, %mac, %error, "cannot {what}");
        }
        all
    }

    /// Opens the gates for a guest that is about to run under `generation`.
    pub(super) async fn open(&self, generation: Generation) -> Result<(), GuestError> {
        let ports = self.ports.read().await;
        for (_, port) in &*ports {
            match port.runs_under(generation).await {
                Ok(()) => port.open_gate(generation).await.map_err(failed("a network card's gate"))?,
                // A port that has ended sends nothing; the guest continues without that card.
                Err(end) => tracing::error!(vm = self.vm, %end, "a network card is gone"),
            }
        }
        Ok(())
    }

    /// The right to run the guest continues under `generation`; from here on each renewal of the fence lasts for `time`.
    pub(super) async fn advance(&self, generation: Generation, time: Duration) -> Result<(), GuestError> {
        let ports = self.ports.read().await;
        locked(&self.told).advanced = Some((generation, time));
        for (_, port) in &*ports {
            match port.advance(generation).await {
                Ok(()) | Err(GateError::Ended(_)) => {}
                Err(error) => return Err(failed("a network card's gate")(error)),
            }
            port.fence_for(fence_time(time));
        }
        Ok(())
    }

    /// Closes the gates of a guest that has not run.
    pub(super) async fn close(&self) {
        let ports = self.ports.read().await;
        for (_, port) in &*ports {
            port.close_gate().await;
        }
    }

    /// Closes the gates of a guest that was just paused, after the frames that QEMU has sent before.
    pub(super) async fn drain_and_close(&self) {
        let ports = self.ports.read().await;
        for (_, port) in &*ports {
            if let Err(end) = port.drained().await {
                tracing::error!(vm = self.vm, %end, "a network card is gone");
            }
            port.close_gate().await;
        }
    }

    /// Closes the gates so that no resume opens them again, not even one that is still in the worker's queue.
    pub(super) async fn close_for_good(&self) {
        let ports = self.ports.read().await;
        for (_, port) in &*ports {
            port.fence(Generation(u64::MAX)).await;
        }
    }

    /// Holds all frames from here on, until the `number`th secondary has the guest's state from after them.
    pub(super) async fn hold(&self, number: u64) {
        if protections::is_off(Protection::HeldOutput) {
            return;
        }
        let ports = self.ports.read().await;
        locked(&self.told).held = Some((number, 1));
        for (_, port) in &*ports {
            // A port that has ended sends nothing; the guest continues without that card.
            let _ = port.hold(number, 1).await;
        }
    }

    /// Ends an epoch of a halted guest: its frames until now belong to that.
    pub(super) async fn seal(&self) {
        let ports = self.ports.read().await;
        locked(&self.told).held.iter_mut().for_each(|(_, epoch)| *epoch += 1);
        for (_, port) in &*ports {
            let _ = port.seal().await;
        }
    }

    /// Lets out the frames of all epochs up to `epoch`. Returns the time for which the oldest of them was held.
    pub(super) async fn release(&self, epoch: u64) -> Option<Duration> {
        let mut waited = None;
        let ports = self.ports.read().await;
        for (_, port) in &*ports {
            waited = waited.max(port.release(epoch).await);
        }
        waited
    }

    /// Lets out all frames that are held for secondaries up to the `number`th.
    pub(super) async fn let_go(&self, number: u64) {
        let ports = self.ports.read().await;
        locked(&self.told).held.take_if(|(held_for, _)| *held_for <= number);
        for (_, port) in &*ports {
            port.let_go(number).await;
        }
    }

    /// The size of the held frames of each card, in bytes, as a watch.
    pub(super) async fn held(&self) -> Vec<watch::Receiver<u64>> {
        self.ports.read().await.iter().map(|(_, port)| port.held()).collect()
    }

    /// The size of all held frames, in bytes. `None`: the guest is being ended, and holds nothing.
    pub(super) fn held_bytes(&self) -> Option<u64> {
        let ports = self.ports.try_read().ok()?;
        Some(ports.iter().map(|(_, port)| *port.held().borrow()).sum())
    }

    /// The number of frames that ever left.
    pub(super) async fn frames_out(&self) -> u64 {
        self.ports.read().await.iter().map(|(_, port)| port.frames_out()).sum()
    }

    pub(super) async fn counters(&self) -> Counters {
        let mut frames = Counters::default();
        self.ports.read().await.iter().for_each(|(_, port)| frames += port.counters());
        frames
    }

    /// True while a bridge does not pass the frames of a card yet.
    pub(super) async fn are_held_back(&self) -> bool {
        let queries: Vec<_> = self.ports.read().await.iter().map(|(_, port)| port.is_held_back()).collect();
        futures::future::join_all(queries).await.contains(&true)
    }

    pub(super) async fn announce(&self) {
        let ports = self.ports.read().await;
        for (mac, port) in &*ports {
            if let Err(error) = port.announce(*mac).await {
                tracing::warn!(%mac, %error, "the guest's network card could not be announced");
            }
        }
    }

    /// Waits until a frame has left. Never returns if there is no card.
    pub(super) async fn heard(&self) -> Instant {
        let heard: Vec<_> = self.ports.read().await.iter().map(|(_, port)| port.heard()).collect();
        let mut heard: FuturesUnordered<_> = heard.into_iter().collect();
        while let Some(first) = heard.next().await {
            if let Some(first) = first {
                return first;
            }
        }
        std::future::pending().await
    }

    /// Cards that pass no frames regardless of their gate, each with the reason, for people.
    pub(super) fn troubles(&self) -> Vec<(MacAddr, String)> {
        // While the guest is being ended there are none.
        let Ok(ports) = self.ports.try_read() else { return Vec::new() };
        ports.iter().filter_map(|(mac, port)| Some((*mac, port.trouble()?))).collect()
    }

    pub(super) async fn has(&self, mac: MacAddr) -> bool {
        self.ports.read().await.iter().any(|(its, _)| *its == mac)
    }

    /// Adds a card with a closed gate. Whoever closes all gates closes this one, too, and its frames are held as those of the others are.
    pub(super) async fn add(&self, (mac, port): NicPort) {
        let mut ports = self.ports.write().await;
        let Told { advanced, held } = *locked(&self.told);
        if let Some((_, time)) = advanced {
            port.fence_for(fence_time(time));
        }
        if let Some((number, epoch)) = held {
            // A port that has ended sends nothing.
            let _ = port.hold(number, epoch).await;
        }
        ports.push((mac, port));
    }

    /// Opens the gate of a card that was added while the guest runs under `generation`.
    pub(super) async fn open_one(&self, mac: MacAddr, generation: Generation) -> Result<(), GuestError> {
        let ports = self.ports.read().await;
        // Its pair may have changed since.
        let generation = locked(&self.told).advanced.map_or(generation, |(now, _)| now.max(generation));
        for (_, port) in ports.iter().filter(|(its, _)| *its == mac) {
            port.advance(generation).await.map_err(failed("a network card's gate"))?;
        }
        Ok(())
    }

    /// Ends a card. Its frames are then part of those that are `gone`.
    pub(super) async fn remove(&self, mac: MacAddr, gone: &Mutex<Counters>) {
        let mut gone = gone.lock().await;
        let mut ports = self.ports.write().await;
        let (mut own, others) = std::mem::take(&mut *ports).into_iter().partition(|(its, _)| *its == mac);
        *ports = others;
        drop(ports);
        *gone += end_ports(&mut own).await;
    }

    /// Ends all cards, in the same way.
    pub(super) async fn end(&self, gone: &Mutex<Counters>) {
        let mut gone = gone.lock().await;
        let mut ports = self.ports.write().await;
        *gone += end_ports(&mut ports).await;
    }
}

impl Maker {
    /// Makes a network card for a machine that runs under `generation`. Its gate is closed.
    pub(super) async fn card(
        &self,
        vm: VmId,
        generation: Generation,
        (nic, at): (&Nic, usize),
        offloads: bool,
    ) -> Result<(NicPort, NicFd), GuestError> {
        let number = u8::try_from(at).map_err(failed("a network card's number"))?;
        let (wire, card) = card((nic, at), offloads).await?;
        let name = tap_name(vm, number).map_err(failed("a network card"))?;
        let (bridge, mtu, vlans) = (nic.bridge.clone(), nic.mtu, crate::fitness::vlans(nic));
        let tap =
            rtnl::run(move || Tap::open_in(&name, &bridge, mtu, vlans)).await.map_err(failed("a network card"))?;
        let fence =
            Fence::raise(&tap, fence_time(Duration::from_millis(FENCE_MS))).await.map_err(failed("a network card"))?;
        let config = PortConfig { vm, nic: number, runs_under: generation };
        Ok(((nic.mac, Port::start(config, wire, tap, Some(fence), &self.tasks)), card))
    }
}

/// The time for which the kernel lets frames pass, once it may.
fn fence_time(time: Duration) -> Duration {
    if protections::is_off(Protection::Fence) { Duration::from_secs(86_400) } else { time }
}

/// A network card, and the wire that its frames go through.
pub(super) async fn card((nic, at): (&Nic, usize), offloads: bool) -> Result<(Wire, NicFd), GuestError> {
    let mtu = nic.told_mtu().map(u16::try_from).transpose().map_err(failed("a network card's MTU"))?;
    let (wire, tap) = Wire::open(offloads).await.map_err(failed("a network card"))?;
    Ok((wire, NicFd { at, mac: nic.mac.to_string(), tap, mtu }))
}

/// Ends network cards; when this returns, their TAPs are gone.
pub(super) async fn end_ports(ports: &mut Vec<NicPort>) -> Counters {
    let mut frames = Counters::default();
    for (mac, port) in ports.drain(..) {
        let counters = port.stop().await;
        tracing::info!(%mac, refused = counters.refused(), ?counters, "a network card is gone");
        frames += counters;
    }
    frames
}
