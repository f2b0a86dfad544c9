//! The rescuer's own process, from the death of its daemon on. It leaves the guest as an exiting daemon would: paused,
//! with its memory in a holder and the rest in a file (safety rule 22).

use std::{
    ffi::OsString,
    fs::File,
    io,
    os::fd::{AsFd, OwnedFd},
    process::ExitCode,
    time::Duration,
};

use pollux_cgroup::VmCgroupTree;
use pollux_qemu::{OrphanedMachine, RescueDescriptor, RescueDescriptors, RescueError};
use pollux_replication::{ConsoleLog, ReplicatedGuestError};
use pollux_state::id::VmId;
use pollux_wire::rpc_error_codes::error_chain;

use super::{
    super::{
        clock_drift::monotonic,
        driver_init_wait::DEVICE_INIT_TIMEOUT,
        drives::pack,
        kept_across_restart::{GuestsKeptAcrossRestart, KeptGuestSettings, parse_vm_name},
    },
    RESCUE_TIMEOUT, RescueRecord, crash_notes,
    record::{self, RescueRecordState},
};
use crate::hypervisor_traits::KeptGuestInfo;

/// The first argument with which the daemon's program runs as a rescuer.
pub const RESCUER_ARGUMENT: &str = "__rescue-guest";

/// The reason why a guest is lost.
#[derive(Debug, thiserror::Error)]
enum GuestLoss {
    #[error("it was starting, or arriving from another node")]
    NotRunning,
    #[error("one of its volumes had lost writes")]
    WritesLost,
    #[error("its QEMU or TPM did not respond within {} s", RESCUE_TIMEOUT.as_secs())]
    Timeout,
    #[error("its rescuer cannot read the daemon's files")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Machine(#[from] RescueError),
    #[error(transparent)]
    Keep(#[from] ReplicatedGuestError),
}

/// A rescuer's command line.
pub(super) struct RescuerArguments {
    pub(super) vm: VmId,
    pub(super) cgroups: VmCgroupTree,
    pub(super) settings: KeptGuestSettings,
}

impl RescuerArguments {
    pub(super) fn to_command_line(&self) -> Vec<OsString> {
        let KeptGuestSettings { dir, boot_id, wait } = &self.settings;
        let wait_ms = pollux_state::whole_ms(*wait);
        vec![
            RESCUER_ARGUMENT.into(),
            self.vm.to_string().into(),
            self.cgroups.path().into(),
            dir.into(),
            boot_id.into(),
            wait_ms.to_string().into(),
        ]
    }

    /// Parses the arguments after [`RESCUER_ARGUMENT`].
    fn parse(arguments: &[OsString]) -> Option<Self> {
        let [vm, cgroups, dir, boot_id, wait_ms] = arguments else { return None };
        let wait = Duration::from_millis(wait_ms.to_str()?.parse().ok()?);
        let settings = KeptGuestSettings { dir: dir.into(), boot_id: boot_id.to_str()?.to_owned(), wait };
        Some(Self { vm: parse_vm_name(vm.to_str()?)?, cgroups: VmCgroupTree::at(cgroups.into()), settings })
    }
}

/// Saves the guest of a daemon that has died, if that is possible, and kills its machine. Standard input is the mailbox.
/// The daemon's log has ended with it, so the outcome goes into a note for the next one.
pub fn run_rescuer(arguments: &[OsString]) -> ExitCode {
    let Some(arguments) = RescuerArguments::parse(arguments) else { return ExitCode::FAILURE };
    let RescuerArguments { vm, cgroups, settings } = &arguments;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let outcome = match &runtime {
        Ok(runtime) => runtime.block_on(rescue(&arguments)),
        Err(error) => Err(io::Error::from(error.kind()).into()),
    };

    // The next daemon reads nothing until this process has ended, so the order of these steps does not matter to it.
    let killed = cgroups.group(&vm.to_string()).destroy();
    let noted = match outcome {
        Ok(RescueOutcome::Withdrawn) => Ok(()),
        Ok(RescueOutcome::Kept) => crash_notes::write(&settings.dir, *vm, None),
        Err(loss) => crash_notes::write(&settings.dir, *vm, Some(error_chain(&loss))),
    };
    if killed.is_ok() && noted.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

enum RescueOutcome {
    Kept,
    /// The daemon wanted the machine to end.
    Withdrawn,
}

async fn rescue(RescuerArguments { vm, cgroups, settings }: &RescuerArguments) -> Result<RescueOutcome, GuestLoss> {
    let mut descriptors = RescueDescriptors::receive(io::stdin().as_fd().try_clone_to_owned()?).await?;
    let record_file = File::from(take(&mut descriptors, RescueDescriptor::Record)?);
    let memory = take(&mut descriptors, RescueDescriptor::Memory)?;
    let kept_guests = GuestsKeptAcrossRestart::open(settings.clone(), cgroups.clone())?;

    let record = match record::read(&record_file)? {
        RescueRecordState::Withdrawn => return Ok(RescueOutcome::Withdrawn),
        // The daemon had saved the guest, or was restoring it. Letting it run would change the memory under that state.
        RescueRecordState::Empty | RescueRecordState::Current(_) if kept_guests.contains(*vm) => {
            return Ok(RescueOutcome::Kept);
        }
        RescueRecordState::Empty => return Err(GuestLoss::NotRunning),
        RescueRecordState::Current(record) => record,
    };
    let RescueRecord { generation, handovers, console, console_start } = record;
    let handovers = handovers.ok_or(GuestLoss::WritesLost)?;

    let saving = async {
        let machine = OrphanedMachine::pause(vm.to_string(), &mut descriptors).await?;
        let paused_at = monotonic();
        let saved = machine.save(DEVICE_INIT_TIMEOUT).await?;
        // The next daemon sets the guest's clock forward by the time since then, and must not set it ahead.
        let clock_stopped_at = if saved.is_disk_failed { monotonic() } else { paused_at };
        Ok::<_, RescueError>((saved.devices, clock_stopped_at))
    };
    let (devices, clock_stopped_at) =
        tokio::time::timeout(RESCUE_TIMEOUT, saving).await.map_err(|_| GuestLoss::Timeout)??;

    let console = ConsoleLog { start: console_start, bytes: console };
    let info = KeptGuestInfo { generation, console, held_console: Vec::new(), paused_at: Some(clock_stopped_at) };
    kept_guests.keep(*vm, info, memory, pack(&handovers, &devices)?).await?;
    Ok(RescueOutcome::Kept)
}

/// Takes a descriptor that the daemon posts before it starts the rescuer.
fn take(descriptors: &mut RescueDescriptors, name: RescueDescriptor) -> io::Result<OwnedFd> {
    descriptors.take(name).ok_or_else(|| io::ErrorKind::NotFound.into())
}
