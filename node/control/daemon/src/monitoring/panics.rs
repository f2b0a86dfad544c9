//! Shows the panics that a daemon has survived as a problem of the cluster.

use std::time::Duration;

use pollux_api::{Problem, ProblemCode};

use crate::peers::rpc::ContainedPanics;

/// Time for which a panic is a problem. Nothing shows that a bug is gone, and a lasting problem would hide the next.
const SHOWN_FOR: Duration = Duration::from_hours(1);

/// This daemon's report, if it has panicked recently.
pub(crate) fn local_report() -> Option<ContainedPanics> {
    let history = pollux_panics::history();
    let count = history.values().map(|record| record.count).sum();
    let (kind, last) = history.into_iter().max_by_key(|(_, record)| record.last_at)?;
    if last.last_at.elapsed() > SHOWN_FOR {
        return None;
    }
    Some(ContainedPanics { count, last_work: kind.name().to_owned(), last_location: last.last_location })
}

pub(super) fn problem(node: &str, panics: &ContainedPanics) -> Problem {
    let ContainedPanics { count, last_work, last_location } = panics;
    let mut what = format!("a {last_work} on node {node} failed because of a bug: a panic at {last_location}");
    if *count > 1 {
        what += &format!(", the last of {count} since its daemon started");
    }
    let hint = format!(
        "report it with the output of `journalctl -u pollux -g panic` on {node}. Its VMs keep running. This problem \
         clears an hour after the last panic, or with `systemctl restart pollux`"
    );
    Problem::new(ProblemCode::DaemonPanicked, what, hint).nodes([node])
}
