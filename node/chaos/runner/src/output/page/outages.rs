//! The report's outage sections: phases and distribution.

use std::cmp::Reverse;

use super::html::Html;
use crate::{
    judge::record::{ObservedOutage, RunRecord, VmEffect},
    lab::guests::Protection,
    output::formatting::format_ms,
};

/// Shortest gap that counts as an outage, in milliseconds. A migration takes less.
pub(super) const OUTAGE_MS_MIN: u64 = 300;
/// Number of longest outages shown with their phases.
const SHOWN: usize = 100;

pub(super) fn is_outage(effect: &VmEffect) -> bool {
    effect.silence.as_ref().is_some_and(|outage| outage.ms >= OUTAGE_MS_MIN)
}

/// The longest outages, each with its phases.
pub(super) fn parts(html: &mut Html, record: &RunRecord) {
    let outages = record.rounds.iter().flat_map(|round| round.effects.iter().map(move |effect| (round, effect)));
    let mut outages: Vec<_> = outages
        .filter(|(_, effect)| is_outage(effect))
        .filter_map(|(round, effect)| Some((round, effect, effect.silence.as_ref()?)))
        .collect();
    outages.sort_by_key(|(.., outage)| Reverse(outage.ms));
    html.tag("<section>\n<h2>Outages</h2>\n");
    if outages.is_empty() {
        html.tag("<p>None.</p>\n");
    }
    for (round, effect, outage) in outages.iter().take(SHOWN) {
        html.tag("<div class=\"outage\">\n<p><b>").text(&effect.vm).tag("</b> ").text(format_ms(outage.ms)).text(", ");
        html.tag("<a href=\"#fault-").text(round.number).tag("\">").text(&round.fault).tag("</a></p>\n");
        bar(html, outage);
        html.tag("</div>\n");
    }
    if let Some(more) = outages.len().checked_sub(SHOWN).filter(|more| *more > 0) {
        html.tag("<p>").text(more).tag(" shorter ones are in the record.</p>\n");
    }
    html.tag("</section>\n");
}

/// Draws the phases as boxes. The remainder is the time until a client got a response.
fn bar(html: &mut Html, outage: &ObservedOutage) {
    if outage.parts.is_empty() {
        html.tag("<p class=\"faint\">Its phases were not recorded.</p>\n");
        return;
    }
    let known_ms: u64 = outage.parts.iter().map(|part| part.ms).sum();
    let rest_ms = outage.ms.saturating_sub(known_ms);
    let parts = outage.parts.iter().map(|part| (part.name.as_str(), part.ms));
    html.tag("<ul class=\"parts\">\n");
    for (name, ms) in parts.chain((rest_ms > 0).then_some(("answered", rest_ms))) {
        html.tag("<li style=\"flex-grow:").text(ms).tag("\">").text(name).text(" ").text(format_ms(ms)).tag("</li>\n");
    }
    html.tag("</ul>\n");
}

/// Outages by protection mode: median, 90th percentile and maximum.
pub(super) fn distribution(html: &mut Html, record: &RunRecord) {
    html.tag("<section>\n<h2>Outage durations</h2>\n");
    html.columns(&["Protection", "Outages", "Half are at most", "9 of 10 are at most", "Longest"]);
    for protection in [Protection::Lockstep, Protection::Restart, Protection::None] {
        let effects = record.rounds.iter().flat_map(|round| &round.effects);
        let matching = effects.filter(|effect| effect.protection == protection && is_outage(effect));
        let mut lengths_ms: Vec<u64> = matching.filter_map(|effect| Some(effect.silence.as_ref()?.ms)).collect();
        lengths_ms.sort_unstable();
        html.tag("<tr>");
        html.cell("Protection", protection.as_str());
        html.cell("Outages", lengths_ms.len());
        for (column, tenths) in [("Half are at most", 5), ("9 of 10 are at most", 9), ("Longest", 10)] {
            html.cell(column, percentile(&lengths_ms, tenths).map_or_else(|| "-".to_owned(), format_ms));
        }
        html.tag("</tr>\n");
    }
    html.tag("</tbody></table>\n</section>\n");
}

/// The percentile of sorted values, given in tenths.
fn percentile(sorted: &[u64], tenths: usize) -> Option<u64> {
    sorted.get((sorted.len() * tenths).div_ceil(10).checked_sub(1)?).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_measured_values() {
        let lengths: Vec<u64> = (1..=10).collect();
        assert_eq!([5, 9, 10].map(|tenths| percentile(&lengths, tenths)), [Some(5), Some(9), Some(10)]);
        assert_eq!([5, 9, 10].map(|tenths| percentile(&[7], tenths)), [Some(7); 3]);
        assert_eq!(percentile(&[], 5), None);
    }
}
