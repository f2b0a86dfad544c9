//! A run on real hosts: daemons break themselves, users' own VMs are watched from here, and all of it is recorded.
//!
//! ```text
//!   prepare --> plan: the fate of each VM --> play:  ready --> strike --> recover --> record
//!                                                      ^          |          |           |
//!                                                      '----------|----------|-----------'
//!                                                      stop: the fault in force ends with the run
//! ```
//!
//! - `doors` lead to the daemons, and `look` is what they tell.
//! - `watched` are the VMs, `canaries` those that the run makes for itself, each with an `observer`, and `work` is an operator's command at the same time.
//! - `aim` makes an order of each entry of the scenario. `seen` keeps what the cluster tells until it is well again, and knows when to stop; `effects`
//!   puts that into the record. These are pure.
//! - `play` does one after the other, with a limit for each wait.

mod aim;
mod canaries;
mod doors;
mod effects;
mod error;
mod look;
mod observer;
mod play;
mod seen;
mod watched;
mod work;

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use pollux_api::{ApiError, ErrorCode, ErrorKind, FaultForecast};
use pollux_state::chaos::FaultKind;

use self::{
    aim::{Aimed, Terms, aim},
    doors::Doors,
    look::Look,
    play::Play,
};
use crate::{
    asking,
    course::{Next, Script},
    file::{Canary, Entry, ScenarioFile, Target},
    interrupt::Interrupt,
    record::{Record, Vm},
    standing::Standing,
};

/// A user's decisions about a run, besides the scenario.
#[derive(Clone, Debug, Default)]
pub struct Setting {
    /// Hosts whose daemons are reached by `ssh`; empty: the daemon of this host.
    pub via: Vec<String>,
    /// Path of a daemon's socket on its host.
    pub socket: PathBuf,
    /// The program `pollux`, for an operator's commands.
    pub program: PathBuf,
    /// Words by which problems are accepted, such as the name of a VM.
    pub accept: Vec<String>,
    /// VMs whose nodes are spared.
    pub without: Vec<String>,
    /// Directory of the small test guest on each host, for canaries.
    pub guest: PathBuf,
}

/// A run that can begin.
#[derive(Debug)]
pub struct Exercise {
    doors: Doors,
    terms: Terms,
    /// The program `pollux`.
    program: PathBuf,
    /// Directory of the small test guest on each host.
    guest: PathBuf,
    /// The scenario as it was written.
    file: ScenarioFile,
    /// The same as it is played.
    script: Script,
    /// Names of the nodes.
    nodes: Vec<String>,
    /// VMs that are watched.
    vms: Vec<Vm>,
}

impl Setting {
    /// Options of `pollux chaos run` that say the same.
    fn options(&self) -> String {
        let via = (!self.via.is_empty()).then(|| format!("--via {}", self.via.join(",")));
        let accept = self.accept.iter().map(|word| format!("--accept {word}"));
        let without = self.without.iter().map(|vm| format!("--without {vm}"));
        via.into_iter().chain(accept).chain(without).collect::<Vec<_>>().join(" ")
    }
}

impl Exercise {
    /// Reaches the cluster, and finds the VMs of the scenario there. The calling thread has to outlive the result.
    ///
    /// # Errors
    /// A daemon does not answer, or the scenario is for another cluster.
    pub fn prepare(setting: Setting, file: ScenarioFile, seed: u64, interrupt: &Interrupt) -> Result<Self, ApiError> {
        if file.watches.is_empty() && file.canaries.is_empty() {
            let todo =
                "add `[[watch]]` with a VM and its address, or a `[[canary]]`: docs/cli.md, \"A scenario of faults\"";
            return Err(
                ApiError::invalid("the scenario watches no VM, so nobody could tell if one is silent").todo(todo)
            );
        }
        // A VM that is silent before the first fault proves nothing.
        if let Err((number, why)) = asking::each_answers(&file.addresses()) {
            let whose =
                file.watches.get(number).map_or_else(|| "the reference".to_owned(), |it| format!("VM {}", it.vm));
            if matches!(&why, asking::ProbeError::SpawnPing(error) if error.kind() == io::ErrorKind::NotFound) {
                let todo = "install iputils-ping on this machine, or have it asked by `tcp` or `http`";
                // The API has no code for a program that the client lacks.
                let error = ApiError::new(ErrorCode::Unknown, format!("nobody can ask {whose}: {why}")).todo(todo);
                return Err(ApiError { kind: ErrorKind::Unavailable, ..error });
            }
            let todo = "check its address in the scenario";
            return Err(
                ApiError::new(ErrorCode::FailedPrecondition, format!("{whose} does not answer: {why}")).todo(todo)
            );
        }
        let doors = Doors::open(&setting.via, &setting.socket, interrupt)?;
        let look = doors.look(None)?;
        let missing = |name: &String| look.vm(name).is_none();
        if let Some(name) =
            file.watches.iter().map(|watch| &watch.vm).chain(&setting.without).find(|name| missing(name))
        {
            return Err(ApiError::new(ErrorCode::VmNotFound, format!("there is no VM {name}"))
                .vm(name)
                .todo("see `pollux vm list`"));
        }
        let is_watched = |name: &String| file.watches.iter().any(|watch| watch.vm == *name);
        let watched = look.vms.iter().filter(|vm| is_watched(&vm.name));
        let watched = watched.map(|vm| Vm { name: vm.name.clone(), protection: Standing::of(vm).protection });
        let canaries = file.canaries.iter().map(|canary| Vm { name: canary.name(), protection: canary.protection });
        let vms: Vec<Vm> = watched.chain(canaries).collect();
        let nodes: Vec<String> = look.cluster.nodes.iter().map(|node| node.name.clone()).collect();
        let script = Script::new(file.clone(), seed, &nodes, &vms).repeated_by(setting.options());
        let Setting { program, accept, without, guest, .. } = setting;
        let terms = Terms { accept, without, door: doors.only().map(str::to_owned) };
        Ok(Self { doors, terms, program, guest, file, script, nodes, vms })
    }

    /// The forecast for each fault of the scenario if it began now. Without faults the seed chooses; then it is that for the death of each node.
    ///
    /// # Errors
    /// A fault has no victim in this cluster, or nobody answers.
    pub fn plan(&self) -> Result<Vec<FaultForecast>, ApiError> {
        let look = self.doors.look(None)?.expecting(&self.file.canaries);
        let faults = if self.script.left() == 0 { self.on_each(FaultKind::Kill, &look)? } else { self.faults(&look)? };
        faults.iter().map(|aimed| self.doors.forecast(&aimed.order)).collect()
    }

    /// This fault on each node that can have it.
    fn on_each(&self, kind: FaultKind, look: &Look) -> Result<Vec<Aimed>, ApiError> {
        let (mut faults, mut spared) = (Vec::new(), Vec::new());
        for node in &self.nodes {
            let entry = Entry { on: Some(Target::Node(node.clone())), ..Entry::new(kind) };
            match aim(1, &entry, look, &self.terms) {
                Ok(aimed) => faults.push(aimed),
                Err(why) => spared.push(why.to_string()),
            }
        }
        if faults.is_empty() {
            return Err(ApiError::new(
                ErrorCode::FaultRejected,
                format!("no node can have a fault: {}", spared.join("; ")),
            ));
        }
        Ok(faults)
    }

    /// True if it is done to a canary, which is yet to be made, or to its node.
    fn is_about_canary(&self, entry: &Entry) -> bool {
        let names: Vec<String> = self.file.canaries.iter().map(Canary::name).collect();
        matches!(&entry.on, Some(Target::Owner(vm) | Target::Second(vm)) if names.contains(vm))
    }

    fn faults(&self, look: &Look) -> Result<Vec<Aimed>, ApiError> {
        let (mut script, mut faults) = (self.script.clone(), Vec::new());
        loop {
            match script.next(|number, entry| aim(number, entry, look, &self.terms)) {
                Next::Play(aimed) if !self.is_about_canary(&aimed.entry) => faults.push(aimed),
                // It is no loss.
                Next::Play(aimed) if aimed.entry.fault == FaultKind::KillVm => {}
                // It may come to be on any node.
                Next::Play(aimed) => faults.extend(self.on_each(aimed.entry.fault, look)?),
                Next::Missed(round) => {
                    let why = round.missed.unwrap_or_default();
                    let what = format!("fault {} of the scenario, `{}`: {why}", round.number, round.fault);
                    return Err(ApiError::new(ErrorCode::FaultRejected, what)
                        .todo("change the scenario, or the options of the run"));
                }
                Next::Over => return Ok(faults),
            }
        }
    }

    /// Checks that somebody has permitted the faults.
    ///
    /// # Errors
    /// Nobody has, or too few of them.
    pub fn is_permitted(&self) -> Result<(), ApiError> {
        let todo = "allow them on a node of the cluster: `pollux chaos allow 2h --operator YOU`";
        let Some(permission) = self.doors.look(None)?.chaos.permission else {
            return Err(ApiError::new(ErrorCode::FaultRejected, "no faults are allowed now").todo(todo));
        };
        let (faults, left) = (self.script.left().max(1), usize::try_from(permission.left).unwrap_or(usize::MAX));
        if faults > left {
            let why = format!("the scenario has {faults} faults, and {} allowed {left} more", permission.operator);
            return Err(ApiError::new(ErrorCode::FaultRejected, why)
                .todo(format!("end that permission with `pollux chaos abort`, and {todo}")));
        }
        Ok(())
    }

    /// Plays the scenario until it or the time is over, something speaks against going on, or somebody wants an end. Its files go to `out`.
    ///
    /// # Errors
    /// The VMs cannot be watched, or the canaries cannot be made.
    pub fn play(
        self,
        out: &Path,
        time: Option<Duration>,
        tell: &dyn Fn(&str),
        interrupt: &Interrupt,
    ) -> Result<(Record, Script), ApiError> {
        let begun = Play::begin(self, tell, interrupt);
        let mut play = begun.map_err(|error| ApiError::internal(format!("cannot watch the VMs: {error}")))?;
        play.make_canaries()?;
        Ok(play.scenario(out, time))
    }

    /// Checks that such a run does not make, a sentence each.
    fn unseen(&self) -> Vec<String> {
        let owners = if self.file.canaries.is_empty() {
            "two copies of a VM at once, as its clients would see them: the log gives each VM to one node"
        } else {
            "two copies of your own VMs at once, and answers that they have lost: only canaries have a client that notices"
        };
        let reference = "the watcher's own network: the scenario has no `reference`";
        let reference = self.file.reference.is_none().then(|| reference.to_owned());
        let door = self.terms.door.as_ref();
        let door = door.map(|node| format!("faults of {node}, through which alone the run reached the cluster"));
        let spared = self.terms.without.iter().map(|vm| format!("faults of the nodes of VM {vm}, which was spared"));
        [Some(owners.to_owned()), reference, door].into_iter().flatten().chain(spared).collect()
    }
}
