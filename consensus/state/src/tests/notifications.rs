//! Notification channels, and the events about problems.

use super::*;

#[test]
fn problem_reported_by_two_leaders_is_one_event() {
    let mut cluster = upgraded(ClusterStateFixture::three_nodes());
    let raised = [("node_down/n3".to_string(), "node n3 is down. To do: start it".to_string())].into();
    let raise = NotifyCommand::RecordProblems { raised, cleared: BTreeSet::new() };
    let clear = NotifyCommand::RecordProblems { raised: [].into(), cleared: ["node_down/n3".into()].into() };
    cluster.refuse_with(N1, raise.clone(), "no notification channel");

    cluster.accept(N1, add_webhook("chat"));
    let before = cluster.state.last_event;
    for (by, command) in [(N1, &raise), (N2, &raise), (N2, &clear), (N1, &clear)] {
        cluster.accept(by, command.clone());
    }
    assert_eq!((cluster.state.last_event - before, cluster.last_event()), (2, "resolved: node n3 is down"));
    assert_eq!(cluster.state.notifications.channels["chat"].last_delivered_event, before);
    assert!(!format!("{:?}", cluster.state).contains("chat.example.org"), "the URL may hold a token");
}
