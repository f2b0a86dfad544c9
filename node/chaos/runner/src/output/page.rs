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

mod html;
mod outages;
mod tables;
#[cfg(test)]
mod tests;
mod timeline;

use std::time::{Duration, UNIX_EPOCH};

use self::html::Html;
use crate::{
    judge::{
        record::RunRecord,
        verdict::{Finding, Judgement, Verdict, VerdictRule, judge},
    },
    output::formatting::{format_count, format_ms},
};

/// Findings that are shown.
const FINDINGS_SHOWN: usize = 50;

/// Renders the complete report.
#[must_use]
pub fn render_html(record: &RunRecord) -> String {
    let judgement = judge(record);
    let mut html = Html::default();
    html.tag("<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n");
    html.tag("<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n<title>");
    html.text(judgement.verdict.as_str()).text(": ").text(judgement.reason(record)).tag("</title>\n<style>\n");
    html.tag(include_str!("page/style.css")).tag("</style>\n</head>\n<body>\n<main>\n");
    headline(&mut html, record, &judgement);
    tables::vms(&mut html, record);
    timeline::draw(&mut html, record);
    tables::faults(&mut html, record);
    outages::parts(&mut html, record);
    outages::distribution(&mut html, record);
    coverage(&mut html, record, &judgement);
    repeat(&mut html, record);
    html.tag("</main>\n</body>\n</html>\n");
    html.into_text()
}

fn headline(html: &mut Html, record: &RunRecord, judgement: &Judgement) {
    html.tag(match judgement.verdict {
        Verdict::Pass => "<header class=\"pass\">\n",
        Verdict::Fail => "<header class=\"fail\">\n",
        Verdict::Inconclusive => "<header class=\"open\">\n",
    });
    html.tag("<p class=\"verdict\">").text(judgement.verdict.as_str()).tag("</p>\n<h1>");
    html.text(judgement.findings.first().map_or_else(|| judgement.reason(record), |first| first.what.clone()));
    html.tag("</h1>\n");
    if let Some(first) = judgement.findings.first() {
        html.tag("<p><b>What to do:</b> ").text(&first.todo).tag("</p>\n");
    }
    let began = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(record.began_ms));
    html.tag("<p class=\"faint\">")
        .text(&record.place)
        .text(", ")
        .text(began)
        .text(", ")
        .text(format_ms(record.took_ms));
    html.text(", seed ").text(record.seed).text(", Pollux ").text(&record.version).tag("</p>\n</header>\n");
    if judgement.findings.len() > 1 {
        html.tag("<section>\n<h2>Findings</h2>\n<ol>\n");
        judgement.findings.iter().take(FINDINGS_SHOWN).for_each(|finding| item(html, finding));
        html.tag("</ol>\n");
        if let Some(more) = judgement.findings.len().checked_sub(FINDINGS_SHOWN).filter(|more| *more > 0) {
            html.tag("<p>").text(more).tag(" more are in the record.</p>\n");
        }
        html.tag("</section>\n");
    }
}

fn item(html: &mut Html, finding: &Finding) {
    html.tag("<li>");
    if let Some(round) = finding.round {
        html.tag("<a href=\"#fault-").text(round).tag("\">Fault ").text(round).tag("</a>: ");
    }
    html.text(&finding.what).tag(". <span class=\"faint\">").text(&finding.todo).tag("</span></li>\n");
}

fn coverage(html: &mut Html, record: &RunRecord, judgement: &Judgement) {
    html.tag("<section>\n<h2>Checked</h2>\n<ul>\n");
    let (checked, unchecked) = judgement.checks.iter().copied().partition::<Vec<_>, _>(|(_, times)| *times > 0);
    for (rule, times) in checked.into_iter().filter(|(rule, _)| rule.is_about_cluster()) {
        html.tag("<li>").text(rule.text()).text(": ").text(format_count(times)).tag(" times</li>\n");
    }
    html.tag("</ul>\n<h2>Not checked</h2>\n<ul>\n");
    let rules = unchecked
        .into_iter()
        .map(|(rule, _)| rule)
        .filter(|rule| *rule != VerdictRule::ProtectedHit)
        .map(|it| it.text());
    let open = record.rounds.iter().flat_map(|round| &round.open).chain(&record.open).map(String::as_str);
    let all: Vec<&str> = rules.chain(record.unseen.iter().map(String::as_str)).chain(open).collect();
    for what in &all {
        html.tag("<li>").text(what).tag("</li>\n");
    }
    if all.is_empty() {
        html.tag("<li>Nothing that this kind of run checks</li>\n");
    }
    html.tag("</ul>\n</section>\n");
}

fn repeat(html: &mut Html, record: &RunRecord) {
    html.tag("<section>\n<h2>How to repeat it</h2>\n<pre>").text(record.repeat.join("\n")).tag("</pre>\n");
    html.tag(
        "<p class=\"faint\">The faults will be the same; the timing of concurrent events may differ.</p>\n</section>\n",
    );
}
