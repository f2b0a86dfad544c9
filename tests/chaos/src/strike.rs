//! Doing a fault to a cluster, and ending it.

use std::time::{Duration, Instant};

use crate::{
    daemons::DaemonInjector,
    facts::Facts,
    fault::Fault,
    injector::{Injector, LabInjector},
    interrupt::Interrupt,
    journal::Journal,
    stage::Stage,
    standing::Standing,
    workload::STEP_EVERY,
};

/// A guest may be between two machines at this moment; for so long one is looked for.
const QEMU: Duration = Duration::from_secs(30);
/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A second node has taken over within this, counted from the last look before the fault.
const TAKEN_OVER: Duration = Duration::from_secs(5);

/// The outcome of a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Struck {
    /// It took hold, and is over.
    Over,
    /// It did not take hold.
    Missed(String),
    /// It took hold, and what it was done to does not come back.
    Stays(String),
}

/// A fault that was done.
#[derive(Clone, Debug)]
pub struct Strike {
    /// Its outcome.
    pub struck: Struck,
    /// Each guest right before it, in their order.
    pub was: Vec<Standing>,
    /// The time in which something else may have changed what it costs a guest, since the beginning of the run.
    pub within: (Duration, Duration),
}

/// Looks at the guests, does the fault, waits for as long as it lasts, and ends it.
#[must_use]
pub fn strike(stage: &Stage, fault: &Fault, before: &Facts, journal: &Journal, interrupt: &Interrupt) -> Strike {
    hurry(stage, fault, before, interrupt);
    let began = Instant::now();
    loop {
        let from = journal.now();
        let vms = stage.nodes.vms().unwrap_or_else(|| before.vms.clone());
        journal.note(&format!("{} begins", fault.text()));
        let lab = LabInjector { stage, vms: &vms };
        let daemons = DaemonInjector { lab };
        // Daemons take a moment to agree on a fault. One from outside comes in the middle of an operator's work.
        let from_outside = stage.is_busy && !matches!(fault, Fault::Itself { .. });
        let injector: &dyn Injector = if from_outside { &lab } else { &daemons };
        let struck = inflict(injector, fault, interrupt);
        journal.note(&format!("{} ended: {struck:?}", fault.text()));
        let again = matches!((fault, &struck), (Fault::KillVm { .. }, Struck::Missed(_)));
        if !again || began.elapsed() > QEMU || interrupt.is_set() {
            // A dead host costs a guest what it had at that moment; to a silent one a guest may still move.
            let until = if fault.is_silence() { journal.now() } else { from + TAKEN_OVER };
            return Strike { struck, was: Standing::all(stage.guests, &vms), within: (from, until) };
        }
        interrupt.sleep(LOOK_EVERY);
    }
}

/// Has the guests that the fault will hit write meanwhile. Few of their usual writes are under way at any one moment, and those are the ones
/// that a fault can tear or lose.
fn hurry(stage: &Stage, fault: &Fault, before: &Facts, interrupt: &Interrupt) {
    let standings = Standing::all(stage.guests, &before.vms);
    for (guest, (was, watcher)) in standings.iter().zip(&stage.watchers).enumerate() {
        if fault.hits(guest, &was.node) {
            watcher.hurry();
        }
    }
    interrupt.sleep(STEP_EVERY);
}

/// Begins a fault, and ends it when its time is over or somebody wants an end.
fn inflict(injector: &dyn Injector, fault: &Fault, interrupt: &Interrupt) -> Struck {
    if let Err(why) = injector.begin(fault) {
        return Struck::Missed(why.to_string());
    }
    interrupt.sleep(fault.lasts());
    injector.end(fault).map_or_else(|why| Struck::Stays(why.to_string()), |()| Struck::Over)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::injector::InjectError;

    /// Writes down what it is told.
    #[derive(Default)]
    struct Notes {
        told: RefCell<Vec<&'static str>>,
        does_not_begin: bool,
        does_not_end: bool,
    }

    impl Notes {
        fn note(&self, what: &'static str, fails: bool) -> Result<(), InjectError> {
            self.told.borrow_mut().push(what);
            if fails { Err(std::io::Error::other(format!("it does not {what}")).into()) } else { Ok(()) }
        }
    }

    impl Injector for Notes {
        fn begin(&self, _: &Fault) -> Result<(), InjectError> {
            self.note("begin", self.does_not_begin)
        }

        fn end(&self, _: &Fault) -> Result<(), InjectError> {
            self.note("end", self.does_not_end)
        }
    }

    #[test]
    fn a_fault_that_has_begun_ends_and_one_that_has_not_is_missed() {
        let fault = Fault::Kill { node: 1, away: Duration::ZERO };
        let inflicted = |injector: Notes| {
            let struck = inflict(&injector, &fault, &Interrupt::default());
            (struck, injector.told.into_inner())
        };
        assert_eq!(inflicted(Notes::default()), (Struck::Over, vec!["begin", "end"]));
        let missed = Struck::Missed("it does not begin".into());
        assert_eq!(inflicted(Notes { does_not_begin: true, ..Notes::default() }), (missed, vec!["begin"]));
        let stays = Struck::Stays("it does not end".into());
        assert_eq!(inflicted(Notes { does_not_end: true, ..Notes::default() }), (stays, vec!["begin", "end"]));
    }
}
