//! `pollux volume verify`: compares the replicas of a volume and shows the progress.

use std::time::Duration;

use clap::Args;
use pollux_api::{ApiError, VerificationResult, VerificationView, VerifiedReplica, VerifyVolume};
use pollux_http::client::{ApiClient, ETagged};

use super::progress::{Polled, VolumeJobProgressView, wait_for_job};
use crate::{
    CliContext,
    exit::{CliError, CliExit},
    output::{bytes, show, table},
    polling::unless_interrupted,
    suggest,
};

pub(super) const EXAMPLES: &str = "Examples:
  pollux volume verify data
  pollux volume verify data --repair
  pollux volume verify data --repair --from n2:fast
  pollux volume verify data --detach && pollux volume show data

The node that writes to the volume compares digests of the replicas in sync, while the VM keeps running. With --repair, \
the data that most replicas have replaces that of the others, and everything is compared again. Where there is no \
majority, as with two replicas, nothing is copied unless --from names the replica that is right.

The exit code is 0 if all replicas are equal, 10 if they differ, and 7 if some data could not be compared.";

/// Number of differing ranges shown per replica.
const RANGES_SHOWN: usize = 3;

/// Arguments of `volume verify`.
#[derive(Debug, Args)]
pub(crate) struct VerifyVolumeArgs {
    /// Name of the volume.
    name: String,
    /// Overwrite data that differs from that of most replicas, and compare again.
    #[arg(long)]
    repair: bool,
    /// The replica that is right where there is no majority.
    #[arg(long, value_name = "NODE:POOL")]
    from: Option<String>,
    /// Do not wait for it to finish. `pollux volume show` has the result.
    #[arg(long)]
    detach: bool,
}

pub(super) async fn run(context: &CliContext, verb: VerifyVolumeArgs) -> Result<(), CliError> {
    let client = &context.client;
    let request = VerifyVolume { repair: verb.repair, from: verb.from };
    let started = client.verify_volume(&verb.name, &request).await;
    let started = suggest::or_similar_volume(client, &verb.name, started).await?;
    if verb.detach {
        return show(context.format, &started, |VerificationView { node, volume, .. }| {
            format!(
                "{node} compares the replicas of volume {volume}; see the result with `pollux volume show {volume}`\n"
            )
        });
    }

    let end = follow(client, started).await?;
    if let Some(error) = end.error.clone() {
        let what = format!("the replicas of volume {} were not compared", end.volume);
        return Err(CliError::wrap(CliExit::Failed, what, error));
    }
    show(context.format, &end, result_text)?;
    check_result(&end, request.from.as_deref())
}

/// The exit code for the result. `source` is the replica that the user has named for a repair.
fn check_result(end: &VerificationView, source: Option<&str>) -> Result<(), CliError> {
    let volume = &end.volume;
    match end.result {
        Some(VerificationResult::Equal) => Ok(()),
        Some(VerificationResult::Different) => Err(difference_error(end, source)),
        Some(VerificationResult::Incomplete) => {
            let why = format!(
                "no difference was found, but {} of volume {volume} could not be compared: a replica did not answer in \
                 time",
                bytes(end.left_out_bytes)
            );
            let hint = "check the disks and network links of the replicas' hosts, or try again under less load";
            Err(CliError::new(CliExit::Failed, why).hint(hint))
        }
        Some(VerificationResult::Unknown) | None => {
            let why = format!("the daemon reports no result for the comparison of volume {volume}");
            Err(CliError::new(CliExit::Internal, why).hint("use the `pollux` of the same version as the daemon"))
        }
    }
}

fn difference_error(end: &VerificationView, source: Option<&str>) -> CliError {
    let volume = &end.volume;
    let compared = || end.replicas.iter().filter(|replica| replica.compared);
    let differing = end.replicas.iter().filter(|replica| replica.differs_bytes > 0);
    let differing: Vec<&str> = differing.map(|replica| replica.place.as_str()).collect();
    let why = match &compared().collect::<Vec<_>>()[..] {
        [one, other] => format!("volume {volume}: {} and {} differ", one.place, other.place),
        _ => format!("volume {volume}: the data in {} differs from the other replicas", differing.join(" and ")),
    };

    let hint = match source {
        Some(source) if differing.contains(&source) => format!(
            "the others outvote {source}, so nothing was copied there. Repair without --from; or, if {source} is right \
             all the same, first remove one of the others: `pollux volume replica remove {volume} NODE:POOL`"
        ),
        Some(_) => format!(
            "the repair did not last, so that disk is faulty: `pollux volume replica remove {volume} NODE:POOL`"
        ),
        None if end.repair && compared().count() > 2 => format!(
            "there is no majority, or a disk is faulty; check the hosts' kernel logs, and name a replica that is \
             right: `pollux volume verify {volume} --repair --from NODE:POOL`"
        ),
        None => VerifyVolume::repair_hint(volume, compared().count()),
    };
    CliError::new(CliExit::Differs, why).hint(hint)
}

fn result_text(end: &VerificationView) -> String {
    let compared = end.replicas.iter().filter(|replica| replica.compared).count();
    let repaired = end.replicas.iter().any(|replica| replica.repaired_bytes > 0);
    let how = match end.result {
        Some(VerificationResult::Equal) if repaired => "are equal after a repair",
        Some(VerificationResult::Equal) => "are equal",
        Some(VerificationResult::Different) => "differ",
        Some(VerificationResult::Incomplete | VerificationResult::Unknown) | None => "were partly compared",
    };
    let rows = end.replicas.iter().map(|replica| row(end, replica));
    let replicas = table(["REPLICA", "COMPARED", "DIFFERS", "REPAIRED", "AUTHORITY", "FIRST RANGES"], &[1, 2, 3], rows);
    format!("volume {}: {compared} replicas of {} {how}\n\n{replicas}", end.volume, bytes(end.total_bytes))
}

fn row(end: &VerificationView, replica: &VerifiedReplica) -> [String; 6] {
    let unless_zero = |count: u64| if count == 0 { String::new() } else { bytes(count) };
    let mut ranges: Vec<String> =
        replica.places.iter().take(RANGES_SHOWN).map(|range| format!("{}-{}", range.start, range.end)).collect();
    if replica.places.len() > RANGES_SHOWN {
        ranges.push("...".to_owned());
    }
    let compared = end.compared_bytes.saturating_sub(end.left_out_bytes);
    let compared = if replica.compared { bytes(compared) } else { "not in sync".to_owned() };
    let authority = if replica.authority { "yes" } else { "" }.to_owned();
    [
        replica.place.clone(),
        compared,
        unless_zero(replica.differs_bytes),
        unless_zero(replica.repaired_bytes),
        authority,
        ranges.join(" "),
    ]
}

/// Follows a comparison to its end. Ctrl-C detaches.
async fn follow(client: &ApiClient, first: VerificationView) -> Result<VerificationView, CliError> {
    let volume = first.volume.clone();
    let node = first.node.clone();
    let interrupted = || {
        let why = format!("no longer following the comparison of volume {volume}, which continues on {node}");
        CliError::new(CliExit::Interrupted, why).hint(format!("see the result with `pollux volume show {volume}`"))
    };
    unless_interrupted(wait_for_job(client, first), interrupted).await
}

impl VolumeJobProgressView for VerificationView {
    fn is_finished(&self) -> bool {
        self.ended.is_some()
    }

    fn phase(&self) -> &str {
        &self.phase
    }

    fn progress(&self) -> (u64, u64) {
        (self.compared_bytes, self.total_bytes)
    }

    fn status_line(&self) -> String {
        let differs: u64 = self.replicas.iter().map(|replica| replica.differs_bytes).sum();
        let found = if differs > 0 { format!(", {} differ so far", bytes(differs)) } else { String::new() };
        let done = match self.compared_bytes {
            0 => String::new(),
            compared => format!("  {} of {}{found}", bytes(compared), bytes(self.total_bytes)),
        };
        let phase = match self.phase.as_str() {
            "comparing-again" => "repaired, comparing again",
            phase => phase,
        };
        format!("{} on {}: {phase}{done}", self.volume, self.node)
    }

    async fn poll_status(&self, client: &ApiClient, seen: Option<&ETagged<Self>>, wait: Duration) -> Polled<Self> {
        client.verification_after(&self.node, &self.id, seen, wait).await
    }

    /// A daemon restart aborts and forgets the comparison, which is safe to repeat.
    fn lost_error(&self, error: ApiError) -> CliError {
        let why = format!("the comparison of volume {} on {} was lost", self.volume, self.node);
        CliError::wrap(CliExit::Failed, why, error).hint("start the comparison again")
    }
}

#[cfg(test)]
mod tests {
    use pollux_api::ByteRange;
    use pollux_fixtures::api_views::{verification, volume};

    use super::*;

    fn different(repair: bool) -> VerificationView {
        let mut view = verification(&volume("data", &["n1:fast", "n2:fast", "n3:slow"]), repair);
        view.replicas[2].compared = false;
        let other = &mut view.replicas[1];
        other.places = (0..5).map(|number| ByteRange { start: number << 20, end: (number << 20) + 65_536 }).collect();
        other.differs_bytes = 5 * 65_536;
        view.compared_bytes = view.total_bytes;
        view.result = Some(VerificationResult::Different);
        view
    }

    #[test]
    fn who_differs_and_where_is_told_with_what_to_do() {
        let view = different(false);
        insta::assert_snapshot!(result_text(&view), @r"
        volume data: 2 replicas of 10.0 GiB differ

        REPLICA     COMPARED  DIFFERS  REPAIRED  AUTHORITY  FIRST RANGES
        n1:fast     10.0 GiB        -         -  yes        -
        n2:fast     10.0 GiB  320 KiB         -  -          0-65536 1048576-1114112 2097152-2162688 ...
        n3:slow  not in sync        -         -  -          -
        ");
        let failure = check_result(&view, None).unwrap_err();
        assert_eq!(failure.exit, CliExit::Differs);
        insta::assert_snapshot!(failure.message, @"volume data: n1:fast and n2:fast differ");
        assert!(failure.todo.contains("--repair --from NODE:POOL"), "{}", failure.todo);
    }

    #[test]
    fn what_was_repaired_is_no_failure_and_what_was_not_is() {
        let mut view = different(true);
        assert_eq!(check_result(&view, None).unwrap_err().exit, CliExit::Differs);
        let other = &mut view.replicas[1];
        other.repaired_bytes = other.differs_bytes;
        other.differs_bytes = 0;
        view.result = Some(VerificationResult::Equal);
        insta::assert_snapshot!(result_text(&view), @r"
        volume data: 2 replicas of 10.0 GiB are equal after a repair

        REPLICA     COMPARED  DIFFERS  REPAIRED  AUTHORITY  FIRST RANGES
        n1:fast     10.0 GiB        -         -  yes        -
        n2:fast     10.0 GiB        -   320 KiB  -          0-65536 1048576-1114112 2097152-2162688 ...
        n3:slow  not in sync        -         -  -          -
        ");
        assert!(check_result(&view, None).is_ok());
    }

    #[test]
    fn incomplete_comparison_reports_skipped_bytes() {
        let mut view = verification(&volume("data", &["n1:fast", "n2:fast"]), false);
        view.left_out_bytes = 65_536;
        view.result = Some(VerificationResult::Incomplete);
        let failure = check_result(&view, None).unwrap_err();
        assert_eq!(failure.exit, CliExit::Failed);
        assert!(failure.message.contains("64 KiB") || failure.message.contains("64.0 KiB"), "{}", failure.message);
    }
}
