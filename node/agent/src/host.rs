//! The host interface of a VM's actor. The product's host is QEMU ([`super::qemu`]); the simulator implements the same
//! traits, and nothing else differs.

use std::{net::IpAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_qemu::Screen;
use pollux_replication::{Compared, ConsoleLog, Cost, GuestError, GuestState};
use pollux_state::{
    id::{Generation, MacAddr, NodeId, ReplicaId, VmId, VolumeId},
    vm::{Device, VmSpec},
};
use pollux_vm::Ticket;
use pollux_volume::{Handover, Traffic, Volume, VolumeHandle};
use tokio::sync::{mpsc, watch};

/// Resuming a guest failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ResumeError {
    /// It has not executed anything with an effect, and its gate is closed.
    #[error("{0}")]
    StandsStill(GuestError),
    /// The same, and its machine has ended.
    #[error("{0}")]
    Ended(GuestError),
    /// It may have executed something.
    #[error("{0}")]
    Unknown(GuestError),
}

/// Plugging in a device failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PlugError {
    /// The guest does not have it.
    #[error("{0}")]
    Without(GuestError),
    /// The guest may have it.
    #[error("{0}")]
    Unknown(GuestError),
}

/// All that a guest has used in one machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Used {
    /// The machine's process. The sums begin anew with each.
    pub process: i32,
    /// The time for which its threads have run.
    pub processors: Duration,
    /// The part of the guest's memory that takes room on the host.
    pub memory_bytes: u64,
    /// The traffic of the disks that it has now.
    pub disks: Traffic,
    /// Bytes to the network cards that it has now, ...
    pub received_bytes: u64,
    /// ... and from them.
    pub sent_bytes: u64,
}

/// Makes guests.
#[async_trait]
pub trait Host: Send + Sync + 'static {
    /// Makes a machine whose guest is paused: from nothing, or a standby to be loaded. Until it ends, its events go to
    /// `order.events`. If this fails, nothing of it is left.
    async fn launch(&self, order: Order) -> Result<Arc<dyn Guest>, GuestError>;

    /// The guest of `vm` that an earlier incarnation of this daemon left paused here ([`Guest::leave`]).
    fn left(&self, _vm: VmId) -> Option<Left> {
        None
    }

    /// Discards it: another node has the VM now, or none.
    async fn forget(&self, _vm: VmId) {}
}

/// A guest that was left, without its memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Left {
    /// The generation under which it ran last. Only the owner at the following generation can continue with it.
    pub generation: Generation,
    /// Its console output, as far as it may be shown.
    pub log: ConsoleLog,
    /// The output after that, which waited for a secondary. It may be shown once the log has decided that this guest goes
    /// on, and not that of the secondary.
    pub held: Vec<u8>,
    /// The time since which it stands still, by the host's monotonic clock; `None`: an older version left it.
    pub since: Option<Duration>,
}

impl Left {
    /// All of its console output, for a guest that goes on.
    #[must_use]
    pub fn said(self) -> ConsoleLog {
        let ConsoleLog { start, mut bytes } = self.log;
        bytes.extend(self.held);
        ConsoleLog { start, bytes }
    }
}

/// The parameters of a machine.
#[derive(Debug, Clone)]
pub struct Order {
    /// The VM.
    pub vm: VmId,
    /// The specification.
    pub spec: VmSpec,
    /// The generation for which it is made, for names and logs.
    pub generation: Generation,
    /// The initial state of the guest.
    pub from: Origin,
    /// Its network cards offer to make checksums and segments. It can then move only to nodes whose cards do.
    pub offloads: bool,
    /// The receiver of its events.
    pub events: mpsc::Sender<GuestEvent>,
}

/// The initial state of a machine's guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The guest boots.
    Nothing,
    /// A copy of the guest will be loaded.
    Standby,
    /// The same for a pair: its memory is the VM's [remnant](GuestState::remnant), if this node has one.
    Remnant,
    /// The guest continues as an earlier incarnation of this daemon left it.
    Left,
    /// A standby with the memory of the machine before it: see [`Guest::step_down`].
    Own,
}

/// The volumes of a node, as its guests' disks.
#[async_trait]
pub trait Disks: Send + Sync + 'static {
    /// The name of a volume, if it is in the cluster.
    fn name(&self, volume: VolumeId) -> Option<String>;

    /// The size of a volume, in bytes.
    fn size(&self, volume: VolumeId) -> Result<u64, GuestError>;

    /// The in-sync replicas of a volume on a node with which the secondary of a guest in lockstep may go on there, the
    /// best first.
    fn replicas_on(&self, volume: VolumeId, node: NodeId) -> Vec<ReplicaId>;

    /// The serial number of a volume in its guest.
    fn serial(&self, volume: VolumeId) -> String;

    /// Call this before the volumes of a live guest are opened. If it goes on from an epoch, a later failure then leaves all of
    /// them at that epoch, or none (safety rule 13).
    async fn rewind(&self, vm: VmId, generation: Generation, volumes: &[(VolumeId, Handover)]);

    /// Brings a volume into use, by this node's right to run `vm` under `generation`. `handover`: the guest is live,
    /// and this comes from the previous user of its volume; `None`: it is being started.
    async fn open(
        &self,
        vm: VmId,
        generation: Generation,
        volume: VolumeId,
        handover: Option<Handover>,
    ) -> Result<(Volume, VolumeHandle), GuestError>;
}

/// An event of a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuestEvent {
    /// The guest powered itself off and is kept, paused.
    Off,
    /// The guest cannot continue and is kept, paused, for this reason.
    Failed(String),
    /// The guest's watchdog has expired. The machine runs on.
    Hung,
    /// The guest waits for a volume that does not answer, or did so until now.
    Starved,
    /// The machine ended, for this reason.
    Ended(String),
}

/// One machine with its guest.
#[async_trait]
pub trait Guest: GuestState {
    /// Opens the gate for frames of `generation`, then lets the guest run.
    async fn resume(&self, generation: Generation) -> Result<(), ResumeError>;

    /// Probes the machine, for at most a second. True if it is certainly dead, even if its exit has not been reported yet.
    async fn is_dead(&self) -> bool {
        false
    }

    /// Prepares for the next pause while the guest runs, so that it is shorter.
    async fn before_pause(&self) {}

    /// Pauses the guest, lets its earlier frames leave, and closes the gate. Being slow is not a failure.
    async fn pause(&self) -> Result<(), GuestError>;

    /// Tells the kernel that the log is about to be asked `question`. Call this before asking.
    fn note(&self, _question: Ticket) {}

    /// The log has answered `question` within the kernel's time limit: frames that pass the gate may leave, for that
    /// time again. If that fails, the next [`Guest::renew_fence`] reports it. `false`: the answer came too late.
    fn unlock(&self, _question: Ticket) -> bool {
        true
    }

    /// Renews the kernel's fence, which still lets frames leave. `false`: it has expired, because this process slept;
    /// only [`Guest::unlock`] opens it again (safety rule 5).
    fn renew_fence(&self) -> bool {
        true
    }

    /// The right to run the guest continues under `generation` while it runs. From here on each renewal lets frames
    /// pass for `time`; earlier ones end.
    async fn advance(&self, _generation: Generation, _time: Duration) -> Result<(), GuestError> {
        Err(GuestError("this guest cannot be protected".into()))
    }

    /// The number of secondaries for which its output was held, including the current one.
    fn holds(&self) -> u64 {
        0
    }

    /// Releases all held output and stops holding it, unless it is held for a later secondary than the `number`th by
    /// now.
    async fn let_go(&self, _number: u64) {}

    /// Closes the gate for good: when this returns, no more frames leave, and no resume opens it again.
    async fn close_gate(&self);

    /// Announces the guest's network cards to the bridges at their new place.
    async fn announce(&self);

    /// Slows the guest down by this percentage, through the threads of its processors; 0 gives back its full speed.
    async fn throttle(&self, percent: u8) -> Result<(), GuestError>;

    /// Waits until a frame of the guest has left through this machine's gate. Never returns if it has no network card.
    async fn heard(&self) -> tokio::time::Instant;

    /// Presses the power button.
    async fn power_button(&self) -> Result<(), GuestError>;

    /// The guest is off: puts its writes on stable storage, within a few seconds or not at all.
    async fn settle(&self) {}

    /// Called before [`Self::load`]: the guest has stood still in another machine since then, and its clock with it.
    fn stands_since(&self, _since: tokio::time::Instant) {}

    /// Loads device state into a standby whose memory is complete.
    async fn load(&self, state: Bytes) -> Result<(), GuestError>;

    /// The guest is paused, and last ran under `generation`: leaves everything that the next incarnation of this daemon
    /// needs to continue with it. The end of this machine does not affect that any more.
    async fn leave(&self, _generation: Generation) -> Result<(), GuestError> {
        Err(GuestError("this guest cannot be left".into()))
    }

    /// This is a standby, or its guest stands at the end of its last epoch here behind a closed gate: ends the machine, and makes a standby
    /// with the same memory, which may change meanwhile by the epochs of the owner.
    async fn step_down(&self, _order: Order) -> Result<Arc<dyn Guest>, GuestError> {
        self.end().await;
        Err(GuestError("this guest cannot be protected".into()))
    }

    /// Ends the machine. When this returns, no process, TAP, socket or memory of it is left. May be called twice.
    async fn end(&self);

    /// Measures the pause of an epoch: halts the guest briefly and saves its device state. Do not cancel this, or the
    /// guest stays halted.
    async fn rehearse(&self) -> Result<Duration, GuestError> {
        Err(GuestError("this guest cannot be protected".into()))
    }

    /// Kills its process, to simulate a failure. The machine reports its end as usual.
    fn kill(&self) {}

    /// The volumes for which the guest is waiting although it may run, each with the reason, for people.
    fn troubles(&self) -> Vec<(VolumeId, String)> {
        Vec::new()
    }

    /// A write of its firmware that no volume has accepted for a while: the volume, and the reason in words. The guest
    /// does not notice, and continues.
    fn unsaved(&self) -> Option<(VolumeId, String)> {
        None
    }

    /// The cost of lockstep, if it is in lockstep.
    fn cost(&self) -> Option<Cost> {
        None
    }

    /// The progress of comparing its secondary's copy, if a user asked for that.
    fn comparison(&self) -> Option<watch::Receiver<Option<Compared>>> {
        None
    }

    /// The log has decided that a volume is larger: the guest's disk follows while it runs.
    async fn grow(&self, _volume: VolumeId) -> Result<(), GuestError> {
        Err(GuestError("its disks cannot grow while it runs".into()))
    }

    /// The log has given the VM another device, part of `spec`: plugs it in while the guest runs under `generation`.
    /// Does nothing if the guest has it.
    async fn plug(&self, _generation: Generation, _spec: &VmSpec, _device: &Device) -> Result<(), PlugError> {
        Err(PlugError::Without(GuestError("its devices cannot change while it runs".into())))
    }

    /// Has the guest let go of a device, part of `spec`, while it runs. Afterwards this machine does not use it. With `force` a disc is
    /// taken from a guest that has locked it in.
    async fn unplug(&self, _spec: &VmSpec, _device: &Device, _force: bool) -> Result<(), GuestError> {
        Err(GuestError("its devices cannot change while it runs".into()))
    }

    /// Has its guest agent write out and freeze its file systems. `false`: it has no agent, or one that cannot.
    async fn freeze(&self) -> bool {
        false
    }

    /// Thaws them.
    async fn thaw(&self) {}

    /// Waits a moment until everything that its firmware wrote is on its volume. `false`: it is not.
    async fn has_saved(&self) -> bool {
        true
    }

    /// Its addresses, from its guest agent; `None`: there is no answer.
    fn addresses(&self) -> Option<Vec<IpAddr>> {
        None
    }

    /// The time since which its guest agent, which has answered before, does not any more, in milliseconds since 1970.
    fn agent_silent_since(&self) -> Option<u64> {
        None
    }

    /// Network cards that pass no frames regardless of the gate, each with the reason, for people.
    fn cut_off(&self) -> Vec<(MacAddr, String)> {
        Vec::new()
    }

    /// Its use of the host, if that is known.
    async fn used(&self) -> Option<Used> {
        None
    }

    /// Connects to its screen.
    async fn screen(&self) -> Result<Screen, GuestError> {
        Err(GuestError("it has no screen".into()))
    }

    /// Gives it keys or a movement of the pointer, between two halts. `false`: it does not run behind an open gate, and got nothing.
    async fn give_input(&self, _screen: &Screen, _input: &[u8]) -> Result<bool, GuestError> {
        Ok(false)
    }

    /// Changes whenever the guest writes to its console: the position after the last byte.
    fn written(&self) -> watch::Receiver<u64>;

    /// Types at its serial console: as much of `bytes` as it accepts at once, and nothing unless the guest runs behind
    /// an open gate.
    fn type_in(&self, bytes: &[u8]) -> Typed;
}

/// The result of typing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Typed {
    /// The machine has accepted this many bytes.
    Taken(usize),
    /// The machine has not read the earlier input yet.
    Full,
    /// The guest is paused.
    Shut,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_guest_said_last_is_shown_once_it_goes_on() {
        let log = ConsoleLog { start: 7, bytes: b"login: ".to_vec() };
        let left = Left { generation: Generation(5), log, held: b"root\n".to_vec(), since: None };
        let said = left.said();
        assert_eq!((said.start, said.bytes.as_slice()), (7, b"login: root\n".as_slice()));
    }
}
