//! The kernel's own gate on a TAP (safety rule 5), which works even while the daemon is stopped.
//!
//! A process can be suspended between checking its gate and writing to the TAP, for a minute or a day, and writes when
//! it wakes. So the kernel compares each frame's time with a deadline, and drops late ones.
//!
//! ```text
//!   note(q)     remembers the time of question q, before it is sent to the log
//!   unlock(q)   deadline = now + time, unless q is too old
//!   renew()     deadline = now + time, unless the deadline has passed
//!   lock()      deadline = 0
//! ```
//! Each operation reads the clock once, for both its check and its new deadline. A process that is stopped after that reading
//! stores the same deadline later, and gains nothing. The clock is `CLOCK_BOOTTIME`: nobody can set it, and it includes the time
//! in which the host is suspended.

mod filter;
mod permit;

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use rustix::{
    io::Errno,
    time::{ClockId, clock_gettime},
};

use self::{
    filter::{Deadline, Filter},
    permit::Permit,
};
use crate::{netlink, rtnl, sys, tap::Tap};

/// Maximum age of an answer of the log, counted from the question.
pub const ANSWER: Duration = Duration::from_millis(1_250);

/// The fence of one NIC. It is locked when made, and when its last clone is dropped.
#[derive(Debug, Clone)]
pub struct Fence(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    permit: Mutex<Permit>,
    deadline: Deadline,
    /// Held while waiting for the RTNL lock.
    attached: Mutex<Option<Filter>>,
}

/// The permission to send has expired: the daemon was stalled, or the log's answer took too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the permission to send has expired; the log has to be asked again")]
pub struct Expired;

/// A TAP has no fence, and nothing should be written to it.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// The kernel lacks BPF or tcx.
    #[error(
        "the network fence needs Linux 6.6 or newer with CONFIG_BPF_SYSCALL and CONFIG_NET_XGRESS; boot such a kernel"
    )]
    NotSupported(#[source] io::Error),
    /// The process lacks the privilege.
    #[error(
        "the network fence needs CAP_BPF, CAP_NET_ADMIN and the bpf system call; run as root, outside user namespaces"
    )]
    NotPermitted,
    /// The process reads another time than the kernel.
    #[error("the network fence needs the kernel's own boot clock; run outside time namespaces")]
    OtherClock,
    /// Anything else the kernel refused.
    #[error("cannot install the network fence")]
    Kernel(#[source] io::Error),
}

impl From<io::Error> for FenceError {
    fn from(source: io::Error) -> Self {
        match Errno::from_io_error(&source) {
            Some(Errno::PERM | Errno::ACCESS) => Self::NotPermitted,
            Some(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Self::NotSupported(source),
            _ => Self::Kernel(source),
        }
    }
}

impl Fence {
    /// Puts a locked fence on `tap`, in the calling thread's network namespace, which must be the TAP's. Later
    /// permissions are valid for `time`.
    ///
    /// # Errors
    /// See [`FenceError`].
    pub async fn raise(tap: &Tap, time: Duration) -> Result<Self, FenceError> {
        let interface = tap.index();
        rtnl::run(move || Self::on(interface, time)).await
    }

    fn on(interface: u32, time: Duration) -> Result<Self, FenceError> {
        check_clock()?;
        let permit = Mutex::new(Permit::new(time));
        let fence = Self(Arc::new(Inner { permit, deadline: Deadline::new()?, attached: Mutex::default() }));
        fence.guard(interface).map(|_| fence)
    }

    /// Tests on a TAP of its own whether this host supports fences.
    ///
    /// # Errors
    /// See [`FenceError`]: no VM with a NIC can run here.
    pub async fn preflight() -> Result<(), FenceError> {
        rtnl::run(|| {
            let name = format!("pxf{}", std::process::id());
            let _tap = sys::make_tap(&name, false)?;
            let link = netlink::link(&name)?.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
            Self::on(link.index, ANSWER).map(drop)
        })
        .await
    }

    /// Makes sure that the fence is the first program of this interface, because an earlier one could accept frames. True if
    /// it was not. Blocks.
    pub(crate) fn guard(&self, interface: u32) -> Result<bool, FenceError> {
        let mut attached = self.0.attached.lock().unwrap_or_else(PoisonError::into_inner);
        if attached.as_ref().map_or(Ok(false), |filter| filter.is_first(interface))? {
            return Ok(false);
        }
        let filter = Filter::load(&self.0.deadline)?;
        filter.attach_first(interface)?;
        if let Some(old) = attached.replace(filter) {
            // It fails if that program is gone already.
            let _ = old.detach(interface);
        }
        Ok(true)
    }

    /// Call this *before* the log is asked `question`, a number that is never reused.
    pub fn note(&self, question: u32) {
        self.change(|permit, now| permit.note(question, now));
    }

    /// The log has answered `question`: the guest may send for the fence's time.
    ///
    /// # Errors
    /// The question is older than an answer may be, or has unlocked the fence already.
    pub fn unlock(&self, question: u32) -> Result<(), Expired> {
        self.change(|permit, now| permit.unlock(question, now)).then_some(()).ok_or(Expired)
    }

    /// Renews the current permission, from now on.
    ///
    /// # Errors
    /// There is none any more: only [`Fence::unlock`] grants it again.
    pub fn renew(&self) -> Result<(), Expired> {
        self.change(Permit::renew).then_some(()).ok_or(Expired)
    }

    /// Locks the fence.
    pub fn lock(&self) {
        self.change(|permit, _| permit.deadline = Duration::ZERO);
    }

    /// Locks the fence so that no earlier question unlocks it. Later permissions are valid for `time`.
    pub(crate) fn reset(&self, time: Duration) {
        self.change(|permit, _| *permit = Permit::new(time));
    }

    /// Number of frames that the kernel has dropped.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.0.deadline.dropped()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Permit, Duration) -> T) -> T {
        let mut permit = self.0.permit.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut permit, now());
        self.0.deadline.set(permit.deadline);
        result
    }
}

fn now() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).expect("the time since boot is not negative")
}

/// Checks that the kernel judges deadlines by this process's clock. A time namespace could shift them.
fn check_clock() -> Result<(), FenceError> {
    const MARGIN: Duration = Duration::from_millis(10);
    let deadline = Deadline::new()?;
    let filter = Filter::load(&deadline)?;
    deadline.set(now());
    let ahead = filter.dry_run()?;
    let soon = now() + MARGIN;
    deadline.set(soon);
    let behind = !filter.dry_run()? && now() < soon;
    if ahead || behind { Err(FenceError::OtherClock) } else { Ok(()) }
}
