//! Machines without a processor: a guest is some memory, a serial console that answers in capitals, and a power button.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_agent::{
    host::{Disks, Guest, GuestEvent, Host, Left, Order, Origin, PlugError, ResumeError, Typed},
    platform::{LeftGuests, Platform},
};
use pollux_api::Obstacle;
use pollux_memory::{GuestMemory, PageSet};
use pollux_replication::{
    ConsoleLog, GuestError, GuestState, Memory,
    readers::{Reader, Readers},
};
use pollux_state::{
    id::{Generation, VmId, VolumeId},
    node::Facts,
    vm::{Device, VmSpec},
};
use tokio::sync::{mpsc, watch};

/// Maximum time for a guest to let go of a device.
const LET_GO_MAX: Duration = Duration::from_secs(8);

/// Unusual behaviour of machines.
#[derive(Debug, Clone, Default)]
pub(crate) struct Rules {
    /// Nodes on which none starts, with the reason.
    pub(crate) broken: BTreeMap<String, String>,
    /// Things that nodes lack for any machine, as they say when they are asked.
    pub(crate) lacks: BTreeMap<String, Vec<Obstacle>>,
    /// Guests do not react to their power button.
    pub(crate) deaf: bool,
    /// Guests hang when they are to shut down, and their watchdogs expire.
    pub(crate) hang: bool,
    /// The memory of hosts that have less than this one, in MiB, as their daemons find it when they start.
    pub(crate) memory_mib: BTreeMap<String, u64>,
    /// Guests stand still, because this volume does not take their writes, for this reason.
    pub(crate) trouble: Option<(VolumeId, String)>,
    /// Moves stop where they would read the guest's memory.
    pub(crate) slow: bool,
    /// Guests do not let go of devices.
    pub(crate) clings: bool,
    /// The number of times that they were asked to.
    pub(crate) unplugged: u32,
    /// Sizes of disks that guests were told while they ran, in bytes.
    pub(crate) grown: Vec<u64>,
    /// The boots of each guest, by the name of its VM. One that moves does not.
    pub(crate) boots: BTreeMap<String, u32>,
    /// No host says whether it could run this VM.
    pub(crate) mute: Option<String>,
    /// VMs about which hosts were asked that, and when.
    pub(crate) asked: Vec<(String, Instant)>,
    /// Daemons can leave their guests to the next one.
    pub(crate) leaves: bool,
    /// The number of guests that were left so.
    pub(crate) kept: u32,
    /// The node on which an earlier daemon left the guest of a VM, for as long as that is kept.
    pub(crate) left: Option<(String, VmId)>,
}

/// The machines of a cluster's hosts, as the test sees them.
#[derive(Clone)]
pub(crate) struct Stage {
    rules: watch::Sender<Rules>,
}

impl Stage {
    pub(crate) fn new() -> Self {
        Self { rules: watch::Sender::new(Rules::default()) }
    }

    pub(crate) fn rules(&self) -> Rules {
        self.rules.borrow().clone()
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut Rules)) {
        self.rules.send_modify(change);
    }

    /// The machines of the host `node`.
    pub(crate) fn host(&self, node: &str) -> Arc<dyn Platform> {
        Arc::new(Machines { node: node.to_owned(), stage: self.clone(), disks: OnceLock::new() })
    }
}

struct Machines {
    node: String,
    stage: Stage,
    disks: OnceLock<Arc<dyn Disks>>,
}

#[async_trait]
impl Host for Machines {
    async fn launch(&self, order: Order) -> Result<Arc<dyn Guest>, GuestError> {
        let broken = self.stage.rules.borrow().broken.get(&self.node).cloned();
        if let Some(why) = broken {
            return Err(GuestError(why));
        }
        let memory = GuestMemory::create(&order.spec.name, order.spec.memory_mib << 20)
            .map_err(|error| GuestError(error.to_string()))?;
        if order.from == Origin::Nothing {
            memory.write_page(0, &[1; 4096]);
            self.stage.change(|rules| *rules.boots.entry(order.spec.name.clone()).or_default() += 1);
        }
        Ok(Arc::new(Machine {
            stage: self.stage.clone(),
            disks: self.disks.get().cloned(),
            memory: Arc::new(memory),
            events: order.events,
            runs: AtomicBool::new(false),
            console: Mutex::default(),
            written: watch::Sender::new(0),
        }))
    }

    fn left(&self, vm: VmId) -> Option<Left> {
        let left = self.stage.rules.borrow().left.clone()?;
        let it = Left { generation: Generation(1), log: ConsoleLog::default(), held: Vec::new(), since: None };
        (left == (self.node.clone(), vm)).then_some(it)
    }

    async fn forget(&self, vm: VmId) {
        self.stage.change(|rules| drop(rules.left.take_if(|left| *left == (self.node.clone(), vm))));
    }
}

#[async_trait]
impl Platform for Machines {
    async fn examine(&self, facts: Facts) -> Facts {
        let memory_mib = self.stage.rules.borrow().memory_mib.get(&self.node).copied().unwrap_or(facts.memory_mib);
        Facts { qemu: "QEMU emulator version 10.0.2".into(), accelerator: "tcg".into(), memory_mib, ..facts }
    }

    /// Names only what a node lacks: a broken one shows when a machine is started.
    async fn obstacles(&self, spec: &VmSpec) -> Vec<Obstacle> {
        self.stage.change(|rules| rules.asked.push((spec.name.clone(), Instant::now())));
        // The sender lives as long as this.
        let _ = self.stage.rules.subscribe().wait_for(|rules| rules.mute.as_ref() != Some(&spec.name)).await;
        self.stage.rules.borrow().lacks.get(&self.node).cloned().unwrap_or_default()
    }

    /// A guest writes nothing to its disks, and sees their sizes.
    fn use_disks(&self, disks: Arc<dyn Disks>) {
        assert!(self.disks.set(disks).is_ok(), "a daemon says so once");
    }

    async fn leave_guests_in(&self, _: LeftGuests) -> io::Result<()> {
        Ok(())
    }

    fn can_leave_guests(&self) -> bool {
        self.stage.rules.borrow().leaves
    }

    fn machines(&self) -> usize {
        0
    }

    async fn frames(&self) -> pollux_net::Counters {
        pollux_net::Counters::default()
    }

    fn close(&self) {}
}

struct Machine {
    stage: Stage,
    disks: Option<Arc<dyn Disks>>,
    memory: Arc<GuestMemory>,
    events: mpsc::Sender<GuestEvent>,
    runs: AtomicBool,
    console: Mutex<ConsoleLog>,
    written: watch::Sender<u64>,
}

impl Machine {
    fn console(&self) -> MutexGuard<'_, ConsoleLog> {
        self.console.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn say(&self, text: &[u8]) {
        let end = {
            let mut console = self.console();
            console.bytes.extend(text);
            console.end()
        };
        self.written.send_replace(end);
    }
}

#[async_trait]
impl GuestState for Machine {
    fn memory(&self) -> Arc<dyn Memory> {
        self.memory.clone()
    }

    async fn populated(&self) -> Result<PageSet, GuestError> {
        // The sender lives as long as this.
        let _ = self.stage.rules.subscribe().wait_for(|rules| !rules.slow).await;
        let mut pages = PageSet::empty(self.memory.pages());
        let written = self.memory.data_ranges().map_err(|error| GuestError(error.to_string()))?;
        written.into_iter().for_each(|range| pages.insert_range(range));
        Ok(pages)
    }

    async fn track(&self) -> Result<Reader, GuestError> {
        Ok(Readers::default().begin())
    }

    async fn scan(&self, _: &Reader, _: &mut PageSet) -> Result<(), GuestError> {
        Ok(())
    }

    async fn save(&self) -> Result<Bytes, GuestError> {
        Ok(Bytes::from_static(b"device state"))
    }

    fn log(&self) -> ConsoleLog {
        self.console().clone()
    }

    fn remember(&self, log: &ConsoleLog) {
        let mut console = self.console();
        let since = std::mem::take(&mut console.bytes);
        *console = log.clone();
        console.bytes.extend(since);
        self.written.send_replace(console.end());
    }
}

#[async_trait]
impl Guest for Machine {
    async fn resume(&self, _: Generation) -> Result<(), ResumeError> {
        if !self.runs.swap(true, Ordering::AcqRel) {
            self.say(b"ready\n");
        }
        Ok(())
    }

    async fn pause(&self) -> Result<(), GuestError> {
        self.runs.store(false, Ordering::Release);
        Ok(())
    }

    async fn close_gate(&self) {}

    async fn announce(&self) {}

    async fn throttle(&self, _: u8) -> Result<(), GuestError> {
        Ok(())
    }

    async fn heard(&self) -> tokio::time::Instant {
        std::future::pending().await
    }

    async fn power_button(&self) -> Result<(), GuestError> {
        let (deaf, hangs) = {
            let rules = self.stage.rules.borrow();
            (rules.deaf, rules.hang)
        };
        if !deaf && self.troubles().is_empty() {
            // Nobody listens to a machine that has been given up.
            let _ = self.events.send(if hangs { GuestEvent::Hung } else { GuestEvent::Off }).await;
        }
        Ok(())
    }

    async fn load(&self, _: Bytes) -> Result<(), GuestError> {
        Ok(())
    }

    fn kill(&self) {
        self.runs.store(false, Ordering::Release);
        // One that has been given up tells nobody.
        let _ = self.events.try_send(GuestEvent::Ended("killed".into()));
    }

    async fn leave(&self, _: Generation) -> Result<(), GuestError> {
        self.stage.change(|rules| rules.kept += 1);
        Ok(())
    }

    async fn end(&self) {
        self.runs.store(false, Ordering::Release);
    }

    async fn grow(&self, volume: VolumeId) -> Result<(), GuestError> {
        let disks = self.disks.as_ref().ok_or_else(|| GuestError("there are no disks".into()))?;
        let size = disks.size(volume)?;
        self.stage.change(|rules| rules.grown.push(size));
        Ok(())
    }

    async fn plug(&self, _: Generation, _: &VmSpec, _: &Device) -> Result<(), PlugError> {
        Ok(())
    }

    async fn unplug(&self, _: &VmSpec, _: &Device, _: bool) -> Result<(), GuestError> {
        self.stage.change(|rules| rules.unplugged += 1);
        let mut rules = self.stage.rules.subscribe();
        let lets_go = rules.wait_for(|rules| !rules.clings);
        let gone = tokio::time::timeout(LET_GO_MAX, lets_go).await.is_ok();
        if gone { Ok(()) } else { Err(GuestError("the guest has not let go of it".into())) }
    }

    fn troubles(&self) -> Vec<(VolumeId, String)> {
        self.stage.rules.borrow().trouble.clone().into_iter().collect()
    }

    fn written(&self) -> watch::Receiver<u64> {
        self.written.subscribe()
    }

    fn type_in(&self, bytes: &[u8]) -> Typed {
        if !self.runs.load(Ordering::Acquire) {
            return Typed::Shut;
        }
        self.say(&bytes.to_ascii_uppercase());
        Typed::Taken(bytes.len())
    }
}
