//! A lab with its pools, its guests and an external monitor for each guest.

use std::{
    path::PathBuf,
    process::{self, Command},
    sync::Mutex,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use pollux_lab::{Lab, LabDaemonState, LabStorage, LabStorageKind, formation_timeout};

use crate::{
    cancellation_flag::ChaosRunCancellationFlag,
    child_process::run_checked,
    cluster_status::{
        cli_json::Vm,
        inventory::{EXTRA_VOLUME, POOLS, SHARED_POOL, split_args, to_args},
    },
    inject::cli_outcome::{self, CliRunOutcome},
    lab::{
        guest_definitions::{GUESTS, KERNEL_OPTIONS, LabVmDefinition, MEMORY, address, guests, node},
        guest_hardware_variants::{GuestHardwareVariant, Hardware},
        node_cli::LabNodes,
        pool_directories::LabPoolDirectories,
        temp_lab::TempLab,
    },
    observe::{
        fdb_monitor::FdbMonitor,
        guest_monitor::{GuestProbeSet, wait_for_guest},
        label_linearizability::LabelLinearizabilityProbe,
        vnc_viewer::ReconnectingVncViewer,
    },
    output::journal::ChaosRunTextLog,
    scenario::careless::SIDE_BRIDGE,
    scenario::healthy_jobs::HealthyJobs,
};

/// Time allowed until all VMs run and are protected, all replicas are in sync, no operation is pending and no node
/// reports a problem. On two busy CPUs without hardware virtualisation, a guest boot alone takes a minute.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);
/// Initial size of each guest's volume, and of the hotplugged one.
const SIZE: &str = "64M";
const EXTRA_SIZE: &str = "16M";
/// The firmware needs memory beside the kernel's.
const UEFI_MEMORY: &str = "320M";
/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Configuration of a testbed.
#[derive(Clone, Debug)]
pub struct TestbedConfig {
    /// Program that its nodes run.
    pub program: PathBuf,
    /// Directory with the small test guest, as `vmlinuz` and `initrd.img`.
    pub guest: PathBuf,
    /// Number of nodes, at least 3.
    pub nodes: u8,
    /// Temporary directory for the pools, which use only the space written.
    pub pools_dir: PathBuf,
    /// An operator works on it. That takes more guests.
    pub busy: bool,
    /// A careless operator works on it between the faults.
    pub careless: bool,
    /// Number of its guests.
    pub vms: usize,
    /// Its pools have file systems of their own, which can take snapshots.
    pub snapshots: bool,
    /// It has racks and two links, and rebuilds lost replicas within seconds.
    pub self_healing: bool,
    /// Its guests are backed up every minute, and each backup is restored and checked in the end.
    pub backups: bool,
    /// Its volumes are in a shared pool of this kind.
    pub shared_storage: Option<LabStorageKind>,
    /// The hardware of each guest. Empty: all are plain.
    pub hardware: Vec<Hardware>,
}

impl TestbedConfig {
    fn has(&self, guest: usize, feature: GuestHardwareVariant) -> bool {
        self.hardware.get(guest).is_some_and(|hardware| hardware.contains(&feature))
    }
}

/// A running testbed, torn down on drop.
#[derive(Debug)]
pub struct RunningLabTestbed {
    pub guests: &'static [LabVmDefinition],
    /// One monitor per guest.
    pub monitors: Vec<GuestProbeSet>,
    viewers: Vec<ReconnectingVncViewer>,
    /// Monitors the switch between the guests and their clients.
    pub fdb: FdbMonitor,
    /// Label clients on all nodes.
    pub users: LabelLinearizabilityProbe,
    pub nodes: LabNodes,
    /// The size of each guest's volume, in bytes, as far as an operator was told that it has grown.
    pub sizes: [u64; GUESTS.len()],
    /// An operator works on it.
    pub is_busy: bool,
    /// See [`TestbedConfig::careless`].
    pub is_careless: bool,
    /// The jobs that must succeed between two faults.
    pub(crate) healthy_jobs: HealthyJobs,
    pub(crate) journal: ChaosRunTextLog,
    /// Ends every wait in this lab.
    pub(crate) interrupt: ChaosRunCancellationFlag,
    pub(crate) storage: Option<Mutex<LabStorage>>,
    /// The lab. Dropped before the disks, which its daemons use.
    pub lab: TempLab,
    pub(crate) disks: LabPoolDirectories,
}

impl RunningLabTestbed {
    /// Creates or deletes the side bridge of a host. It may be that way already.
    pub(crate) fn set_side_bridge(&self, node: &str, exists: bool) -> Result<()> {
        let line = if exists {
            format!("ip link add {SIDE_BRIDGE} up type bridge")
        } else {
            format!("ip link delete {SIDE_BRIDGE}")
        };
        self.journal.note(&format!("{node}# {line}"));
        self.lab
            .host(node)?
            .exec(&split_args(&line))
            .map(drop)
            .with_context(|| format!("cannot run `{line}` on {node}"))
    }

    /// Creates a lab and starts the guests. `started` is the start of the run.
    ///
    /// # Errors
    /// Something cannot be created or does not come up, or the run is interrupted.
    pub fn set_up(config: &TestbedConfig, started: Instant, interrupt: &ChaosRunCancellationFlag) -> Result<Self> {
        let guests = guests(config.vms);
        let disks = LabPoolDirectories::create(&config.pools_dir, config.nodes, config.snapshots, config.self_healing)?;
        // The servers' disks are in the lab's directory, for which the default, a tmpfs, may be too small.
        let dir = config.shared_storage.map(|_| config.pools_dir.join(format!("pollux-chaos-lab.{}", process::id())));
        let lab = TempLab::create(&config.program, config.nodes, 1 + u8::from(config.self_healing), dir, Lab::up)?;
        let fdb = FdbMonitor::start(&lab.switch_namespace()).context("cannot start `bridge`; install iproute2")?;
        let hosts: Result<Vec<_>, _> = (1..=config.nodes).map(|number| lab.host(&node(number))).collect();
        let nodes = LabNodes::new(hosts?, guests, interrupt);
        let users =
            LabelLinearizabilityProbe::start(nodes.hosts(), started).context("cannot start the label clients")?;
        let mut testbed = Self {
            guests,
            monitors: Vec::new(),
            viewers: Vec::new(),
            fdb,
            users,
            nodes,
            sizes: [0; GUESTS.len()],
            is_busy: config.busy,
            is_careless: config.careless,
            healthy_jobs: HealthyJobs { snapshots: config.snapshots, others: config.busy },
            journal: ChaosRunTextLog::new(started),
            interrupt: interrupt.clone(),
            storage: None,
            lab,
            disks,
        };

        testbed.wait_formed()?;
        for via in 0..testbed.nodes.hosts().len() {
            testbed.add_pools(via)?;
            if config.careless {
                testbed.set_side_bridge(testbed.nodes.hosts()[via].name(), true)?;
            }
        }
        if config.self_healing {
            testbed.set_up_site()?;
        }
        if let Some(kind) = config.shared_storage {
            let storage = LabStorage::start(&testbed.lab, kind)?;
            testbed.run_checked(0, &storage.add_command(SHARED_POOL))?;
            testbed.storage = Some(Mutex::new(storage));
        }
        testbed.create_volume(EXTRA_VOLUME, EXTRA_SIZE, &[1, 2, 3])?;
        testbed.start_guests(config, started)?;
        Ok(testbed)
    }

    /// Starts the guests one after the other, each with its monitor and any viewer.
    fn start_guests(&mut self, config: &TestbedConfig, started: Instant) -> Result<()> {
        for (number, guest) in self.guests.iter().enumerate() {
            ensure!(!self.interrupt.is_set(), "the run was interrupted");
            let monitor = self.start_guest(config, number, started);
            self.monitors.push(monitor.with_context(|| format!("VM {} does not come up", guest.name))?);

            if config.has(number, GuestHardwareVariant::Viewer) {
                let sockets = self.nodes.hosts().iter().filter_map(pollux_lab::LabNamespaceHost::socket).collect();
                let viewer = ReconnectingVncViewer::attach(guest.name, sockets);
                self.viewers.push(viewer.context("a viewer gets no picture")?);
            }
        }
        Ok(())
    }

    /// Adds the pools of node `via` (from 0) to the cluster.
    pub(super) fn add_pools(&self, via: usize) -> Result<()> {
        POOLS.into_iter().try_for_each(|pool| {
            let path = self.disks.pool_dir(self.nodes.hosts()[via].name(), pool);
            self.run_checked(via, &to_args(&["pool", "add", pool, &path.to_string_lossy(), "--allow-unsafe-storage"]))
        })
    }

    /// Waits until every node sees the others, and no problem.
    fn wait_formed(&self) -> Result<()> {
        let started = Instant::now();
        let within = formation_timeout(self.nodes.hosts().len());
        loop {
            let reason = match self.nodes.inventory() {
                Ok(inventory) => match inventory.node_problem() {
                    Some(reason) => reason,
                    None => return Ok(()),
                },
                Err(reason) => reason.to_string(),
            };
            ensure!(!self.interrupt.is_set() && started.elapsed() < within, "the new cluster is unhealthy: {reason}");
            self.interrupt.sleep(POLL_INTERVAL);
        }
    }

    /// Creates a guest's volumes and its VM.
    fn create(&self, config: &TestbedConfig, number: usize, guest: &LabVmDefinition) -> Result<()> {
        let name = guest.name;
        let home = guest.nodes[0];
        let has = |feature| config.has(number, feature);
        let agent = if has(GuestHardwareVariant::NoAgent) { " pollux.agent=off" } else { "" };
        let append = format!("{KERNEL_OPTIONS} pollux.ip={}/24 pollux.hostname={name}{agent}", address(number));
        let memory = if has(GuestHardwareVariant::Uefi) { UEFI_MEMORY } else { MEMORY };
        let mut create = to_args(&["vm", "create", name, "--node", &node(home), "--memory", memory, "--nic", "br0"]);
        // It gets its protection once it has booted.
        create.extend(to_args(&["--protect", "none"]));

        if has(GuestHardwareVariant::Uefi) {
            let volume = format!("{name}-boot");
            self.import_boot_volume(config, &volume, &append)?;
            create.extend(to_args(&["--firmware", "uefi", "--volume", &volume]));
        } else {
            let [kernel, initrd] =
                ["vmlinuz", "initrd.img"].map(|file| config.guest.join(file).to_string_lossy().into_owned());
            create.extend(to_args(&["--kernel", &kernel, "--initrd", &initrd, "--append", &append]));
        }

        let mut volumes = vec![(guest.volume(), SIZE, guest.nodes)];
        if has(GuestHardwareVariant::ExtraDisk) {
            volumes.push((format!("{name}-more"), EXTRA_SIZE, &[1, 2, 3]));
        }
        for (volume, size, nodes) in volumes {
            self.create_volume(&volume, size, nodes)?;
            create.extend(to_args(&["--volume", &volume]));
        }

        let flags = [
            (GuestHardwareVariant::TwoVcpus, "--vcpus=2"),
            (GuestHardwareVariant::Screen, "--screen"),
            (GuestHardwareVariant::Tpm, "--tpm"),
        ];
        create.extend(flags.into_iter().filter(|(feature, _)| has(*feature)).map(|(_, flag)| flag.to_owned()));
        self.run_checked(usize::from(home) - 1, &create)
    }

    /// Builds a disk from which UEFI boots the test guest with the kernel options `append`, and imports it as `volume`.
    fn import_boot_volume(&self, config: &TestbedConfig, volume: &str, append: &str) -> Result<()> {
        let dir = tempfile::tempdir_in(&config.pools_dir)?;
        let image = dir.path().join("boot.img");
        run_checked(Command::new(config.guest.with_file_name("esp")).arg(&image).args(["--append", append]))?;
        let import = to_args(&["volume", "import", volume, "--format", "raw", "--from", &image.to_string_lossy()]);
        self.run_checked(0, &self.with_pools(import, &[1, 2, 3]))
    }

    fn start_guest(&self, config: &TestbedConfig, number: usize, started: Instant) -> Result<GuestProbeSet> {
        let guest = &self.guests[number];
        let interrupt = &self.interrupt;
        self.create(config, number, guest)?;
        let address = address(number);
        // With UEFI the boot volume is the first disk.
        let disk = if config.has(number, GuestHardwareVariant::Uefi) { "vdb" } else { "vda" };
        let lan = self.lab.host("lan")?;
        wait_for_guest(&lan, address, interrupt, |_| true)?;
        // The wait for a healthy cluster covers this.
        self.run_checked(0, &to_args(&["vm", "protect", guest.name, guest.protection.as_str(), "--detach"]))?;

        let vm: Vm = self.nodes.query(0, &["vm", "show", guest.name])?;
        let mac = vm.nics.first().map(|nic| nic.mac.clone()).context("it has no NIC")?;
        let mut monitor = GuestProbeSet::start(&lan, address, &mac, disk, started)?;
        let errors = monitor.check_integrity(0, interrupt);
        ensure!(errors.is_empty(), "{}", errors.join("; "));
        // The first boot is not a reboot.
        let _ = monitor.mark(0, &self.fdb)?;
        Ok(monitor)
    }

    pub(crate) fn run_checked(&self, via: usize, args: &[String]) -> Result<()> {
        let line = args.join(" ");
        let output = self.nodes.run(via, args)?;
        let (outcome, reason) =
            cli_outcome::classify(args, &output).map_err(|reason| anyhow!("`pollux {line}`: {reason}"))?;
        ensure!(outcome == CliRunOutcome::Done, "`pollux {line}`: {reason}");
        Ok(())
    }

    /// A node whose daemon does not run, although its host is not dead.
    #[must_use]
    pub fn stopped_node(&self) -> Option<String> {
        let nodes = self.lab.status().ok()?.nodes;
        let stopped = nodes.into_iter().filter(|node| node.daemon == LabDaemonState::Stopped);
        stopped.map(|node| node.name).find(|name| self.nodes.index_of(name).is_some())
    }

    /// Tears everything down.
    ///
    /// # Errors
    /// The lab leaves something behind.
    pub fn destroy(self) -> Result<()> {
        let Self { monitors, fdb, users, lab, disks, .. } = self;
        drop((monitors, fdb, users));
        let down = lab.destroy();
        drop(disks);
        down
    }

    fn create_volume(&self, name: &str, size: &str, nodes: &[u8]) -> Result<()> {
        self.run_checked(0, &self.with_pools(to_args(&["volume", "create", name, "--size", size]), nodes))
    }

    /// Adds the shared pool to a command, or else the pools of these nodes.
    fn with_pools(&self, mut create: Vec<String>, nodes: &[u8]) -> Vec<String> {
        let local = nodes.iter().map(|number| format!("{}:{}", node(*number), POOLS[0]));
        let pools = if self.storage.is_some() { vec![SHARED_POOL.to_owned()] } else { local.collect() };
        create.extend(pools.into_iter().flat_map(|pool| ["--pool".to_owned(), pool]));
        create
    }
}
