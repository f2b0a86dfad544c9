//! The effects of a fault on a user's VM, as the record has them. Pure.

use pollux_api::EventView;
use pollux_state::frozen;

use super::{aim::Aimed, observer::Told, seen::Seen};
use crate::{
    deeds::Meanwhile,
    record::{Effect, Order, Owners, Silence},
    standing::Standing,
};

/// One VM in one round.
#[derive(Debug)]
pub(super) struct Case<'a> {
    /// Its name.
    pub(super) vm: &'a str,
    /// Its place and protection right before the fault.
    pub(super) was: Standing,
    /// An operator's effects on it.
    pub(super) meanwhile: Meanwhile,
    /// The cluster's word on it.
    pub(super) seen: &'a Seen,
    /// Events since the fault.
    pub(super) events: &'a [EventView],
    /// Its worst silence.
    pub(super) silence: Silence,
}

impl Case<'_> {
    /// The effects of this fault. Of a canary its client has `told` more.
    pub(super) fn effect(self, aimed: &Aimed, told: Option<Told>) -> Effect {
        let Self { vm, was, meanwhile, seen, events, silence } = self;
        let (protection, excuse) = was.held(meanwhile);
        let hit = aimed.hits(vm, &was.node);
        let starts = events.iter().filter(|event| frozen::is_vm_start(&event.text, vm)).count();
        let boots = starts.max(told.as_ref().map_or(0, |told| told.boots));
        Effect {
            vm: vm.to_owned(),
            protection,
            excuse: excuse.map(str::to_owned),
            hit,
            // By the log, which gives a VM to one node at a time. The report says that nobody else looked.
            owners: told.as_ref().and_then(|told| told.twice.clone()).map_or(Owners::One, Owners::Two),
            stays: seen.stays(vm),
            answers: told.as_ref().map(|told| told.answers),
            lost: told.map(|told| told.lost).unwrap_or_default(),
            order: Order::default(),
            boots: u32::try_from(boots).unwrap_or(u32::MAX),
            may_boot: was.may_boot(aimed.entry.fault, hit, meanwhile),
            silence: Some(Silence { parts: seen.parts(vm), ..silence }),
        }
    }
}
