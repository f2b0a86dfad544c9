//! A model guest and machine: 64 pages, dirty tracking, an in-memory counter, device state tied to the memory it was
//! saved with, and frames queued for the gate.

use std::collections::VecDeque;

use pollux_state::id::Generation;

use super::{
    lockstep::SimHeldGuestOutput,
    nic_fence_model::{SimKernelClocks, SimNicFence},
};

/// Pages of a guest, one bit each in a `u64`.
pub(super) const PAGES: usize = 64;
/// The page that holds which boot this is.
const BOOT_PAGE: usize = 0;
/// The page that holds the counter.
const COUNTER_PAGE: usize = 1;

/// The content of a guest: versions of pages, and the device state saved with them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SimGuestMemoryImage {
    pub(super) pages: [u64; PAGES],
    /// Fits exactly one content of the memory.
    pub(super) device: u64,
}

impl SimGuestMemoryImage {
    /// The number of its boot, and how far it has counted.
    pub(super) fn progress(&self) -> (u64, u64) {
        (self.pages[BOOT_PAGE], self.pages[COUNTER_PAGE])
    }

    /// As QEMU would save it.
    pub(super) fn digest(&self) -> u64 {
        self.pages
            .iter()
            .fold(0xCBF2_9CE4_8422_2325, |hash, page| (hash ^ page).wrapping_mul(0x0000_0100_0000_01B3).rotate_left(17))
    }
}

/// The guest's acknowledgement that it counted to `counter` in boot `boot`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SimGuestAckFrame {
    pub(super) boot: u64,
    pub(super) counter: u64,
}

/// The state of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProtocolSimQemuState {
    /// QEMU is being started.
    Launching,
    /// The guest is paused.
    Paused,
    /// The guest runs.
    Running,
    /// The guest switched itself off.
    Off,
    /// QEMU is gone.
    Dead,
}

/// One QEMU.
#[derive(Debug)]
pub(super) struct ProtocolSimQemu {
    /// Never used again in a run.
    pub(super) serial: u64,
    pub(super) standby: bool,
    pub(super) state: ProtocolSimQemuState,
    pub(super) guest: SimGuestMemoryImage,
    /// Device state was loaded, or the guest booted here.
    pub(super) loaded: bool,
    /// The guest has run in this machine.
    pub(super) has_run: bool,
    /// A frame has passed the gate since the last resume.
    pub(super) has_sent: bool,
    /// It exited during a resume, so whether the guest ran is unknown.
    pub(super) unknown: bool,
    /// The host failed to record that the guest may run.
    pub(super) record_failed: bool,
    /// It is being terminated.
    pub(super) discarding: bool,
    /// Its core was notified of the exit.
    pub(super) exit_reported: bool,
    /// Pages written since the last scan; `None`: not tracked.
    pub(super) dirty: Option<u64>,
    /// Frames that the guest sent and the gate has not seen yet.
    pub(super) frames: VecDeque<SimGuestAckFrame>,
    /// The generation for which the gate is open.
    pub(super) gate: Option<Generation>,
    /// The fence on its NICs.
    pub(super) fence: SimNicFence,
    /// Its output waits, in lockstep.
    pub(super) hold: Option<SimHeldGuestOutput>,
    /// The generation at which its rescuer would keep the guest.
    pub(super) rescue_record: Option<Generation>,
}

impl ProtocolSimQemu {
    /// `boot` is the number of a fresh boot, or `None` for a standby.
    pub(super) fn new(serial: u64, boot: Option<u64>, fence: SimNicFence) -> Self {
        let mut guest = SimGuestMemoryImage { pages: [0; PAGES], device: 0 };
        guest.pages[BOOT_PAGE] = boot.unwrap_or_default();
        Self {
            serial,
            standby: boot.is_none(),
            state: ProtocolSimQemuState::Launching,
            guest,
            loaded: boot.is_some(),
            has_run: false,
            has_sent: false,
            unknown: false,
            record_failed: false,
            discarding: false,
            exit_reported: false,
            dirty: None,
            frames: VecDeque::new(),
            gate: None,
            fence,
            hold: None,
            rescue_record: None,
        }
    }

    pub(super) fn alive(&self) -> bool {
        !matches!(self.state, ProtocolSimQemuState::Dead)
    }

    pub(super) fn is_running(&self) -> bool {
        self.state == ProtocolSimQemuState::Running
    }

    pub(super) fn close_gate(&mut self) {
        self.gate = None;
        self.fence.lock();
    }

    /// Could let something out, on a host with these clocks.
    pub(super) fn can_send(&self, clocks: SimKernelClocks) -> bool {
        self.gate.is_some() && self.is_running() && self.fence.is_open(clocks) && self.hold.is_none()
    }

    /// True if the guest is stalled by too much held output.
    pub(super) fn is_full(&self) -> bool {
        self.hold.as_ref().is_some_and(SimHeldGuestOutput::is_full)
    }

    /// The guest answers a request and writes to `others`, in all with values never used before.
    pub(super) fn count(&mut self, others: &[usize], version: &mut u64) -> SimGuestAckFrame {
        for page in others.iter().map(|page| COUNTER_PAGE + 1 + page % (PAGES - COUNTER_PAGE - 1)) {
            *version += 1;
            self.write(page, *version);
        }
        self.write(COUNTER_PAGE, self.guest.pages[COUNTER_PAGE] + 1);
        let frame = self.progress();
        self.frames.push_back(frame);
        frame
    }

    /// The guest's count, as its memory says.
    pub(super) fn progress(&self) -> SimGuestAckFrame {
        SimGuestAckFrame { boot: self.guest.pages[BOOT_PAGE], counter: self.guest.pages[COUNTER_PAGE] }
    }

    pub(super) fn boot(&self) -> u64 {
        self.guest.pages[BOOT_PAGE]
    }

    fn write(&mut self, page: usize, value: u64) {
        self.guest.pages[page] = value;
        if let Some(dirty) = &mut self.dirty {
            *dirty |= 1 << page;
        }
    }
}

/// The numbers of the pages in a set.
pub(super) fn page_numbers(set: u64) -> impl Iterator<Item = usize> {
    (0..PAGES).filter(move |page| set >> page & 1 == 1)
}
