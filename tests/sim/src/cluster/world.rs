//! The simulated network with its nodes, and the founding of their cluster.

use std::{
    net::SocketAddr,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pollux_link::{Authority, Fingerprint, Role as Part};
use pollux_raft::{Retention, Role, Status};
use pollux_state::{
    Command, Outcome, Proposal,
    id::{ClusterId, NodeId, OpId, Owner, VmId, VolumeId},
    vm::Protection,
};
use turmoil::{Builder, Sim};

use super::{
    Control,
    life::{self, PORT},
    node::{Place, PlaceConfig},
    operator::invitation,
    recorder::Recorder,
    user::{self, User},
};
use crate::{Rng, panics};

/// Nodes that found the cluster. One more may join.
pub(super) const NODES: u64 = 3;
/// The fastest way of a datagram.
pub(super) const LATENCY_MIN: Duration = Duration::from_micros(200);
/// Longest wait for a step of the founding, or for an answer to a user.
const STEP_MAX: Duration = Duration::from_secs(60);
/// A leader has heard a majority so recently, in milliseconds.
const LED_MS: u64 = 1_000;
/// Datagrams that a socket holds.
const DATAGRAMS_MAX: usize = 4_096;

pub(super) struct World<'a> {
    pub(super) sim: Sim<'a>,
    /// The hosts that have ever been in the cluster.
    pub(super) places: Vec<Arc<Place>>,
    /// A host that could join it.
    pub(super) newcomer: Arc<Place>,
    pub(super) recorder: Arc<Recorder>,
    /// Share of datagrams with which links stop to carry any, by chance.
    loss: f64,
}

impl Drop for World<'_> {
    fn drop(&mut self) {
        self.places.iter().for_each(|place| place.forget());
    }
}

impl World<'_> {
    pub(super) fn new(
        dice: &mut Rng,
        (latency, tick): (Duration, Duration),
        marks: &Path,
        recorder: &Arc<Recorder>,
    ) -> Result<Self, String> {
        let sim = Builder::new()
            .rng_seed(dice.bits())
            .tick_duration(tick)
            .simulation_duration(Duration::MAX)
            .min_message_latency(LATENCY_MIN)
            .max_message_latency(latency)
            // Broken by chance, a link carries every third datagram again.
            .repair_rate(0.3)
            .udp_capacity(DATAGRAMS_MAX)
            .enable_random_order()
            .build();
        let cluster = ClusterId(dice.bytes());
        let authority = Authority::create(cluster).map_err(|error| error.to_string())?;
        // Few entries between snapshots, so that nodes that come back get one.
        let retention = dice.pick(&[Retention { snapshot_after: 20, entries_kept: 5 }, Retention::default()]);
        let mut place = |number: u64| {
            let name = format!("n{number}");
            let cloned = recorder.control == Some(Control::ClonedHost) && number > NODES;
            let id = NodeId(if cloned { NODES } else { number });
            let address = SocketAddr::new(sim.lookup(name.as_str()), PORT);
            let identity = authority.identity(id, &name, Part::Member).map_err(|error| error.to_string())?;
            let key = Fingerprint::of(identity.public_key()).0;
            let founding = (number == 1).then(|| {
                let command = Command::Found { cluster, name: name.clone(), address, key };
                Proposal { user: None, id: OpId(dice.bytes()), by: id, at: 1, command }
            });
            Ok::<_, String>(Arc::new(Place::new(PlaceConfig {
                id,
                address,
                identity,
                recorder: recorder.clone(),
                founding,
                retention,
                marks: marks.join(&name),
                name,
                seed: dice.bits(),
            })))
        };
        let places = (1..=NODES).map(&mut place).collect::<Result<Vec<_>, _>>()?;
        let newcomer = place(NODES + 1)?;
        Ok(Self { sim, places, newcomer, recorder: recorder.clone(), loss: 0.0 })
    }

    /// The hosts that have not left the cluster.
    pub(super) fn members(&self) -> Vec<usize> {
        let state = self.recorder.newest().state;
        (0..self.places.len()).filter(|host| !state.is_removed(self.places[*host].id)).collect()
    }

    /// True if a node leads the cluster, and a majority follows.
    pub(super) fn is_led(&self) -> bool {
        let heard = |status: Status| status.role == Role::Leader && status.quorum_seen_ms.is_some_and(|ms| ms < LED_MS);
        self.places.iter().filter_map(|place| place.daemon()).any(|daemon| heard(daemon.consensus.status()))
    }

    pub(super) fn name(&self, node: usize) -> &str {
        &self.places[node].name
    }

    /// All nodes but this one.
    pub(super) fn others(&self, node: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.places.len()).filter(move |other| *other != node)
    }

    /// All links, each once.
    fn links(&self) -> impl Iterator<Item = (usize, usize)> + use<> {
        let nodes = self.places.len();
        (0..nodes).flat_map(move |one| (one + 1..nodes).map(move |other| (one, other)))
    }

    /// From here on links stop to carry datagrams by chance, with this share of them.
    pub(super) fn break_links(&mut self, share: f64) {
        self.loss = share;
        self.sim.set_fail_rate(share);
        self.links().for_each(|link| self.break_link(link, None));
    }

    /// Gives one link a share of its own, or takes it away.
    pub(super) fn break_link(&mut self, (a, b): (usize, usize), share: Option<f64>) {
        let (a, b) = (self.places[a].name.as_str(), self.places[b].name.as_str());
        self.sim.set_link_fail_rate(a, b, share.unwrap_or(self.loss));
    }

    /// Every link carries datagrams again.
    pub(super) fn repair_links(&self) {
        self.links().for_each(|(a, b)| self.sim.repair(self.name(a), self.name(b)));
    }

    /// True if the daemon of this incarnation runs.
    pub(super) fn lives_as(&self, owner: Owner) -> bool {
        let lives = self.places.iter().filter_map(|place| place.daemon()?.life);
        lives.into_iter().any(|life| life.me == owner)
    }

    pub(super) fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    pub(super) fn step(&mut self) -> Result<(), String> {
        self.sim.step().map_err(|error| format!("a daemon ended: {error}"))?;
        self.recorder.set_now(self.sim.elapsed());
        if panics::any() {
            return Err("a panic".into());
        }
        self.recorder.broken().map_or(Ok(()), Err)
    }

    pub(super) fn until_time(&mut self, time: Duration) -> Result<(), String> {
        while self.now() < time {
            self.step()?;
        }
        Ok(())
    }

    fn start(&mut self, number: usize) {
        let place = self.places[number].clone();
        let name = place.name.clone();
        self.sim.host(name.as_str(), move || life::live(place.clone()));
    }

    /// A host that was accepted as a member starts its daemon.
    pub(super) fn take_in(&mut self, newcomer: Arc<Place>) {
        self.recorder.joins();
        if self.recorder.control == Some(Control::ClonedHost)
            && let Some(origin) = self.places.last()
        {
            newcomer.disk().put_back(origin.disk().copy());
        }
        self.places.push(newcomer);
        self.start(self.places.len() - 1);
    }

    pub(super) fn until(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) -> Result<(), String> {
        let most = self.now() + STEP_MAX;
        while !done(self) {
            self.step()?;
            if self.now() > most {
                return Err(format!("{what} takes too long"));
            }
        }
        Ok(())
    }

    /// The first node founds the cluster, takes the others in, and they start; the user gets the VMs.
    pub(super) fn found(&mut self, user: &mut User, vms: &[(String, Protection)]) -> Result<(), String> {
        self.start(0);
        self.until("founding", |world| world.lives(0))?;
        for number in 1..self.places.len() {
            let place = self.places[number].clone();
            while let Some(step) = invitation(&place, &self.recorder.newest().state) {
                self.decide(user, 0, step)?;
            }
            self.start(number);
            self.until("a node's first start", |world| world.lives(number))?;
        }
        for (number, (name, protection)) in vms.iter().enumerate() {
            let home = self.places[number % self.places.len()].id;
            let volume = self.has_volumes().then(|| self.make_volume(user, name)).transpose()?;
            let created = self.decide(user, 0, user::create(name, home, volume))?;
            let Outcome::Created(vm) = created else { return Err(format!("{name} was not created: {created:?}")) };
            if *protection != Protection::None {
                self.decide(user, 0, user::protect(vm, *protection))?;
            }
        }
        // A single voter that dies for good takes the cluster along.
        self.until("giving all nodes a vote", |world| {
            let daemon = world.places[0].daemon();
            daemon.is_some_and(|daemon| daemon.consensus.status().voters.len() == world.places.len())
        })?;
        let heard = |world: &Self, vm: &VmId| world.recorder.last_frame(*vm).is_some();
        self.until("starting the VMs", |world| world.recorder.newest().state.vms.keys().all(|vm| heard(world, vm)))
    }

    /// Before the founding: each VM gets a volume.
    pub(super) fn have_volumes(&self) {
        self.places.iter().chain([&self.newcomer]).for_each(|place| place.has_pool.store(true, Ordering::Relaxed));
    }

    pub(super) fn has_volumes(&self) -> bool {
        self.newcomer.has_pool.load(Ordering::Relaxed)
    }

    /// A volume with a replica on every host.
    fn make_volume(&mut self, user: &mut User, name: &str) -> Result<VolumeId, String> {
        self.until("adding pools", |world| world.recorder.newest().state.pools.len() == world.places.len())?;
        let pools = self.recorder.newest().state.pools.keys().copied().collect();
        let created = self.decide(user, 0, Command::CreateVolume { name: name.to_owned(), size: 1 << 20, pools })?;
        let Outcome::VolumeCreated(volume) = created else { return Err(format!("{name} got no volume: {created:?}")) };
        self.until("making replicas", |world| world.recorder.newest().state.why_not_ready(volume).is_none())?;
        Ok(volume)
    }

    fn lives(&self, number: usize) -> bool {
        self.places[number].daemon().is_some_and(|daemon| daemon.life.is_some())
    }

    /// The user asks for something through a node, and the cluster does it. An error is a refusal, or that no answer comes.
    pub(super) fn decide(&mut self, user: &mut User, through: usize, command: Command) -> Result<Outcome, String> {
        let what = format!("{command:?}");
        let id = user.ask(&self.places[through], command);
        self.until(&what, |world| {
            user.listen(&world.places);
            user.acknowledged.contains_key(&id)
        })?;
        let outcome = user.acknowledged[&id].outcome.clone();
        outcome.done().map_err(|refusal| format!("{what} is refused: {refusal}"))
    }
}
