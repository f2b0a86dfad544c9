//! `pollux notify`: channels that are told about problems and automatic actions.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use pollux_api::{AddNotifyChannel, NotifyChannelView, WebhookFormat};

use super::{
    CliContext,
    exit::CliError,
    output::{show, table},
    text_file_encoding,
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux notify add ops --mail ops@example.org --smtp mail.example.org
  pollux notify add chat --webhook https://chat.example.org/hooks/TOKEN
  pollux notify test ops

A channel is told when a problem of `pollux cluster status` begins and ends, and about each automatic action. Any node \
may be the sender.";

/// Notification commands.
#[derive(Debug, Subcommand)]
pub(crate) enum NotifySubcommand {
    /// Add a channel: mail or a webhook.
    #[command(after_help = EXAMPLES)]
    Add(NotifyAddArgs),
    /// List all channels.
    List,
    /// Send a test message from this node.
    Test {
        /// Name of the channel.
        #[arg(value_name = "CHANNEL")]
        name: String,
    },
    /// Remove a channel.
    Remove {
        /// Name of the channel.
        #[arg(value_name = "CHANNEL")]
        name: String,
    },
}

/// Arguments of `notify add`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("kind").required(true))]
pub(crate) struct NotifyAddArgs {
    /// Name of the channel: 1 to 40 characters of `a-z 0-9 -`, starting with a letter.
    #[arg(value_name = "CHANNEL")]
    name: String,
    /// A recipient; repeatable, or separated by commas.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', group = "kind", requires = "smtp")]
    mail: Vec<String>,
    /// The mail server, as HOST or HOST:PORT. Port 465 uses TLS; port 587, or a login, STARTTLS; others
    /// use it if they offer it. To choose, put smtp://, starttls:// or smtps:// in front.
    #[arg(long, value_name = "SERVER", conflicts_with = "webhook")]
    smtp: Option<String>,
    /// The sender; by default pollux@ and the domain of the first recipient.
    #[arg(long, value_name = "ADDRESS", conflicts_with = "webhook")]
    from: Option<String>,
    /// The user name for the mail server.
    #[arg(long, value_name = "TEXT", requires = "smtp_password_file", conflicts_with = "webhook")]
    smtp_user: Option<String>,
    /// A file whose first line is the password; `-` is standard input.
    #[arg(long, value_name = "FILE", requires = "smtp_user")]
    smtp_password_file: Option<PathBuf>,
    /// A URL to which each message is posted as JSON. Its field `text` suits Slack and Mattermost.
    #[arg(long, value_name = "URL", group = "kind")]
    webhook: Option<String>,
    /// The form of those messages [default: json, unless the URL is clearly Discord's or that of Teams].
    #[arg(long, value_enum, ignore_case = true, value_name = "FORMAT", requires = "webhook", conflicts_with = "mail")]
    format: Option<WebhookFormatArg>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum WebhookFormatArg {
    /// For programs, Slack and Mattermost.
    Json,
    /// For a workflow of Microsoft Teams.
    Teams,
    /// For Discord.
    Discord,
}

impl From<WebhookFormatArg> for WebhookFormat {
    fn from(format: WebhookFormatArg) -> Self {
        match format {
            WebhookFormatArg::Json => Self::Json,
            WebhookFormatArg::Teams => Self::Teams,
            WebhookFormatArg::Discord => Self::Discord,
        }
    }
}

pub(crate) async fn run(context: &CliContext, verb: NotifySubcommand) -> Result<(), CliError> {
    let client = &context.client;
    let format = context.format;
    match verb {
        NotifySubcommand::Add(verb) => add(context, verb).await,
        NotifySubcommand::List => show(format, &client.channels().await?, |all| channel_table(all)),
        NotifySubcommand::Test { name } => {
            let channel = client.test_channel(&name).await?;
            show(format, &channel, |channel| format!("{} has accepted a test message\n", channel.server))
        }
        NotifySubcommand::Remove { name } => {
            show(format, &client.remove_channel(&name).await?, |_| format!("channel {name} is removed\n"))
        }
    }
}

async fn add(context: &CliContext, verb: NotifyAddArgs) -> Result<(), CliError> {
    let NotifyAddArgs { name, mail, smtp, from, smtp_user, smtp_password_file, webhook, format } = verb;
    let smtp_password = match &smtp_password_file {
        Some(path) => Some(text_file_encoding::read_password(path, "the password")?),
        None => None,
    };
    let format = format.map(Into::into);
    let request = AddNotifyChannel { name, mail, smtp, from, smtp_user, smtp_password, webhook, format };

    let channel = context.client.add_channel(&request).await?;
    show(context.format, &channel, |NotifyChannelView { name, server, .. }| {
        format!("channel {name} is added, through {server}; try it: `pollux notify test {name}`\n")
    })
}

fn channel_table(channels: &[NotifyChannelView]) -> String {
    let row = |channel: &NotifyChannelView| {
        let to = match channel.format {
            _ if !channel.mail.is_empty() => channel.mail.join(", "),
            Some(WebhookFormat::Teams) => "Teams".to_owned(),
            Some(WebhookFormat::Discord) => "Discord".to_owned(),
            Some(WebhookFormat::Json) | None => "webhook".to_owned(),
        };
        [
            channel.name.clone(),
            to,
            channel.server.clone(),
            channel.pending.to_string(),
            channel.failure.clone().unwrap_or_default(),
        ]
    };
    table(["NAME", "TO", "SERVER", "PENDING", "ERROR"], &[3], channels.iter().map(row))
}
