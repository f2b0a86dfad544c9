//! Canaries: small VMs that a run makes for itself on users' hosts, one for each protection. A client outside keeps a ledger with each: that finds
//! lost answers and a second copy, which an echo cannot.
//!
//! ```text
//!   begin   an earlier run's canaries go --> names and addresses are free --> VMs --> they answer, and have no shell for the network
//!   end     however the run ends: they are switched off and deleted, by whichever node answers
//! ```

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use pollux_api::{ApiError, CreateVm, ErrorCode, Phase, VmView};
use pollux_http::client::Client;
use pollux_probe::guest::{Guest, TCP_PORT, UDP_PORT};
use serde_json::json;

use super::{
    doors::Doors,
    error::Stop,
    observer::{Observer, Told, is_watched},
};
use crate::{asking, file::Canary, guests::KERNEL_OPTIONS, interrupt::Interrupt, watching::BOOT};

/// The word by which canaries are known, in the options of their kernels. The number of their run follows.
const MARK: &str = "pollux.canary=";
/// Memory of one, in MiB.
const MEMORY_MIB: u64 = 224;
/// Longest wait for an answer of a canary that has just answered.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// Longest time for the removal of all. A node that is broken on purpose may have one of them.
const REMOVED_MAX: Duration = Duration::from_secs(120);
/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Time after which a canary without a client switches itself off (`deploy/guest/program`).
const ALONE_MAX: Duration = Duration::from_secs(900);
/// Advice for an address that is in use.
const FREE: &str = "choose a free address for `[[canary]]`";

/// Canaries could not be removed in time.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} may be left, and the next run removes them: {}",
    if self.left.is_empty() { "canaries".to_owned() } else { self.left.join(" and ") },
    self.cause.as_ref().map(ToString::to_string).unwrap_or_default()
)]
pub(super) struct CleanupError {
    left: Vec<String>,
    #[source]
    cause: Option<ApiError>,
}

/// The canaries of a run.
#[derive(Debug)]
pub(super) struct Canaries {
    /// Number of the run.
    run: String,
    /// There may be some.
    are_made: bool,
    observers: Vec<Observer>,
}

impl Default for Canaries {
    fn default() -> Self {
        Self { run: format!("{:016x}", rand::random::<u64>()), are_made: false, observers: Vec::new() }
    }
}

impl Canaries {
    /// Makes them, with the small guest that is in this directory of every host. What it made goes again if one fails.
    ///
    /// # Errors
    /// A name or an address is in use, or a VM does not come up.
    pub(super) fn begin(
        &mut self,
        doors: &mut Doors,
        wanted: &[Canary],
        guest: &Path,
        interrupt: &Interrupt,
    ) -> Result<(), ApiError> {
        clear(doors, wanted)?;
        let made = wanted.iter().try_for_each(|canary| self.add(doors, canary, guest, interrupt));
        made.map_err(|error| match self.end(doors) {
            Ok(()) => error,
            Err(why) => ApiError { message: format!("{}; {why}", error.message), ..error },
        })
    }

    fn add(&mut self, doors: &Doors, canary: &Canary, guest: &Path, interrupt: &Interrupt) -> Result<(), ApiError> {
        let (name, ip) = (canary.name(), canary.address.ip);
        taken(canary, &doors.vms()?).map_or(Ok(()), Err)?;
        if asking::is_anybody_at((ip, TCP_PORT).into()) {
            return Err(
                ApiError::new(ErrorCode::AlreadyExists, format!("somebody has the address {ip} already")).todo(FREE)
            );
        }
        let request = request(canary, guest, &self.run)?;
        // Also if nobody hears the answer.
        self.are_made = true;
        let made = doors.order(None, async |client: &Client| client.create_vm(&request).await)?;
        if let Some(first) = made.waits_for.iter().flatten().next() {
            let why = format!("VM {name} cannot start on {}: {}", made.home, first.what);
            return Err(ApiError::new(ErrorCode::HostIncompatible, why)
                .todo("every host needs the package of Pollux, and the bridge of `[[canary]]`"));
        }
        let target = SocketAddr::from((ip, TCP_PORT));
        answers(target, interrupt).map_err(|why| {
            let todo = "is `address` in the network of `bridge`, and reachable from here? From another network it needs a `gateway`";
            ApiError::new(ErrorCode::FailedPrecondition, format!("VM {name} does not answer at {ip}: {why}")).todo(todo)
        })?;
        let shell = Guest::connect(target, ANSWER_MAX).and_then(|mut guest| guest.ask("RUN true"));
        if !shell.is_ok_and(|answer| answer.starts_with("ERR ")) {
            let why = format!(
                "the small guest on {} is older than this program, and would give its network a shell",
                made.home
            );
            return Err(ApiError::new(ErrorCode::UpgradeRequired, why).todo("upgrade the package of Pollux there"));
        }
        let observer = Observer::start(name, ip);
        self.observers
            .push(observer.map_err(|error| ApiError::internal(format!("cannot watch the canaries: {error}")))?);
        Ok(())
    }

    /// Observations of a VM since the last ones; `None`: it is no canary.
    pub(super) fn told(&mut self, vm: &str) -> Option<Told> {
        self.observers.iter_mut().find(|observer| observer.vm == vm).map(Observer::mark)
    }

    /// Reads back everything that was acknowledged since the last boots; a sentence for each canary that has lost some of it.
    pub(super) fn read_back(&mut self) -> Vec<String> {
        let lost = self.observers.iter_mut().filter_map(|observer| {
            let lost = observer.read_back();
            (lost > 0).then(|| format!("{}: {lost} acknowledged answers could not be read back", observer.vm))
        });
        lost.collect()
    }

    /// Removes them.
    ///
    /// # Errors
    /// Some stay: their names, the reason, and what becomes of them.
    pub(super) fn end(&mut self, doors: &mut Doors) -> Result<(), CleanupError> {
        self.observers.clear();
        if self.are_made { remove(doors, |vm| run_of(vm) == Some(self.run.as_str())) } else { Ok(()) }
    }
}

/// Removes what earlier runs have left, as far as that can be told from what belongs to a run under way.
fn clear(doors: &mut Doors, wanted: &[Canary]) -> Result<(), ApiError> {
    let mut made: Vec<VmView> = doors.vms()?;
    made.retain(|vm| run_of(vm).is_some());
    if made.is_empty() {
        return Ok(());
    }
    // While a node is broken on purpose, canaries may be silent and in use.
    let is_busy = doors.look(None)?.chaos.fault.is_some();
    let is_left = |vm: &VmView| vm.phase == Phase::Stopped || !is_busy && is_alone(vm, wanted);
    let (left, used): (Vec<VmView>, Vec<VmView>) = made.into_iter().partition(is_left);
    if let Some(vm) = used.iter().find(|vm| wanted.iter().any(|canary| canary.name() == vm.name)) {
        let name = &vm.name;
        let what = format!("VM {name} belongs to a run that is under way, or was killed a moment ago");
        let todo = format!(
            "wait: without a client it switches itself off within {} minutes, and the next run removes it. Or do that now: \
             `pollux vm stop {name} --force && pollux vm delete {name}`",
            ALONE_MAX.as_secs() / 60
        );
        return Err(ApiError::new(ErrorCode::OperationInProgress, what).todo(todo));
    }
    let ids: BTreeSet<u64> = left.iter().map(|vm| vm.id).collect();
    remove(doors, |vm| ids.contains(&vm.id)).map_err(|why| {
        ApiError::new(ErrorCode::Timeout, why.to_string()).todo("see `pollux cluster status`, and repeat the run")
    })
}

/// True if nobody watches a canary any more.
fn is_alone(vm: &VmView, wanted: &[Canary]) -> bool {
    address_in(wanted, vm).is_some_and(|ip| !is_watched((ip, UDP_PORT).into()))
}

/// The address of a canary, if this scenario has it, too. Nobody asks one that only a VM names.
fn address_in(wanted: &[Canary], vm: &VmView) -> Option<Ipv4Addr> {
    let address = option(vm, "pollux.ip=")?;
    wanted.iter().find(|canary| canary.address.to_string() == address).map(|canary| canary.address.ip)
}

/// Switches VMs off and deletes them, until none is left.
fn remove(doors: &mut Doors, is_meant: impl Fn(&VmView) -> bool) -> Result<(), CleanupError> {
    let since = Instant::now();
    loop {
        let (left, mut cause): (Vec<String>, _) = match doors.vms() {
            Ok(vms) => (vms.into_iter().filter(&is_meant).map(|vm| vm.name).collect(), None),
            Err(error) => (Vec::new(), Some(error)),
        };
        if left.is_empty() && cause.is_none() {
            return Ok(());
        }
        for name in &left {
            if let Err(error) = doors.delete(name) {
                cause = Some(error);
            }
        }
        if since.elapsed() > REMOVED_MAX {
            return Err(CleanupError { left, cause });
        }
        // The run may be over because its connections were, or because somebody wanted that.
        doors.mend(&Interrupt::default());
        thread::sleep(LOOK_EVERY);
    }
}

/// The number of the run that made a VM; `None`: none did.
fn run_of(vm: &VmView) -> Option<&str> {
    option(vm, MARK)
}

fn option<'a>(vm: &'a VmView, name: &str) -> Option<&'a str> {
    vm.append.split_whitespace().find_map(|word| word.strip_prefix(name))
}

/// The reason why a canary cannot have its name or its address among these VMs.
fn taken(canary: &Canary, vms: &[VmView]) -> Option<ApiError> {
    let (name, ip) = (canary.name(), canary.address.ip);
    if vms.iter().any(|vm| vm.name == name) {
        let todo = format!("rename it with `pollux vm rename {name} NEW`, or leave that `[[canary]]` out");
        return Some(
            ApiError::new(ErrorCode::AlreadyExists, format!("there is a VM {name} already, which no run has made"))
                .todo(todo),
        );
    }
    let has_it = |vm: &&VmView| vm.addresses.iter().flatten().any(|address| *address == ip.to_string());
    let vm = vms.iter().find(has_it)?;
    Some(ApiError::new(ErrorCode::AlreadyExists, format!("VM {} has the address {ip}", vm.name)).todo(FREE))
}

/// Everything that it leaves out has its default.
fn request(canary: &Canary, guest: &Path, run: &str) -> Result<CreateVm, ApiError> {
    let (name, address) = (canary.name(), canary.address);
    let gateway = canary.gateway.map(|gateway| format!(" pollux.gw={gateway}")).unwrap_or_default();
    let append = format!(
        "{KERNEL_OPTIONS} pollux.ip={address}{gateway} pollux.hostname={name} pollux.remote=ledger {MARK}{run}"
    );
    let request = json!({
        "name": name,
        "memory_mib": MEMORY_MIB,
        "kernel": guest.join("vmlinuz").to_string_lossy(),
        "initrd": guest.join("initrd.img").to_string_lossy(),
        "append": append,
        "nics": [{ "bridge": canary.bridge }],
        "protection": canary.protection,
        // It takes no place from users' VMs.
        "priority": "low",
    });
    serde_json::from_value(request).map_err(|error| ApiError::internal(format!("cannot describe VM {name}: {error}")))
}

/// Waits until the guest answers.
fn answers(target: SocketAddr, interrupt: &Interrupt) -> Result<(), Stop> {
    let began = Instant::now();
    loop {
        let Err(error) = Guest::wait(target, LOOK_EVERY) else { return Ok(()) };
        if interrupt.is_set() {
            return Err(Stop::Interrupted);
        }
        if began.elapsed() > BOOT {
            return Err(Stop::BootTimeout(error, BOOT.as_secs()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guests::Protection;

    fn canary() -> Canary {
        let address = "192.0.2.30/24".parse().unwrap();
        Canary { protection: Protection::Lockstep, bridge: "br0".into(), address, gateway: None }
    }

    /// A VM as the cluster tells it, made by this request.
    fn vm(name: &str, append: &str, addresses: &[&str]) -> VmView {
        let view = json!({
            "id": 1, "name": name, "desired": "running", "phase": "running", "node": "n1", "peer": null, "home": "n1",
            "generation": 1, "runtime": "running", "addresses": addresses, "memory_mib": 224, "vcpus": 1, "nics": [],
            "kernel": "", "initrd": "", "append": append, "machine": "", "cpu": "", "autostart": true, "since": 0,
            "created": 0, "stop_cause": null, "failed_starts": 0, "operation": null,
        });
        serde_json::from_value(view).unwrap()
    }

    #[test]
    fn a_canary_is_known_by_its_run_and_has_no_shell_for_its_network() {
        let request = request(&canary(), Path::new("/usr/share/pollux/guest"), "7").unwrap();
        assert_eq!(
            (request.name.as_str(), request.kernel.as_str()),
            ("canary-lockstep", "/usr/share/pollux/guest/vmlinuz")
        );
        assert!(request.append.contains(" pollux.remote=ledger "), "{}", request.append);
        let made = vm(&request.name, &request.append, &[]);
        assert_eq!((run_of(&made), option(&made, "pollux.ip=")), (Some("7"), Some("192.0.2.30/24")));
        assert_eq!(run_of(&vm("canary-lockstep", "pollux.ip=192.0.2.30/24", &[])), None, "somebody else made that");
    }

    #[test]
    fn no_address_is_asked_that_only_a_vm_names() {
        let address = |ip: &str| address_in(&[canary()], &vm("canary-lockstep", &format!("pollux.ip={ip}"), &[]));
        assert_eq!(address("192.0.2.30/24"), Some(canary().address.ip));
        assert_eq!([address("192.0.2.31/24"), address("")], [None, None]);
    }

    #[test]
    fn a_name_or_an_address_in_use_is_refused() {
        let refused = |vm: VmView| taken(&canary(), &[vm]).unwrap();
        let (name, address) = (refused(vm("canary-lockstep", "", &[])), refused(vm("web", "", &["192.0.2.30"])));
        assert!(name.message.contains("which no run has made") && name.todo.contains("pollux vm rename"), "{name:?}");
        assert!(address.message.contains("VM web has the address 192.0.2.30"), "{address:?}");
        assert!(taken(&canary(), &[vm("web", "", &["192.0.2.3"])]).is_none());
    }
}
