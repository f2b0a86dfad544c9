//! Nodes and VMs over time, as boxes on lines.

use std::time::Duration;

use super::{html::Html, outages::OUTAGE_MS_MIN};
use crate::{
    judge::record::{RecordedVm, RunRecord, VmSighting},
    output::{formatting::format_ms, journal::format_elapsed},
};

/// Markup of a box in the colour of a node. Beyond these, colours repeat; the names stand beside them.
const COLOURS: [&str; 6] = [
    "<span class=\"box c0\"",
    "<span class=\"box c1\"",
    "<span class=\"box c2\"",
    "<span class=\"box c3\"",
    "<span class=\"box c4\"",
    "<span class=\"box c5\"",
];

pub(super) fn draw(html: &mut Html, record: &RunRecord) {
    html.tag("<section>\n<h2>Timeline</h2>\n<div class=\"timeline\">\n");
    for (number, node) in record.nodes.iter().enumerate() {
        line(html, node, |html| self::node(html, record, number, node));
    }
    for vm in &record.vms {
        line(html, &vm.name, |html| self::vm(html, record, vm));
    }
    html.tag("<div class=\"name\"></div><div class=\"scale\">");
    for quarter in 0..=4 {
        html.tag("<span>").text(format_elapsed(Duration::from_millis(record.took_ms / 4 * quarter))).tag("</span>");
    }
    html.tag("</div>\n</div>\n<p class=\"faint\">Nodes: <span class=\"key fault\"></span> fault, <b>L</b> leads the cluster.");
    html.tag(" VMs: coloured by node, <span class=\"key out\"></span> outage.</p>\n</section>\n");
}

fn line(html: &mut Html, name: &str, boxes: impl FnOnce(&mut Html)) {
    html.tag("<div class=\"name\">").text(name).tag("</div><div class=\"line\">");
    boxes(html);
    html.tag("</div>\n");
}

/// Draws a node's leadership and faults.
fn node(html: &mut Html, record: &RunRecord, number: usize, name: &str) {
    for (from_ms, to_ms) in leader_spans(record, name) {
        html.tag(COLOURS[number % COLOURS.len()]).position(from_ms, to_ms, record.took_ms);
        html.tag(" title=\"leads from ").text(format_elapsed(Duration::from_millis(from_ms))).tag("\">L</span>");
    }
    for round in record.rounds.iter().filter(|round| round.victims.iter().any(|victim| victim == name)) {
        html.tag("<a class=\"box fault\" href=\"#fault-").text(round.number).tag("\"");
        html.position(round.at_ms, round.at_ms + round.lasted_ms, record.took_ms);
        html.tag(" title=\"").text(&round.fault).tag("\"></a>");
    }
}

/// Draws a VM's placements and outages.
fn vm(html: &mut Html, record: &RunRecord, vm: &RecordedVm) {
    let stays = placements(record, &vm.name);
    for (at, VmSighting { at_ms, node }) in stays.iter().enumerate() {
        let until_ms = stays.get(at + 1).map_or(record.took_ms, |next| next.at_ms);
        let number = record.nodes.iter().position(|known| known == node).unwrap_or_default();
        html.tag(COLOURS[number % COLOURS.len()]).position(*at_ms, until_ms, record.took_ms);
        html.tag(" title=\"").text(node).tag("\">").text(node).tag("</span>");
    }
    let effects = record.rounds.iter().flat_map(|round| &round.effects).filter(|effect| effect.vm == vm.name);
    for outage in effects.filter_map(|effect| effect.silence.as_ref()).filter(|it| it.ms >= OUTAGE_MS_MIN) {
        html.tag("<span class=\"box out\"").position(outage.at_ms, outage.at_ms + outage.ms, record.took_ms);
        html.tag(" title=\"down for ").text(format_ms(outage.ms)).tag("\"></span>");
    }
}

/// The intervals in which a node was leader, as sampled at the start of each round.
fn leader_spans(record: &RunRecord, node: &str) -> Vec<(u64, u64)> {
    let ends = record.rounds.iter().skip(1).map(|round| round.at_ms).chain([record.took_ms]);
    let begins = [0].into_iter().chain(record.rounds.iter().skip(1).map(|round| round.at_ms));
    let mut spans: Vec<(u64, u64)> = Vec::new();
    for ((round, from_ms), to_ms) in record.rounds.iter().zip(begins).zip(ends) {
        if round.leader.as_deref() != Some(node) {
            continue;
        }
        match spans.last_mut() {
            Some((_, until_ms)) if *until_ms == from_ms => *until_ms = to_ms,
            _ => spans.push((from_ms, to_ms)),
        }
    }
    spans
}

/// A VM's placements in order, deduplicated: each round repeats the last of the previous one.
fn placements(record: &RunRecord, vm: &str) -> Vec<VmSighting> {
    let effects = record.rounds.iter().flat_map(|round| &round.effects).filter(|effect| effect.vm == vm);
    let mut placements: Vec<VmSighting> = effects.flat_map(|effect| effect.stays.iter().cloned()).collect();
    placements.dedup_by(|later, earlier| later.node == earlier.node);
    placements
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::judge::record::RoundRecord;

    #[test]
    fn leader_span_ends_at_the_next_leader() {
        let round = |at_ms, leader: &str| RoundRecord { at_ms, leader: Some(leader.into()), ..RoundRecord::default() };
        let rounds = vec![round(5, "n1"), round(20, "n1"), round(40, "n2"), round(60, "n1")];
        let record = RunRecord { took_ms: 100, rounds, ..RunRecord::default() };
        assert_eq!(leader_spans(&record, "n1"), [(0, 40), (60, 100)]);
        assert_eq!(leader_spans(&record, "n2"), [(40, 60)]);
        assert!(leader_spans(&record, "n3").is_empty());
    }
}
