//! The owner's part in a change of its pair (safety rule 25).
//!
//! ```text
//!   Copying --Prepared, the log answers--> Halting --Standing--> Regroup proposed --the log has a new pair--> see `Pairing`
//!      '-------------------------------------'-------------------------'--the log has no such successor--> the guest goes on
//! ```
//! The secondary itself needs no copy. Once the guest stands only the log lets it go on: with the old secondary's
//! acknowledgements its output could leave while another one has the right to take over.

use alloc::string::String;

use pollux_state::{
    Command, VmCommand,
    id::{Generation, OpId, Owner},
    vm::{Part, Successor},
};

use crate::{
    Activity, Millis,
    core::VmCore,
    event::{Effect, Effects, Event, Progress},
    view::Seen,
};

/// Time for which a whole copy waits for a quorum, in milliseconds. All that the guest writes meanwhile is sent while it stands.
const COPY_WAITS_MS: u64 = 3_000;

#[derive(Debug)]
pub(super) struct Succession {
    successor: Successor,
    stage: Stage,
    /// For people; not yet shown.
    progress: Option<Progress>,
    /// The time since which its copy is whole.
    whole_since: Option<Millis>,
}

#[derive(Debug, PartialEq, Eq)]
enum Stage {
    Copying,
    Copied,
    Halting,
    Standing,
    Proposed,
    Failed(String),
}

impl Succession {
    pub(super) fn begin(fx: &mut Effects, seen: &Seen, successor: Successor, secondary: Owner) -> Self {
        let Successor { op, to, .. } = successor;
        let stage = if to == secondary { Stage::Copied } else { Stage::Copying };
        if stage == Stage::Copying {
            let bandwidth = seen.wishes.and_then(|wishes| wishes.bandwidth);
            fx.push(Effect::Prepare { op, to, generation: seen.generation, bandwidth });
        }
        Self { successor, stage, progress: None, whole_since: None }
    }

    pub(super) fn op(&self) -> OpId {
        self.successor.op
    }

    /// True once the log may have put the successor in its place.
    pub(super) fn is_proposed(&self) -> bool {
        self.stage == Stage::Proposed
    }

    /// The activity of an owner whose guest stands for its move.
    pub(super) fn activity(&self) -> Option<Activity> {
        let stands = matches!(self.stage, Stage::Standing | Stage::Proposed);
        (stands && self.successor.of == Part::Owner).then_some(Activity::HandedOver)
    }

    pub(super) fn take_in(&mut self, event: &Event) {
        let mine = self.successor.op;
        match (event, &self.stage) {
            (Event::Preparing(progress), Stage::Copying) if self.successor.of == Part::Owner => {
                self.progress = Some(*progress)
            }
            (Event::Prepared { op }, Stage::Copying) if *op == mine => self.stage = Stage::Copied,
            (Event::Standing { op }, Stage::Halting) if *op == mine => self.stage = Stage::Standing,
            // Also while the guest stands, as long as nothing was proposed. After that the secondary takes over from a successor that is lost.
            (Event::SuccessorLost { op, why }, _) if *op == mine && !self.is_proposed() => {
                self.stage = Stage::Failed(why.clone());
            }
            _ => {}
        }
    }

    /// Takes the next step, while the log has this successor and `secondary` protects the guest.
    pub(super) fn follow(&mut self, core: &mut VmCore, fx: &mut Effects, secondary: Owner, expect: Generation) {
        let op = self.successor.op;
        fx.extend(self.progress.take().map(Effect::Progress));
        if (core.leaving || core.keeping) && !self.is_proposed() {
            // The daemons of its other nodes may end, too, and only an owner can leave a guest to the next one.
            self.stage = Stage::Failed("the daemon of its node ends".into());
        }
        if self.stage == Stage::Copied
            && self.successor.to != secondary
            && core.now - *self.whole_since.get_or_insert(core.now) > COPY_WAITS_MS
        {
            self.stage = Stage::Failed("the cluster had no quorum when its copy was whole; try again".into());
        }
        match &self.stage {
            // Without a quorum the guest would stand until there is one (safety rule 6).
            Stage::Copied if core.sure(fx) => {
                let (owner, secondary) = self.successor.regroups(core.me, secondary);
                fx.push(Effect::Stand { op, owner: owner.node, secondary: secondary.node });
                self.stage = Stage::Halting;
            }
            Stage::Standing => {
                // Only once: the log refuses it only if the successor is gone, which the view is about to show.
                core.ask(fx, VmCommand::Regroup { vm: core.vm, op, expect }.into());
                if core.has_asked(|command| matches!(command, Command::Vm(VmCommand::Regroup { .. }))) {
                    self.stage = Stage::Proposed;
                }
            }
            Stage::Failed(why) => core.call_off(fx, op, expect, why.clone()),
            Stage::Copying | Stage::Copied | Stage::Halting | Stage::Proposed => {}
        }
    }
}
