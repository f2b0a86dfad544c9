//! Fault targets, by name or by role in the cluster.

use std::{fmt, str::FromStr};

use super::value_error::ScenarioValueError;

/// Longest name of a node, VM or label.
const NAME_MAX: usize = 40;

/// The target of a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultTarget {
    /// The node that leads the cluster then.
    Leader,
    /// The node of this name.
    Node(String),
    /// A node with this label.
    Label(String),
    /// The node that runs this VM then, or the VM itself.
    Owner(String),
    /// The VM's secondary at that time.
    Secondary(String),
    /// The link between two nodes.
    Between(String, String),
    /// One direction of it.
    Towards {
        /// The node whose packets are dropped.
        from: String,
        /// Their destination.
        to: String,
    },
}

impl FaultTarget {
    /// The VM whose owner or secondary is the target.
    pub(crate) fn vm(&self) -> Option<&str> {
        match self {
            Self::Owner(vm) | Self::Secondary(vm) => Some(vm),
            Self::Leader | Self::Node(_) | Self::Label(_) | Self::Between(..) | Self::Towards { .. } => None,
        }
    }
}

impl fmt::Display for FaultTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader => f.write_str("leader"),
            Self::Node(name) => f.write_str(name),
            Self::Label(label) => write!(f, "label:{label}"),
            Self::Owner(vm) => write!(f, "owner:{vm}"),
            Self::Secondary(vm) => write!(f, "second:{vm}"),
            Self::Between(one, other) => write!(f, "{one}:{other}"),
            Self::Towards { from, to } => write!(f, "{from}>{to}"),
        }
    }
}

impl FromStr for FaultTarget {
    type Err = ScenarioValueError;

    fn from_str(text: &str) -> Result<Self, ScenarioValueError> {
        // Only a label can have capital letters.
        let lower = text.to_ascii_lowercase();
        let text = &if lower.starts_with("label:") { format!("label{}", &text["label".len()..]) } else { lower };
        let target = match (text.split_once(':'), text.split_once('>')) {
            (Some(("label", label)), _) => is_label(label).then(|| Self::Label(label.to_owned())),
            (Some(("owner", vm)), _) => name(vm).map(Self::Owner),
            (Some(("second", vm)), _) => name(vm).map(Self::Secondary),
            (Some((one, other)), _) => name(one).zip(name(other)).map(|(one, other)| Self::Between(one, other)),
            (None, Some((from, to))) => name(from).zip(name(to)).map(|(from, to)| Self::Towards { from, to }),
            (None, None) if text == "leader" => Some(Self::Leader),
            (None, None) => name(text).map(Self::Node),
        };
        let is_loop = |target: &Self| match target {
            Self::Between(one, other) | Self::Towards { from: one, to: other } => one == other,
            Self::Leader | Self::Node(_) | Self::Label(_) | Self::Owner(_) | Self::Secondary(_) => false,
        };
        target.filter(|target| !is_loop(target)).ok_or(ScenarioValueError::Target)
    }
}

/// Validates a node or VM name.
pub(super) fn name(text: &str) -> Option<String> {
    let letters = text.chars().all(|letter| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '-');
    let starts = text.starts_with(|letter: char| letter.is_ascii_lowercase());
    (letters && starts && text.len() <= NAME_MAX).then(|| text.to_owned())
}

fn is_label(text: &str) -> bool {
    let allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.:/".contains(letter);
    (1..=NAME_MAX).contains(&text.len()) && text.chars().all(allowed)
}
