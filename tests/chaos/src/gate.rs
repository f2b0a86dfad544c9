//! Before the next fault the cluster has to be well again.
//!
//! The operator tidies up the leftovers of the jobs meanwhile; the cluster mends everything else by itself.

use std::time::{Duration, Instant};

use crate::{facts::Facts, interrupt::Interrupt, journal::Journal, operator, stage::Stage};

/// The cluster is well again within this: all VMs run and are protected, all replicas are in sync, nothing is under way, and no node
/// names a problem. On two busy processors without hardware virtualisation a guest alone boots for a minute.
pub const WELL: Duration = Duration::from_secs(600);
/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The cluster did not recover.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum RecoveryError {
    #[error("the daemon of {0} has ended by itself")]
    DaemonExited(String),
    #[error(transparent)]
    Cleanup(#[from] operator::OperatorError),
    #[error("the cluster is not well after {waited_s} s: {finding}")]
    Timeout { waited_s: u64, finding: String },
}

/// Waits for that, and returns the cluster as it is then; `None`: somebody wants an end.
///
/// # Errors
/// Something is still amiss after [`WELL`]; a daemon has ended by itself; or a command that tidies up did something that no command may do.
pub fn well(stage: &Stage, journal: &Journal, interrupt: &Interrupt) -> Result<Option<Facts>, RecoveryError> {
    let began = Instant::now();
    while !interrupt.is_set() {
        if let Some(node) = stage.without_daemon() {
            return Err(RecoveryError::DaemonExited(node));
        }
        let why = match stage.nodes.look() {
            Err(why) => why.to_string(),
            Ok(facts) => {
                let (chores, amiss) = (facts.chores(), facts.amiss());
                for chore in &chores {
                    // One that is refused now is tried again after the next look.
                    let _ = operator::command(&stage.nodes, 0, chore, journal)?;
                }
                match (amiss, chores.first()) {
                    (None, None) => return Ok(Some(facts)),
                    (Some(why), _) => why,
                    (None, Some(chore)) => format!("it takes no `pollux {}`", chore.join(" ")),
                }
            }
        };
        if began.elapsed() > WELL {
            return Err(RecoveryError::Timeout { waited_s: began.elapsed().as_secs(), finding: why });
        }
        interrupt.sleep(LOOK_EVERY);
    }
    Ok(None)
}
