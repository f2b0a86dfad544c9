//! The hint when no daemon responds: start it, or use a running lab.

use pollux_http::client::START_ADVICE;
use pollux_lab::{Lab, LabName, names};

pub(super) fn hint() -> String {
    advice(running_lab())
}

/// A lab on this machine, and a node of it whose daemon runs.
fn running_lab() -> Option<(LabName, String)> {
    names().into_iter().find_map(|name| {
        let node = Lab::open(&name).ok()?.running_node()?;
        Some((name, node))
    })
}

fn advice(lab: Option<(LabName, String)>) -> String {
    match lab {
        Some((name, node)) => format!(
            "the lab {name} is running: `eval $(pollux lab env{} {node})` points `pollux` at it. If you mean this \
             host's own daemon, {START_ADVICE}",
            name.flag()
        ),
        None => START_ADVICE.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_points_to_a_running_lab() {
        let advice_for = |name: &str| advice(Some((name.parse().unwrap(), "n2".to_owned())));
        assert!(advice_for("lab").contains("`eval $(pollux lab env n2)`"), "{}", advice_for("lab"));
        assert!(advice_for("demo").contains("`eval $(pollux lab env --name demo n2)`"), "{}", advice_for("demo"));
        assert!(advice_for("lab").contains("systemctl start pollux"));
        assert!(!advice(None).contains("lab"));
    }
}
