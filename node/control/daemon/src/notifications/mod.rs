//! Notifications: the channels' API, the leader's deliveries, and the alert of a node without a quorum.

mod channels;
mod deliveries;
mod quorum_alert;

pub(crate) use channels::problems;

use pollux_panics::supervise;

use crate::services::NotificationService;

/// Sends notifications for as long as the daemon lives.
pub(crate) async fn run(service: &NotificationService) {
    tokio::join!(
        supervise(|| deliveries::record_problems(service)),
        supervise(|| deliveries::deliver(service)),
        Box::pin(quorum_alert::run(service))
    );
}
