//! The kernel's own gate on a TAP (safety rule 5), which works even while the daemon sleeps.
//!
//! A process can be suspended between checking its gate and writing to the TAP, for a minute or a day, and writes when
//! it wakes. So the process must not have the last word. Frames written to the TAP pass a chain at its ingress that
//! drops everything unless the set `right` contains the interface, and the entries of that set expire.
//!
//! ```text
//!   table netdev pollux-px12n0
//!     set asked   questions put to the log lately, each for as long as its answer may take
//!     set right   the interface itself, for `time`, or nothing
//!     chain       ingress of px12n0: in `right` -> accept, else drop
//!
//!   note(q)     asked += q              before the question leaves
//!   unlock(q)   asked -= q, right += 1  refused when q is not there any more: its answer is too old
//!   renew()     right -= 1, right += 1  refused when right is not there any more: whoever asks has slept
//!   lock()      right -= 1
//! ```
//! Each operation is a single transaction of the kernel. So there is no gap between a check and the change that depends
//! on it in which a process could sleep. The clock is the kernel's as well.
//!
//! The kernel's timers stop while the whole host is suspended. Therefore questions and permissions are stored together
//! with the total time of suspensions at that moment ([`suspended`]), and end with the next suspension.
//!
//! There is one [`Fence`] for each TAP, made and dropped right after it. Its table belongs to its socket, so the kernel
//! removes the table when the daemon ends in any way.

use std::{
    io,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use rustix::io::Errno;

use crate::{
    awake::{slept, suspended},
    netlink,
    nftables::{Keys, Nftables, Transaction},
    rtnl, sys,
    tap::Tap,
};

/// Maximum age of an answer of the log, counted from the question.
pub const ANSWER: Duration = Duration::from_millis(1_250);

const TABLE_PREFIX: &str = "pollux-";
const RIGHT: &str = "right";
const ASKED: &str = "asked";
const CHAIN: &str = "ingress";
/// Numbers of the sets within the transaction that makes them.
const RIGHT_ID: u32 = 1;
const ASKED_ID: u32 = 2;
/// A table of the same name exists for a moment after its daemon was killed: number of attempts,
const TRIES_MAX: u32 = 50;
/// and the delay between them.
const TRY_AGAIN: Duration = Duration::from_millis(10);

/// The kernel's gate on one TAP. Locked when made.
#[derive(Debug)]
pub struct Fence {
    kernel: Nftables,
    table: String,
    interface: u32,
    time: Mutex<Duration>,
    clock: fn() -> Duration,
    /// The time of the last question to the log, by that clock.
    /// Lock order: this, then the socket lock in `kernel`.
    asked: Mutex<Duration>,
}

/// The fence did not carry out an operation, and is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// The permission has expired: the process slept, or the log's answer took too long.
    #[error("the time in which '{tap}' may send has run out; the log has to be asked again")]
    Expired {
        /// The TAP.
        tap: String,
    },
    /// The kernel has no nf_tables, or not at a device's ingress.
    #[error(
        "this kernel cannot fence the TAP '{tap}': nf_tables at a device's ingress is missing (CONFIG_NF_TABLES_NETDEV, Linux \
         6.3 or newer); `modprobe nf_tables`, or boot a kernel that has it"
    )]
    NotSupported {
        /// The TAP.
        tap: String,
        /// The error from the kernel.
        #[source]
        source: io::Error,
    },
    /// The process lacks the privilege.
    #[error("fencing the TAP '{tap}' needs CAP_NET_ADMIN in this network namespace; run as root")]
    NotPermitted {
        /// The TAP.
        tap: String,
    },
    /// Anything else the kernel refused.
    #[error("{what} failed for the fence of '{tap}'")]
    Kernel {
        /// The TAP.
        tap: String,
        /// The step that failed.
        what: &'static str,
        /// The error from the kernel.
        #[source]
        source: io::Error,
    },
}

impl Fence {
    /// Puts a locked fence on `tap`, in the calling thread's network namespace, which must be the TAP's. Later
    /// permissions are valid for `time`.
    ///
    /// # Errors
    /// See [`FenceError`]. There is no fence then, and nothing should be written to the TAP.
    pub async fn raise(tap: &Tap, time: Duration) -> Result<Self, FenceError> {
        Self::raise_by(tap, time, suspended).await
    }

    /// Like [`Fence::raise`], with another clock than [`suspended`].
    ///
    /// # Errors
    /// As [`Fence::raise`].
    pub async fn raise_by(tap: &Tap, time: Duration, clock: fn() -> Duration) -> Result<Self, FenceError> {
        Self::on(tap.name(), tap.index(), time, clock).await
    }

    /// The duration of its permissions, and its clock, for a fence that replaces it.
    pub(crate) fn terms(&self) -> (Duration, fn() -> Duration) {
        (self.time(), self.clock)
    }

    fn time(&self) -> Duration {
        *self.time.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the duration of later permissions; current ones keep theirs.
    pub(crate) fn set_time(&self, time: Duration) {
        *self.time.lock().unwrap_or_else(PoisonError::into_inner) = time;
    }

    async fn on(name: &str, interface: u32, time: Duration, clock: fn() -> Duration) -> Result<Self, FenceError> {
        let kernel = Nftables::open().map_err(|source| refine(name, source))?;
        let table = format!("{TABLE_PREFIX}{name}");
        let mut tries = 0;
        loop {
            let made = kernel.commit(
                Transaction::about(&table)
                    .table()
                    .set(RIGHT, RIGHT_ID, Keys::Interfaces)
                    .set(ASKED, ASKED_ID, Keys::Marks)
                    .ingress(CHAIN, name)
                    .accept_from(CHAIN, RIGHT, RIGHT_ID)
                    .count(CHAIN),
            );
            tries += 1;
            match made {
                Ok(()) => {
                    let asked = Mutex::new(clock());
                    return Ok(Self { kernel, table, interface, time: Mutex::new(time), clock, asked });
                }
                Err(error) if is_taken(&error) && tries < TRIES_MAX => tokio::time::sleep(TRY_AGAIN).await,
                Err(error) => return Err(refine(name, error)),
            }
        }
    }

    /// Tests on a TAP of its own whether this host supports fences.
    ///
    /// # Errors
    /// See [`FenceError`]: no VM with a network card can run here.
    pub async fn preflight() -> Result<(), FenceError> {
        let name = format!("pxf{}", std::process::id());
        let tap = name.clone();
        let made = rtnl::run(move || {
            io::Result::Ok((sys::make_tap(&tap, false)?, netlink::link(&tap)?.ok_or(io::ErrorKind::NotFound)?))
        });
        let (tap, link) =
            made.await.map_err(|source| FenceError::Kernel { tap: name.clone(), what: "making a TAP", source })?;
        let fence = Self::on(&name, link.index, Duration::from_secs(1), suspended).await?;
        fence.note(1)?;
        fence.unlock(1)?;
        fence.renew()?;
        // In this order, as always.
        rtnl::run(move || drop((tap, fence))).await;
        Ok(())
    }

    /// Call this *before* the log is asked `question`, a number that is never reused.
    ///
    /// # Errors
    /// If the kernel refuses: the answer will then unlock nothing.
    pub fn note(&self, question: u32) -> Result<(), FenceError> {
        let now = (self.clock)();
        let mut asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        if slept(*asked, now) {
            // Whatever was asked or granted before the suspension is over.
            self.commit("locking", self.about().flush(ASKED).flush(RIGHT))?;
            *asked = now;
        }
        drop(asked);
        let time = self.time().min(ANSWER);
        self.commit("noting a question", self.about().clear(ASKED, question).add(ASKED, question, time))
    }

    /// The log has answered `question`: this TAP's guest may send. The permission is valid for the fence's time, and
    /// has to be renewed by [`Fence::renew`].
    ///
    /// # Errors
    /// [`FenceError::Expired`] if the question is older than an answer may be, or has unlocked the fence already.
    pub fn unlock(&self, question: u32) -> Result<(), FenceError> {
        self.was_awake()?;
        let granted = self.about().take(ASKED, question).clear(RIGHT, self.interface);
        self.commit("unlocking", granted.add(RIGHT, self.interface, self.time()))
    }

    /// Renews the current permission, from now on.
    ///
    /// # Errors
    /// [`FenceError::Expired`] if there is none any more: only [`Fence::unlock`] grants it again.
    pub fn renew(&self) -> Result<(), FenceError> {
        self.was_awake()?;
        let kept = self.about().take(RIGHT, self.interface).add(RIGHT, self.interface, self.time());
        self.commit("keeping it unlocked", kept)
    }

    /// Locks the fence. No answer to an earlier question unlocks it again.
    ///
    /// # Errors
    /// As [`Fence::lock`].
    pub fn begin_anew(&self) -> Result<(), FenceError> {
        self.commit("locking", self.about().flush(ASKED).flush(RIGHT))
    }

    /// Locks the fence.
    ///
    /// # Errors
    /// If the kernel refuses: the current permission then expires by itself.
    pub fn lock(&self) -> Result<(), FenceError> {
        self.commit("locking", self.about().clear(RIGHT, self.interface))
    }

    /// Checks that the host was not suspended since the last question to the log; otherwise the permission is void.
    fn was_awake(&self) -> Result<(), FenceError> {
        let asked = *self.asked.lock().unwrap_or_else(PoisonError::into_inner);
        if slept(asked, (self.clock)()) {
            self.lock()?;
            return Err(FenceError::Expired { tap: self.tap() });
        }
        Ok(())
    }

    fn about(&self) -> Transaction<'_> {
        Transaction::about(&self.table)
    }

    fn tap(&self) -> String {
        self.table.strip_prefix(TABLE_PREFIX).unwrap_or(&self.table).to_owned()
    }

    fn commit(&self, what: &'static str, transaction: Transaction<'_>) -> Result<(), FenceError> {
        self.kernel.commit(transaction).map_err(|source| match Errno::from_io_error(&source) {
            Some(Errno::NOENT) => FenceError::Expired { tap: self.tap() },
            _ => FenceError::Kernel { tap: self.tap(), what, source },
        })
    }
}

/// True if a table of that name exists.
fn is_taken(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::EXIST | Errno::PERM | Errno::BUSY))
}

fn refine(name: &str, source: io::Error) -> FenceError {
    let tap = name.to_owned();
    match Errno::from_io_error(&source) {
        Some(Errno::PERM | Errno::ACCESS) => FenceError::NotPermitted { tap },
        Some(Errno::OPNOTSUPP | Errno::PROTONOSUPPORT | Errno::INVAL | Errno::NOENT | Errno::AFNOSUPPORT) => {
            FenceError::NotSupported { tap, source }
        }
        _ => FenceError::Kernel { tap, what: "making it", source },
    }
}
