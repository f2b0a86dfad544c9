//! The report of a run: one self-contained HTML file without scripts. Pure.
//!
//! ```text
//!   FAIL: what happened, and what to do      headline, findings
//!   VMs, with their outages and limits       tables
//!   nodes and VMs over time                  timeline
//!   faults; phases of each outage            tables
//!   what was and was not checked; how to repeat the run
//! ```
//!
//! Names and messages come from users and hosts, so everything except the program's own markup is escaped.
//! `examples/report.rs` renders a record without a run.

mod outages;
mod tables;
#[cfg(test)]
mod tests;
mod timeline;

use std::time::{Duration, UNIX_EPOCH};

use maud::{DOCTYPE, Markup, PreEscaped, html};

use crate::{
    judge::{
        record::ChaosRunRecord,
        verdict::{ChaosVerdict, ChaosVerdictWithReasons, VerdictRule, judge},
    },
    output::formatting::{format_count, format_ms},
};

/// Findings that are shown.
const FINDINGS_SHOWN: usize = 50;

/// Renders the complete report.
#[must_use]
pub fn render_html(record: &ChaosRunRecord) -> String {
    let judgement = judge(record);
    let title = html! { (judgement.verdict.as_str()) ": " (judgement.reason(record)) };
    let content = html! {
        (headline(record, &judgement))
        (findings(&judgement))
        (tables::vms(record))
        (timeline::draw(record))
        (tables::faults(record))
        (outages::longest(record))
        (outages::distribution(record))
        (coverage(record, &judgement))
        section {
            h2 { "How to repeat it" }
            pre { (record.repeat.join("\n")) }
            p.faint { "The faults will be the same; the timing of concurrent events may differ." }
        }
    };
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (sanitize(&title)) }
                style { (PreEscaped(include_str!("html_report/style.css"))) }
            }
            body { main { (sanitize(&content)) } }
        }
        "\n"
    };
    document.into_string()
}

/// Replaces what maud does not escape: control characters and apostrophes.
fn sanitize(markup: &Markup) -> Markup {
    let is_control = |letter: char| match letter {
        '\n' | '\t' => false,
        // Bidirectional controls would reverse the text that follows.
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => true,
        _ => letter.is_control(),
    };
    PreEscaped(markup.0.replace(is_control, "\u{fffd}").replace('\'', "&#39;"))
}

fn headline(record: &ChaosRunRecord, judgement: &ChaosVerdictWithReasons) -> Markup {
    let class = match judgement.verdict {
        ChaosVerdict::Pass => "pass",
        ChaosVerdict::Fail => "fail",
        ChaosVerdict::Inconclusive => "open",
    };
    let began = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(record.began_ms));
    html! {
        header class=(class) {
            p.verdict { (judgement.verdict.as_str()) }
            @if let Some(first) = judgement.findings.first() {
                h1 { (first.what) }
                p { b { "What to do:" } " " (first.todo) }
            } @else {
                h1 { (judgement.reason(record)) }
            }
            p.faint {
                (record.place) ", " (began) ", " (format_ms(record.took_ms))
                ", seed " (record.seed) ", Pollux " (record.version)
            }
        }
    }
}

fn findings(judgement: &ChaosVerdictWithReasons) -> Markup {
    let count = judgement.findings.len();
    html! {
        @if count > 1 {
            section {
                h2 { "Findings" }
                ol {
                    @for finding in judgement.findings.iter().take(FINDINGS_SHOWN) {
                        li {
                            @if let Some(round) = finding.round {
                                a href={ "#fault-" (round) } { "Fault " (round) } ": "
                            }
                            (finding.what) ". " span.faint { (finding.todo) }
                        }
                    }
                }
                @if count > FINDINGS_SHOWN { p { (count - FINDINGS_SHOWN) " more are in the record." } }
            }
        }
    }
}

fn coverage(record: &ChaosRunRecord, judgement: &ChaosVerdictWithReasons) -> Markup {
    let checked = judgement.checks.iter().filter(|(rule, times)| *times > 0 && rule.is_about_cluster());
    let skipped = judgement.checks.iter().filter(|(rule, times)| *times == 0 && *rule != VerdictRule::ProtectedHit);
    let open = record.rounds.iter().flat_map(|round| &round.open).chain(&record.open);
    let notes = record.unseen.iter().chain(open).map(String::as_str);
    let unchecked: Vec<&str> = skipped.map(|(rule, _)| rule.text()).chain(notes).collect();
    html! {
        section {
            h2 { "Checked" }
            ul { @for (rule, times) in checked { li { (rule.text()) ": " (format_count(*times)) " times" } } }
            h2 { "Not checked" }
            ul {
                @for what in &unchecked { li { (what) } }
                @if unchecked.is_empty() { li { "Nothing that this kind of run checks" } }
            }
        }
    }
}
