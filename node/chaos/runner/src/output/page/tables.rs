//! The tables of VMs and of faults.

use std::time::Duration;

use super::{
    html::Html,
    outages::{OUTAGE_MS_MIN, is_outage},
};
use crate::{
    judge::record::{RecoveryResult, RoundRecord, RunRecord, VmEffect},
    output::{
        formatting::{format_count, format_ms},
        journal::format_elapsed,
    },
};

pub(super) fn vms(html: &mut Html, record: &RunRecord) {
    html.tag("<section>\n<h2>VMs</h2>\n");
    html.columns(&["VM", "Protection", "Outages", "Longest", "Limit", "New boots", "Answers"]);
    for vm in &record.vms {
        let effects = record.rounds.iter().flat_map(|round| &round.effects).filter(|effect| effect.vm == vm.name);
        let effects: Vec<&VmEffect> = effects.collect();
        let longest_ms = effects.iter().filter_map(|effect| Some(effect.silence.as_ref()?.ms)).max();
        let limit_ms = record.limits.outage_ms(vm.protection);
        let answers = effects.iter().filter_map(|effect| effect.answers).reduce(|sum, more| sum + more);
        html.tag("<tr>");
        html.cell("VM", &vm.name);
        html.cell("Protection", vm.protection.as_str());
        html.cell("Outages", effects.iter().filter(|effect| is_outage(effect)).count());
        html.cell("Longest", longest_ms.map_or_else(|| "not measured".to_owned(), format_ms));
        html.cell("Limit", limit_ms.map_or_else(|| "none".to_owned(), format_ms));
        html.cell("New boots", effects.iter().map(|effect| u64::from(effect.boots)).sum::<u64>());
        html.cell("Answers", answers.map_or_else(|| "not counted".to_owned(), format_count));
        html.tag("</tr>\n");
    }
    html.tag("</tbody></table>\n<p class=\"faint\">An outage is a response gap of ").text(format_ms(OUTAGE_MS_MIN));
    html.tag(" or more. A limit applies while the VM is protected.</p>\n</section>\n");
}

pub(super) fn faults(html: &mut Html, record: &RunRecord) {
    html.tag("<section>\n<h2>Faults</h2>\n");
    html.columns(&["Time", "Fault", "Effects", "All protected again"]);
    for round in &record.rounds {
        html.tag("<tr id=\"fault-").text(round.number).tag("\">");
        html.cell("Time", format_elapsed(Duration::from_millis(round.at_ms)));
        html.cell("Fault", fault(round));
        html.cell("Effects", effects(round));
        let recovery = match &round.again {
            RecoveryResult::After(ms) => format!("after {}", format_ms(*ms)),
            RecoveryResult::Never(reason) => format!("no: {reason}"),
            RecoveryResult::Unseen => "not known".to_owned(),
        };
        html.cell("All protected again", recovery);
        html.tag("</tr>\n");
    }
    html.tag("</tbody></table>\n</section>\n");
}

/// `kill leader 12s (n2)`
fn fault(round: &RoundRecord) -> String {
    let missed = round.missed.iter().map(|reason| format!("; did not take effect: {reason}"));
    let victims = if round.victims.is_empty() { String::new() } else { format!(" ({})", round.victims.join(", ")) };
    format!("{}{victims}{}", round.fault, missed.collect::<String>())
}

/// `web down 1.3 s; db down 5.1 s, rebooted`
fn effects(round: &RoundRecord) -> String {
    let noticed = round.effects.iter().filter(|effect| effect.boots > 0 || is_outage(effect));
    let effects: Vec<String> = noticed.map(effect).collect();
    if effects.is_empty() { "none".to_owned() } else { effects.join("; ") }
}

fn effect(effect: &VmEffect) -> String {
    let outage_ms = effect.silence.as_ref().map_or(0, |silence| silence.ms);
    let boot = if effect.boots > 0 { ", rebooted" } else { "" };
    let excuse = effect.excuse.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    format!("{} down {}{boot}{excuse}", effect.vm, format_ms(outage_ms))
}
