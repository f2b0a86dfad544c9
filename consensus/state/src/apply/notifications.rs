//! Notification channels, and the events that tell them about problems.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    backup::SecretsId,
    command::{ApplyOutcome, NotifyCommand, Refusal},
    event::Notice,
    feature_level::SHORT_RESOLUTIONS_SINCE,
    limits::{CHANNELS_MAX, FAILURE_REASON_MAX, NAME_MAX, NOTIFY_ADDRESS_MAX, OPEN_PROBLEMS_MAX, RECIPIENTS_MAX},
    notifications::{ADVICE_SEPARATOR, Notifications, NotifyChannel, NotifyTarget},
    text_sanitizing::{clip, sanitize},
    validation::check_name,
};

impl LogEntryApplier<'_> {
    pub(super) fn apply_notify_command(&mut self, command: &NotifyCommand) -> ApplyResult {
        match command {
            NotifyCommand::AddChannel { name, target, secret } => self.add_channel(name, target, *secret)?,
            NotifyCommand::MoveSecret { name, target, secret } => {
                check_target(target)?;
                let channel = self.state.notifications.channels.get_mut(name).ok_or_else(|| no_such_channel(name))?;
                // This replaces a secret that an earlier version put into the state by the ID of its file on the hosts.
                // If there is none left, another host was faster, or the channel was replaced.
                if channel.secret.is_none() && channel.target.secret_mut().is_some() {
                    channel.target = target.clone();
                    channel.secret = Some(*secret);
                }
            }
            NotifyCommand::RemoveChannel { name } => {
                self.state.notifications.channels.remove(name).ok_or_else(|| no_such_channel(name))?;
                // The open problems go with the last channel.
                if self.state.notifications.is_unused() {
                    self.state.notifications = Notifications::default();
                }
                self.record_event(EventSubject::default(), format!("notification channel {name} was removed"));
            }
            NotifyCommand::RecordProblems { raised, cleared } => self.record_problems(raised, cleared)?,
            NotifyCommand::RecordDelivery { name, delivered, failure } => {
                // `delivered` is the number of the last event sent. A late report must not move it back.
                let delivered = self.state.last_event.min(*delivered);
                let channel = self.state.notifications.channels.get_mut(name).ok_or_else(|| no_such_channel(name))?;
                channel.last_delivered_event = channel.last_delivered_event.max(delivered);
                channel.failure = failure.as_deref().map(|why| clip(why, FAILURE_REASON_MAX));
            }
        }
        Ok(ApplyOutcome::Done)
    }

    fn add_channel(&mut self, name: &str, target: &NotifyTarget, secret: Option<SecretsId>) -> Result<(), Refusal> {
        check_name("channel", name)?;
        check_target(target)?;
        let channels = &self.state.notifications.channels;
        if channels.contains_key(name) {
            return Err(Refusal::NameTaken(name.into()));
        }
        if channels.len() >= CHANNELS_MAX {
            return Err(Refusal::limit_reached("notification channels", CHANNELS_MAX));
        }

        // The channel starts after this event, so it gets nothing that happened before it existed.
        self.record_event(EventSubject::default(), format!("notification channel {name} was added"));
        let channel = NotifyChannel {
            target: target.clone(),
            secret,
            last_delivered_event: self.state.last_event,
            failure: None,
        };
        self.state.notifications.channels.insert(name.into(), channel);
        Ok(())
    }

    /// Makes an event of each problem that has begun or ended. Two leaders may report the same change; only the first
    /// report counts.
    fn record_problems(
        &mut self,
        raised: &BTreeMap<String, String>,
        cleared: &BTreeSet<String>,
    ) -> Result<(), Refusal> {
        if self.state.notifications.is_unused() {
            return Err(Refusal::invalid("problems", "there is no notification channel"));
        }

        for key in cleared {
            let Some(text) = self.state.notifications.open_problems.remove(key) else { continue };
            // A problem that is resolved needs no advice.
            let problem = match text.find(ADVICE_SEPARATOR) {
                Some(advice) if self.state.level >= SHORT_RESOLUTIONS_SINCE => &text[..advice],
                Some(_) | None => &text,
            };
            let notice = Notice::ProblemCleared(key.clone());
            self.append_event(Some(notice), EventSubject::default(), &format!("resolved: {problem}"));
        }

        for (key, text) in raised {
            let key = clip(key, FAILURE_REASON_MAX);
            let open = &mut self.state.notifications.open_problems;
            // A problem for which there is no room is reported again later.
            if open.len() < OPEN_PROBLEMS_MAX && !open.contains_key(&key) {
                open.insert(key.clone(), sanitize(text));
                self.append_event(
                    Some(Notice::ProblemRaised(key)),
                    EventSubject::default(),
                    &format!("problem: {text}"),
                );
            }
        }
        Ok(())
    }
}

fn no_such_channel(name: &str) -> Refusal {
    Refusal::NoSuchChannel(clip(name, NAME_MAX))
}

/// Checks only the limits. The daemon, which has the parsers, checks the syntax.
fn check_target(target: &NotifyTarget) -> Result<(), Refusal> {
    let longest = match target {
        NotifyTarget::Webhook { url, .. } => url.0.len(),
        NotifyTarget::Mail { to, .. } if !(1..=RECIPIENTS_MAX).contains(&to.len()) => {
            return Err(Refusal::invalid("mail", format!("{} recipients; give 1 to {RECIPIENTS_MAX}", to.len())));
        }
        NotifyTarget::Mail { to, from, server, login } => {
            let login = login.iter().flat_map(|(user, password)| [user, &password.0]);
            to.iter().chain([from, server]).chain(login).map(String::len).max().unwrap_or_default()
        }
    };
    if longest > NOTIFY_ADDRESS_MAX {
        return Err(Refusal::invalid(
            "channel",
            format!("an address or password is longer than {NOTIFY_ADDRESS_MAX} bytes"),
        ));
    }
    Ok(())
}
