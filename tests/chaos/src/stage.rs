//! A lab with its pools and its guests, and somebody outside who watches each of them.

use std::{
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use pollux_lab::{DaemonState, formed_within};

use crate::{
    command::done,
    disks::Disks,
    facts::{EXTRA, POOLS, words},
    guests::{GUESTS, Guest, KERNEL_OPTIONS, MEMORY, address, guests, node},
    hardware::{Feature, Hardware},
    heard::Listener,
    interrupt::Interrupt,
    labels::Users,
    nodes::Nodes,
    outcome::{self, Outcome},
    own_lab::OwnLab,
    viewer::Viewer,
    views::Vm,
    watching::{Watcher, answers},
};

/// Size of each guest's volume at first, and of the one that comes and goes.
const SIZE: &str = "64M";
const EXTRA_SIZE: &str = "16M";
/// The firmware needs memory beside the kernel's.
const UEFI_MEMORY: &str = "320M";
/// Pause between two looks at it.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// The parts that a lab is made of.
#[derive(Clone, Debug)]
pub struct Setting {
    /// Program that its nodes run.
    pub program: PathBuf,
    /// Directory with the small test guest, as `vmlinuz` and `initrd.img`.
    pub guest: PathBuf,
    /// Number of nodes, at least 3.
    pub nodes: u8,
    /// Directory for the pools meanwhile, which take up what is written.
    pub at: PathBuf,
    /// An operator works on it. That takes more guests.
    pub busy: bool,
    /// Number of its guests.
    pub vms: usize,
    /// Its pools have file systems of their own, which can take snapshots.
    pub snapshots: bool,
    /// The hardware of each guest. Empty: all are plain.
    pub hardware: Vec<Hardware>,
}

impl Setting {
    fn has(&self, guest: usize, feature: Feature) -> bool {
        self.hardware.get(guest).is_some_and(|hardware| hardware.contains(&feature))
    }
}

/// All of it. Dropped, nothing is left.
#[derive(Debug)]
pub struct Stage {
    /// Its guests.
    pub guests: &'static [Guest],
    /// One for each of them.
    pub watchers: Vec<Watcher>,
    viewers: Vec<Viewer>,
    /// The switch between the guests and their clients.
    pub listener: Listener,
    /// Users on all nodes.
    pub users: Users,
    /// The nodes.
    pub nodes: Nodes,
    /// The size of each guest's volume, in bytes, as far as an operator was told that it has grown.
    pub sizes: [u64; GUESTS.len()],
    /// An operator works on it.
    pub is_busy: bool,
    /// The lab. It goes before the disks, which its daemons use.
    pub lab: OwnLab,
    pub(crate) disks: Disks,
}

impl Stage {
    /// Makes a lab, and starts the guests, in a run that began at `began`.
    ///
    /// # Errors
    /// Something cannot be made, or does not come up; or somebody wants an end.
    pub fn set_up(setting: &Setting, began: Instant, interrupt: &Interrupt) -> Result<Self> {
        let guests = guests(setting.vms);
        let disks = Disks::make(&setting.at, setting.nodes, setting.snapshots)?;
        let lab = OwnLab::up(&setting.program, setting.nodes)?;
        let listener = Listener::start(&lab.switches()).context("cannot start `bridge`; install iproute2")?;
        let hosts: Result<Vec<_>, _> = (1..=setting.nodes).map(|number| lab.host(&node(number))).collect();
        let nodes = Nodes::new(hosts?, guests, interrupt);
        let users = Users::start(nodes.hosts(), began).context("nobody can use the nodes")?;
        let (watchers, sizes, is_busy) = (Vec::new(), [0; GUESTS.len()], setting.busy);
        let mut stage =
            Self { guests, watchers, viewers: Vec::new(), listener, users, nodes, sizes, is_busy, lab, disks };
        stage.forms(interrupt)?;
        for (via, host) in stage.nodes.hosts().iter().enumerate() {
            for pool in POOLS {
                let path = stage.disks.at(host.name(), pool);
                stage.order(via, &words(&["pool", "add", pool, &path.to_string_lossy()]))?;
            }
        }
        stage.order(0, &create_volume(EXTRA, EXTRA_SIZE, &[1, 2, 3]))?;
        for (number, guest) in guests.iter().enumerate() {
            ensure!(!interrupt.is_set(), "the run was interrupted");
            let watcher = stage.begin(setting, number, guest, began, interrupt);
            stage.watchers.push(watcher.with_context(|| format!("VM {} does not come up", guest.name))?);
            if setting.has(number, Feature::Viewer) {
                let sockets = stage.nodes.hosts().iter().filter_map(pollux_lab::Host::socket).collect();
                stage.viewers.push(Viewer::attach(guest.name, sockets).context("a viewer gets no picture")?);
            }
        }
        Ok(stage)
    }

    /// Waits until every node sees the others, and no problem.
    fn forms(&self, interrupt: &Interrupt) -> Result<()> {
        let (began, within) = (Instant::now(), formed_within(self.nodes.hosts().len()));
        loop {
            let why = match self.nodes.look() {
                Ok(facts) => match facts.amiss_with_nodes() {
                    Some(why) => why,
                    None => return Ok(()),
                },
                Err(why) => why.to_string(),
            };
            ensure!(!interrupt.is_set() && began.elapsed() < within, "the new cluster is not well: {why}");
            interrupt.sleep(LOOK_EVERY);
        }
    }

    /// Creates a guest's volumes and its VM.
    fn create(&self, setting: &Setting, number: usize, guest: &Guest) -> Result<()> {
        let (name, home, has) = (guest.name, guest.nodes[0], |feature| setting.has(number, feature));
        let agent = if has(Feature::NoAgent) { " pollux.agent=off" } else { "" };
        let append = format!("{KERNEL_OPTIONS} pollux.ip={}/24 pollux.hostname={name}{agent}", address(number));
        let memory = if has(Feature::Uefi) { UEFI_MEMORY } else { MEMORY };
        let mut create = words(&["vm", "create", name, "--node", &node(home), "--memory", memory, "--nic", "br0"]);
        if has(Feature::Uefi) {
            let (volume, dir) = (format!("{name}-boot"), tempfile::tempdir_in(&setting.at)?);
            let image = dir.path().join("boot.img");
            done(Command::new(setting.guest.with_file_name("esp")).arg(&image).args(["--append", &append]))?;
            let import = words(&["volume", "import", &volume, "--format", "raw", "--from", &image.to_string_lossy()]);
            self.order(0, &with_pools(import, &[1, 2, 3]))?;
            create.extend(words(&["--firmware", "uefi", "--volume", &volume]));
        } else {
            let [kernel, initrd] =
                ["vmlinuz", "initrd.img"].map(|file| setting.guest.join(file).to_string_lossy().into_owned());
            create.extend(words(&["--kernel", &kernel, "--initrd", &initrd, "--append", &append]));
        }
        let extra = has(Feature::ExtraDisk).then(|| (format!("{name}-more"), EXTRA_SIZE, &[1, 2, 3][..]));
        for (volume, size, nodes) in [(guest.volume(), SIZE, guest.nodes)].into_iter().chain(extra) {
            self.order(0, &create_volume(&volume, size, nodes))?;
            create.extend(words(&["--volume", &volume]));
        }
        let flags = [(Feature::TwoVcpus, "--vcpus=2"), (Feature::Screen, "--screen"), (Feature::Tpm, "--tpm")];
        create.extend(flags.into_iter().filter(|(feature, _)| has(*feature)).map(|(_, flag)| flag.to_owned()));
        self.order(usize::from(home) - 1, &create)
    }

    fn begin(
        &self,
        setting: &Setting,
        number: usize,
        guest: &Guest,
        began: Instant,
        interrupt: &Interrupt,
    ) -> Result<Watcher> {
        self.create(setting, number, guest)?;
        let (address, disk) = (address(number), if setting.has(number, Feature::Uefi) { "vdb" } else { "vda" });
        let lan = self.lab.host("lan")?;
        answers(&lan, address, interrupt, |_| true)?;
        // Whoever waits for a cluster that is well waits for that, too.
        self.order(0, &words(&["vm", "protect", guest.name, guest.protection.word(), "--detach"]))?;
        let vm: Vm = self.nodes.ask(0, &["vm", "show", guest.name])?;
        let mac = vm.nics.first().map(|nic| nic.mac.clone()).context("it has no network card")?;
        let mut watcher = Watcher::start(&lan, address, &mac, disk, began)?;
        let wrong = watcher.examine(0, interrupt);
        ensure!(wrong.is_empty(), "{}", wrong.join("; "));
        // Its first boot is no news.
        let _ = watcher.mark(0, &self.listener)?;
        Ok(watcher)
    }

    fn order(&self, via: usize, words: &[String]) -> Result<()> {
        let asked = words.join(" ");
        let ended = self.nodes.run(via, words)?;
        let (outcome, why) = outcome::judge(words, &ended).map_err(|why| anyhow!("`pollux {asked}`: {why}"))?;
        ensure!(outcome == Outcome::Done, "`pollux {asked}`: {why}");
        Ok(())
    }

    /// A node whose daemon does not run.
    #[must_use]
    pub fn without_daemon(&self) -> Option<String> {
        let nodes = self.lab.status().ok()?.nodes;
        nodes.into_iter().find(|node| node.daemon == DaemonState::Stopped).map(|node| node.name)
    }

    /// Takes all of it down.
    ///
    /// # Errors
    /// Something of the lab is left.
    pub fn end(self) -> Result<()> {
        let Self { watchers, listener, users, lab, disks, .. } = self;
        drop((watchers, listener, users));
        let down = lab.end();
        drop(disks);
        down
    }
}

fn create_volume(name: &str, size: &str, nodes: &[u8]) -> Vec<String> {
    with_pools(words(&["volume", "create", name, "--size", size]), nodes)
}

fn with_pools(mut create: Vec<String>, nodes: &[u8]) -> Vec<String> {
    for number in nodes {
        create.extend(["--pool".to_owned(), format!("{}:{}", node(*number), POOLS[0])]);
    }
    create
}
