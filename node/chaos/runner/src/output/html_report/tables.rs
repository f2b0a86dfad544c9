//! The tables of VMs and of faults.

use std::time::Duration;

use maud::{Markup, html};

use super::outages::{OUTAGE_MS_MIN, is_outage};
use crate::{
    judge::record::{ChaosRunRecord, FaultEffectOnVm, FaultRoundRecord, PostFaultRecoveryResult},
    output::{
        formatting::{format_count, format_ms},
        journal::format_elapsed,
    },
};

/// Renders rows, each with an optional ID. Cells are labelled with their column for screens too narrow for the header.
pub(super) fn table<const N: usize>(
    columns: [&str; N],
    rows: impl IntoIterator<Item = (Option<String>, [String; N])>,
) -> Markup {
    html! {
        table {
            thead { tr { @for column in columns { th { (column) } } } }
            tbody {
                @for (id, cells) in rows {
                    tr id=[id] { @for (name, cell) in columns.iter().zip(cells) { td data-column=(name) { (cell) } } }
                }
            }
        }
    }
}

pub(super) fn vms(record: &ChaosRunRecord) -> Markup {
    let rows = record.vms.iter().map(|vm| {
        let effects: Vec<&FaultEffectOnVm> = record.effects().filter(|effect| effect.vm == vm.name).collect();
        let longest_ms = effects.iter().filter_map(|effect| Some(effect.silence.as_ref()?.ms)).max();
        let limit_ms = record.limits.outage_ms(vm.protection);
        let answers = effects.iter().filter_map(|effect| effect.answers).reduce(|sum, more| sum + more);
        let cells = [
            vm.name.clone(),
            vm.protection.as_str().to_owned(),
            effects.iter().filter(|effect| is_outage(effect)).count().to_string(),
            longest_ms.map_or_else(|| "not measured".to_owned(), format_ms),
            limit_ms.map_or_else(|| "none".to_owned(), format_ms),
            effects.iter().map(|effect| u64::from(effect.boots)).sum::<u64>().to_string(),
            answers.map_or_else(|| "not counted".to_owned(), format_count),
        ];
        (None, cells)
    });
    html! {
        section {
            h2 { "VMs" }
            (table(["VM", "Protection", "Outages", "Longest", "Limit", "New boots", "Answers"], rows))
            p.faint {
                "An outage is a response gap of " (format_ms(OUTAGE_MS_MIN)) " or more. "
                "A limit applies while the VM is protected."
            }
        }
    }
}

pub(super) fn faults(record: &ChaosRunRecord) -> Markup {
    let rows = record.rounds.iter().map(|round| {
        let time = format_elapsed(Duration::from_millis(round.at_ms));
        let recovery = match &round.again {
            PostFaultRecoveryResult::After(ms) => format!("after {}", format_ms(*ms)),
            PostFaultRecoveryResult::Never(reason) => format!("no: {reason}"),
            PostFaultRecoveryResult::Unseen => "not known".to_owned(),
        };
        (Some(format!("fault-{}", round.number)), [time, fault(round), effects(round), recovery])
    });
    html! { section { h2 { "Faults" } (table(["Time", "Fault", "Effects", "All protected again"], rows)) } }
}

/// `kill leader 12s (n2)`
fn fault(round: &FaultRoundRecord) -> String {
    let missed = round.missed.iter().map(|reason| format!("; did not take effect: {reason}"));
    let victims = if round.victims.is_empty() { String::new() } else { format!(" ({})", round.victims.join(", ")) };
    format!("{}{victims}{}", round.fault, missed.collect::<String>())
}

/// `web down 1.3 s; db down 5.1 s, rebooted`
fn effects(round: &FaultRoundRecord) -> String {
    let noticed = round.effects.iter().filter(|effect| effect.boots > 0 || is_outage(effect));
    let effects: Vec<String> = noticed.map(effect).collect();
    if effects.is_empty() { "none".to_owned() } else { effects.join("; ") }
}

fn effect(effect: &FaultEffectOnVm) -> String {
    let outage_ms = effect.silence.as_ref().map_or(0, |silence| silence.ms);
    let boot = if effect.boots > 0 { ", rebooted" } else { "" };
    let excuse = effect.excuse.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    format!("{} down {}{boot}{excuse}", effect.vm, format_ms(outage_ms))
}
