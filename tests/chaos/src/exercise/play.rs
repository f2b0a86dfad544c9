//! Plays a scenario on real hosts, fault by fault. Each wait has a limit, and ends when somebody wants an end.

use std::{
    io,
    path::Path,
    time::{Duration, Instant},
};

use pollux_api::{AbortFaults, ApiError, ErrorKind, EventView, InjectFault};
use pollux_http::client::Client;

use super::{
    Exercise,
    aim::{Aimed, aim},
    canaries::Canaries,
    effects::Case,
    error::{Blocker, Stop},
    look::Look,
    seen::{Seen, reason_to_stop},
    watched::Watched,
    work::{Worked, at_work},
};
use crate::{
    course::{Next, Script},
    daemons::OPERATOR,
    deeds::{Deed, Meanwhile},
    figures::whole_ms,
    heard::now_ms,
    interrupt::Interrupt,
    logbook::Logbook,
    outcome::Outcome,
    record::{Again, Effect, Record, Round, Vm},
    standing::Standing,
};

/// Pause between two looks at the cluster.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Longest wait for a cluster in which a fault may begin.
const READY_MAX: Duration = Duration::from_secs(300);
/// Time after which a user is told what is waited for.
const TELL_AFTER: Duration = Duration::from_secs(5);
/// Longest wait for the end of a fault, beyond its time: its daemon has to start, and to tell the log.
const ENDED_MAX: Duration = Duration::from_secs(120);
/// Longest time without a word of any daemon. A new leader is elected within seconds.
const UNHEARD_MAX: Duration = Duration::from_secs(30);
/// Shortest fault that the other nodes have to notice, in milliseconds.
const NOTICED_MS_MIN: u64 = 10_000;
/// Silence in milliseconds up to which a VM counts as answering.
const ANSWERS_MS: u64 = 1_000;
/// Pause after a fault without a victim.
const MISSED_PAUSE: Duration = Duration::from_secs(1);

/// The end of a fault. The inner error: it did not take hold.
type Struck = Result<Result<(), ApiError>, Stop>;

/// A run under way.
pub(super) struct Play<'a> {
    run: Exercise,
    canaries: Canaries,
    watched: Watched,
    log: Logbook<'a>,
    interrupt: &'a Interrupt,
}

impl<'a> Play<'a> {
    /// Watches the VMs from now on.
    ///
    /// # Errors
    /// The watcher cannot be started.
    pub(super) fn begin(run: Exercise, tell: &'a dyn Fn(&str), interrupt: &'a Interrupt) -> io::Result<Self> {
        let began = Instant::now();
        let record = Record {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            place: format!("the cluster of {}", run.nodes.join(", ")),
            seed: run.script.decided().seed.unwrap_or_default(),
            began_ms: now_ms(),
            limits: run.file.within,
            nodes: run.nodes.clone(),
            vms: run.vms.clone(),
            users_own: true,
            unseen: run.unseen(),
            ..Record::default()
        };
        let watched = Watched::begin(&run.file, run.vms.clone(), began)?;
        Ok(Self { run, canaries: Canaries::default(), watched, log: Logbook { record, began, tell }, interrupt })
    }

    /// Makes the canaries of the scenario, and removes those of an earlier run.
    ///
    /// # Errors
    /// One cannot be made. None is left then.
    pub(super) fn make_canaries(&mut self) -> Result<(), ApiError> {
        let Exercise { doors, file, guest, .. } = &mut self.run;
        if !file.canaries.is_empty() {
            (self.log.tell)("making the canaries");
        }
        self.canaries.begin(doors, &file.canaries, guest, self.interrupt)
    }

    /// Plays until the scenario or the time is over, or something speaks against going on.
    pub(super) fn scenario(mut self, out: &Path, time: Option<Duration>) -> (Record, Script) {
        while time.is_none_or(|time| self.log.began.elapsed() < time) {
            match self.next(out) {
                Ok(true) => {}
                Ok(false) => break,
                Err(why) => {
                    self.log.say(&format!("the run ends: {why}"));
                    self.log.record.stopped = Some(why.to_string());
                    break;
                }
            }
        }
        self.part_with_canaries();
        (self.log.close(self.run.script.left()), self.run.script)
    }

    /// Holds the canaries to everything that they have acknowledged, unless the run was stopped, and removes them.
    fn part_with_canaries(&mut self) {
        let lost = if self.log.record.stopped.is_none() { self.canaries.read_back() } else { Vec::new() };
        self.log.blame(lost);
        if let Err(why) = self.canaries.end(&mut self.run.doors) {
            self.log.say(&why.to_string());
        }
    }

    /// Plays the next fault; false: there is none.
    fn next(&mut self, out: &Path) -> Result<bool, Stop> {
        self.may_go_on()?;
        self.run.doors.mend(self.interrupt);
        let look = self.look(None)?;
        if allowed(&look)? == 0 {
            return Ok(false);
        }
        let terms = &self.run.terms;
        let next = self.run.script.next(|number, entry| aim(number, entry, &look, terms));
        self.log.save(out, Some(&self.run.script));
        match next {
            Next::Over => return Ok(false),
            Next::Missed(round) => {
                self.log.add(Round { at_ms: self.log.now_ms(), ..*round });
                self.interrupt.sleep(MISSED_PAUSE);
            }
            Next::Play(aimed) => self.round(&aimed)?,
        }
        Ok(true)
    }

    /// Does one fault, waits until the cluster is well again, and records both.
    fn round(&mut self, wanted: &Aimed) -> Result<(), Stop> {
        let (number, fault, kind) = (wanted.number, wanted.entry.text(), wanted.entry.fault.name().to_owned());
        let after = wanted.entry.after.unwrap_or_default();
        let ready = self.ready(wanted).and_then(|_| {
            self.interrupt.sleep(after);
            self.ready(wanted)
        });
        let (aimed, before) = match ready {
            Ok(ready) => ready,
            Err(why) => {
                self.may_go_on()?;
                let (at_ms, missed) = (self.log.now_ms(), Some(why.to_string()));
                self.log.add(Round { number, fault, kind, at_ms, missed, ..Round::default() });
                return Err(Stop::NotReady(why));
            }
        };

        // Ctrl-C ends the wait before the fault, too.
        self.may_go_on()?;
        let cursor = self.run.doors.events(None).map(|told| told.cursor).ok();
        self.watched.forget();
        let (from, at_ms) = (self.log.began.elapsed(), self.log.now_ms());
        let (victims, leader) = (aimed.victims.clone(), before.cluster.leader.clone());
        let mut round = Round { number, fault, kind, victims, leader, at_ms, ..Round::default() };
        let mut seen = Seen::before(at_ms, &before);
        let node = aimed.unreliable();
        let (struck, worked) = match &aimed.work {
            None => (self.strike(&aimed, &mut seen), None),
            Some(work) => match self.run.doors.awake(node) {
                Ok(client) => {
                    let strike = || self.strike(&aimed, &mut seen);
                    let (struck, worked) = at_work(&self.run.program, client.socket(), work, strike);
                    (struck, Some(worked))
                }
                Err(error) => (Ok(Err(error)), None),
            },
        };
        let until = self.log.began.elapsed();

        let stop = self.end(struck, &aimed, &mut seen, &mut round);

        let deeds = worked.map(|worked| self.deeds(worked, (from, until), &mut round)).unwrap_or_default();
        let told = cursor.and_then(|cursor| self.run.doors.events(Some(cursor)).ok());
        let events = told.filter(|told| told.missed == 0).map(|told| told.events);
        if events.is_none() {
            round.open.push("no node told all events, so nobody knows which VMs booted anew".to_owned());
        }
        let meanwhile = |vm| Meanwhile::of(vm, &deeds, (from, until));
        round.effects = self.effects(&aimed, &before, &seen, &events.unwrap_or_default(), meanwhile);
        self.log.add(round);
        stop.map_or(Ok(()), Err)
    }

    /// Waits for the recovery after a fault that took hold, and ends one that the run does not see to its end. Returns the reason to end the run.
    fn end(&self, struck: Struck, aimed: &Aimed, seen: &mut Seen, round: &mut Round) -> Option<Stop> {
        if !matches!(struck, Ok(Err(_))) {
            round.lasted_ms = self.log.now_ms() - round.at_ms;
        }
        match struck {
            Ok(Ok(())) => {}
            Ok(Err(why)) => {
                round.missed = Some(why.to_string());
                return None;
            }
            Err(why) => {
                self.abort(aimed);
                return Some(why);
            }
        }
        round.again = match self.recover(aimed, seen) {
            Ok(again) => again,
            Err(why) => return Some(why),
        };
        let is_long = aimed.is_silence() && aimed.order.for_ms >= NOTICED_MS_MIN;
        round.missed = (is_long && !seen.is_noticed).then(|| "no other node noticed it".to_owned());
        match &round.again {
            Again::Never(why) => Some(Stop::NotRecovered { finding: why.clone() }),
            Again::After(_) | Again::Unseen => None,
        }
    }

    /// Waits until the fault may begin, and aims it at the cluster as it is then.
    ///
    /// # Errors
    /// It may not within [`READY_MAX`], for this reason; or somebody wants an end.
    fn ready(&self, wanted: &Aimed) -> Result<(Aimed, Look), Blocker> {
        let (since, mut is_told) = (Instant::now(), false);
        loop {
            let why = match self.ready_now(wanted) {
                Ok(ready) => return Ok(ready),
                Err(why) => why,
            };
            if self.interrupt.is_set() || since.elapsed() > READY_MAX {
                return Err(why);
            }
            if !is_told && since.elapsed() > TELL_AFTER {
                is_told = true;
                self.log.say(&format!("waits: {why}"));
            }
            self.interrupt.sleep(LOOK_EVERY);
        }
    }

    fn ready_now(&self, wanted: &Aimed) -> Result<(Aimed, Look), Blocker> {
        let look = self.run.doors.look(None)?;
        let aimed = aim(wanted.number, &wanted.entry, &look, &self.run.terms)?;
        self.obstacle(&aimed.order, &look).map_or(Ok((aimed, look)), Err)
    }

    /// The first thing that speaks against this fault now.
    fn obstacle(&self, order: &InjectFault, look: &Look) -> Option<Blocker> {
        if let Some(fault) = &look.chaos.fault {
            return Some(Blocker::FaultActive { node: fault.node.clone(), fault: fault.text.clone() });
        }
        if let Some(silent) = self.watched.silent(false).into_iter().find(|silent| silent.ms > ANSWERS_MS) {
            return Some(Blocker::VmSilent(silent.vm.to_owned()));
        }
        match self.run.doors.forecast(order) {
            Ok(forecast) => {
                forecast.impossible.into_iter().chain(forecast.problems).next().map(Box::new).map(Blocker::Problem)
            }
            Err(error) => Some(error.into()),
        }
    }

    /// Orders the fault, and looks on until its node says that it is over.
    fn strike(&self, aimed: &Aimed, seen: &mut Seen) -> Struck {
        let node = aimed.unreliable();
        let begun = self.run.doors.order(node, async |client: &Client| client.inject_fault(&aimed.order).await);
        if let Err(error) = begun {
            let may_have_begun = error.kind == ErrorKind::Unknown;
            if !may_have_begun || self.look(node)?.chaos.fault.is_none() {
                return Ok(Err(error));
            }
        }
        let limit = Duration::from_millis(aimed.order.for_ms) + ENDED_MAX;
        let since = Instant::now();
        loop {
            self.interrupt.sleep(LOOK_EVERY);
            self.may_go_on()?;
            let look = self.look(node)?;
            seen.add(self.log.now_ms(), &look, &aimed.victims);
            allowed(&look)?;
            if let Some(why) = reason_to_stop(&look, &aimed.victims, self.watched.silent(aimed.work.is_some())) {
                return Err(why);
            }
            if look.chaos.fault.is_none() {
                return Ok(Ok(()));
            }
            if since.elapsed() > limit {
                return Err(Stop::NodeTimeout(aimed.node.clone(), ENDED_MAX.as_secs()));
            }
        }
    }

    /// Waits until the same fault could begin again.
    fn recover(&self, aimed: &Aimed, seen: &mut Seen) -> Result<Again, Stop> {
        let since = Instant::now();
        loop {
            self.may_go_on()?;
            let look = self.look(None)?;
            seen.add(self.log.now_ms(), &look, &[]);
            if let Some(why) = reason_to_stop(&look, &aimed.victims, self.watched.silent(aimed.work.is_some())) {
                return Err(why);
            }
            let took_ms = whole_ms(since.elapsed());
            match self.obstacle(&aimed.order, &look) {
                None => return Ok(Again::After(took_ms)),
                Some(why) if took_ms > self.log.record.limits.again_ms => return Ok(Again::Never(why.to_string())),
                Some(_) => self.interrupt.sleep(LOOK_EVERY),
            }
        }
    }

    /// Ends the fault of a node before its time, and withdraws the permission.
    fn abort(&self, aimed: &Aimed) {
        let node = &aimed.node;
        let request = AbortFaults { operator: OPERATOR.to_owned() };
        let abort = async |client: &Client| client.abort_faults(&request).await;
        // The node first: it may not hear of what the others decide.
        let told = self.run.doors.tell(node, abort);
        let aborted = told.map_or_else(|| self.run.doors.order(aimed.unreliable(), abort), Ok);
        match aborted {
            Ok(_) => self.log.say(&format!("the fault of {node} is to end, and the permission is withdrawn")),
            Err(error) => self.log.say(&format!("the fault of {node} ends when its time is over: {}", error.message)),
        }
    }

    /// The effects on each VM that is watched.
    fn effects(
        &mut self,
        aimed: &Aimed,
        before: &Look,
        seen: &Seen,
        events: &[EventView],
        meanwhile: impl Fn(usize) -> Meanwhile,
    ) -> Vec<Effect> {
        let Self { canaries, log: Logbook { record, .. }, watched, .. } = self;
        let of = |(number, vm): (usize, &Vm)| {
            let (was, meanwhile) = (Standing::of(before.vm(&vm.name)?), meanwhile(number));
            let limit_ms = record.limits.silence_ms(was.held(meanwhile).0);
            let silence = watched.worst(&vm.name, limit_ms);
            let case = Case { vm: &vm.name, was, meanwhile, seen, events, silence };
            Some(case.effect(aimed, canaries.told(&vm.name)))
        };
        record.vms.iter().enumerate().filter_map(of).collect()
    }

    /// An operator's command as the deeds that may explain what became of a VM. What it did wrong goes into the record.
    fn deeds(&self, worked: Worked, (from, until): (Duration, Duration), round: &mut Round) -> Vec<Deed> {
        let Worked { kind, command, outcome } = worked;
        let outcome = match outcome {
            Ok((outcome, why)) => {
                let in_vain = outcome != Outcome::Done;
                round.open.extend(in_vain.then(|| format!("`pollux {command}` was {}: {why}", outcome.name())));
                outcome
            }
            Err(why) => {
                round.broken.push(format!("`pollux {command}`: {why}"));
                return Vec::new();
            }
        };
        let is_named = |name: &String| command.split_whitespace().any(|word| word == name);
        let vms = || self.log.record.vms.iter().enumerate();
        // A command about a volume may concern any of them.
        let is_about_one = vms().any(|(_, vm)| is_named(&vm.name));
        let concerned = vms().filter(|(_, vm)| !is_about_one || is_named(&vm.name));
        concerned.map(|(guest, _)| Deed { kind, guest, from, until, outcome }).collect()
    }

    /// The cluster as any node but `but` tells it.
    fn look(&self, but: Option<&str>) -> Result<Look, Stop> {
        let since = Instant::now();
        loop {
            match self.run.doors.look(but) {
                Ok(look) => return Ok(look),
                Err(error) if since.elapsed() > UNHEARD_MAX => return Err(Stop::Unreachable(error)),
                Err(_) => {
                    self.may_go_on()?;
                    self.interrupt.sleep(LOOK_EVERY);
                }
            }
        }
    }

    fn may_go_on(&self) -> Result<(), Stop> {
        if self.interrupt.is_set() { Err(Stop::Interrupted) } else { Ok(()) }
    }
}

/// Number of faults that are still allowed.
///
/// # Errors
/// A user has ended them all, or their time is over.
fn allowed(look: &Look) -> Result<u32, Stop> {
    let is_aborted = look.chaos.fault.as_ref().is_some_and(|fault| fault.aborted);
    let permission = look.chaos.permission.as_ref().filter(|_| !is_aborted);
    permission.map(|permission| permission.left).ok_or(Stop::NotPermitted)
}
