//! One node's verdicts and promises, across restarts of its daemon.

use std::panic::{AssertUnwindSafe, catch_unwind};

use openraft::CommittedLeaderId;
use pollux_state::{
    Command, Proposal,
    id::{NodeId, OpId},
};

use super::*;
use crate::{entry_data::EntryData, panic_boundary::ProposalPanic};

/// Every `AddToken` panics.
#[derive(Debug)]
struct TokensPanic;

impl PanicBoundary for TokensPanic {
    fn run(&self, _: ApplyPurpose, command: &Command, apply: &mut dyn FnMut()) -> Result<(), PanicLocation> {
        if matches!(command, Command::AddToken { .. }) {
            return Err(PanicLocation("apply.rs:7".to_owned()));
        }
        apply();
        Ok(())
    }
}

fn id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(1, 1), index)
}

fn attempt(command: Command) -> Attempt {
    let id = OpId([1; 16]);
    let proposal =
        Proposal { user: None, scope: None, automatic_reason: None, id, proposer: NodeId(1), at: 1, command };
    Attempt { proposal, absent_until: 0 }
}

fn harmless() -> Attempt {
    attempt(Command::BeginBalance {})
}

fn poisonous() -> Attempt {
    attempt(Command::AddToken { secret_hash: [213; 32], node_name: "n4".to_owned(), expires: 9, witness: false })
}

fn drop_of(index: u64) -> EntryDrop {
    let panic = ProposalPanic { proposal: poisonous().proposal, location: PanicLocation("apply.rs:7".to_owned()) };
    EntryDrop { entry: PoisonousEntry::new(id(index), &panic, &ClusterState::default()), last_kept: id(index - 1) }
}

/// The guard of a daemon that has found a log which ends at `log_end`.
fn start(log: &Path, log_end: u64) -> Arc<PoisonGuard> {
    let guard = PoisonGuard::open(log, Box::new(TokensPanic)).unwrap();
    guard.record_log_end(Some(id(log_end)));
    Arc::new(guard)
}

fn survives(guard: &Arc<PoisonGuard>, log_id: LogId, attempts: &[Attempt]) -> bool {
    let entry = Entry { log_id, payload: EntryPayload::Normal(EntryData::batch(attempts).unwrap()) };
    let rules = ApplySafetyChecks::default();
    let apply = || guard.apply(&entry, &mut Arc::default(), &rules, &StatePublisher::default()).unwrap();
    catch_unwind(AssertUnwindSafe(apply)).is_ok()
}

#[test]
fn crash_names_the_proposal_in_its_batch_but_no_secret() {
    let log = tempfile::tempdir().unwrap();

    assert!(!survives(&start(log.path(), 4), id(5), &[harmless(), poisonous(), harmless()]));

    let crash = start(log.path(), 5).state.lock().file.crash.clone().unwrap();
    let text = crash.entry.to_string();
    assert!(text.starts_with("log entry 5 (AddToken for \"n4\", proposed by "), "{text}");
    assert!(text.ends_with("panics at apply.rs:7"), "{text}");
    assert!(!fs::read_to_string(log.path().join(FILE)).unwrap().contains("213"));
}

#[test]
fn only_a_crash_at_the_first_attempt_proves_that_an_entry_was_never_applied() {
    for (log_end, verdict) in [(4, DropVerdict::NeverApplied), (5, DropVerdict::Unsure)] {
        let log = tempfile::tempdir().unwrap();
        assert!(!survives(&start(log.path(), log_end), id(5), &[poisonous()]));

        let next = PoisonGuard::open(log.path(), Box::new(TokensPanic)).unwrap();
        assert_eq!(next.verdict(&drop_of(5)), DropVerdict::NotReady);
        next.record_stuck(&drop_of(5), Some(id(6)));
        assert_eq!(next.verdict(&drop_of(5)), verdict);
    }
}

#[test]
fn node_that_has_applied_an_entry_makes_no_promise() {
    let log = tempfile::tempdir().unwrap();
    let guard = start(log.path(), 4);
    assert!(survives(&guard, id(5), &[harmless()]));

    assert_eq!(guard.promise(&drop_of(5)).unwrap(), DropVerdict::Applied);

    assert!(survives(&guard, id(6), &[harmless()]));
}

#[test]
fn promise_binds_the_next_daemon_until_the_log_has_resumed() {
    let log = tempfile::tempdir().unwrap();
    let drop = drop_of(5);
    let resumed = drop.resume_at();
    assert_eq!(start(log.path(), 4).promise(&drop).unwrap(), DropVerdict::NeverApplied);

    let next = start(log.path(), 4);
    assert!(survives(&next, id(4), &[harmless()]));
    assert!(!survives(&next, id(5), &[harmless()]), "although the entry would not panic here");
    assert!(!next.may_vote_for(Some(id(9))));

    let after_snapshot = start(log.path(), 5);
    after_snapshot.record_applied(Some(resumed));
    assert_eq!(after_snapshot.verdict(&drop), DropVerdict::Dropped);
    assert!(after_snapshot.may_vote_for(Some(resumed)));
    assert!(survives(&after_snapshot, LogId::new(resumed.leader_id, resumed.index + 1), &[harmless()]));
}

#[test]
fn without_a_promise_a_node_applies_the_entry_and_votes_for_its_log() {
    let log = tempfile::tempdir().unwrap();
    let guard = start(log.path(), 4);

    assert_eq!(guard.verdict(&drop_of(5)), DropVerdict::NeverApplied);

    assert!(guard.may_vote_for(Some(id(9))));
    assert!(survives(&guard, id(5), &[harmless()]));
}

#[test]
fn dry_run_finds_the_poisonous_proposal_of_a_batch() {
    let log = tempfile::tempdir().unwrap();
    let guard = start(log.path(), 4);
    let rules = ApplySafetyChecks::default();
    let dry_run = |attempts: &[Attempt]| guard.dry_run(attempts, &ClusterState::default(), &rules, 5.into());

    assert_eq!(dry_run(&[harmless(), poisonous(), harmless()]).map(|(place, _)| place), Some(1));
    assert_eq!(dry_run(&[harmless(), harmless()]), None);
}

#[test]
fn file_format_is_stable() {
    let log = tempfile::tempdir().unwrap();
    let id = |index: u64| serde_json::json!({ "leader_id": { "term": 1, "node_id": 1 }, "index": index });
    let entry = serde_json::json!({ "id": id(5), "kind": "K", "subjects": [], "proposer": "n1", "location": "a.rs:1" });
    let file = serde_json::json!({
        "version": 1,
        "crash": { "entry": entry, "is_first_attempt": true },
        "promises": [{ "entry": entry, "last_kept": id(4) }],
    });
    fs::write(log.path().join(FILE), file.to_string()).unwrap();

    let guard = start(log.path(), 5);

    assert_eq!(guard.crashed_at(), Some(5));
    let resumed = position(guard.state.lock().file.promises[0].resume_at());
    assert_eq!(resumed, LogEntryPosition { index: 1_000_000_005, term: 1_000_000_001 });
}
