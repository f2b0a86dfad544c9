//! `pollux user`: accounts for remote access to the cluster.

use std::time::Duration;

use clap::Subcommand;
use pollux_api::{AddUser, IssuedUserKeyView, RemoteAccessView, SetUserRole, UserRole, UserView};
use pollux_display::access::rights_of;
use tokio::time::{Instant, sleep};

use super::{
    CliContext,
    exit::{CliError, CliExit},
    output::{OutputFormat, format_time, list, note, show, table},
};

pub(crate) const EXAMPLES: &str = "Examples:
  n1# pollux user add backup --role operator    # prints a key, once
  n1# pollux user add ann --role operator --tag shop --net br0,vlan=20
  pc$ export POLLUX_CLUSTER=n1,n2 POLLUX_KEY=plx_...
  pc$ pollux vm list

Each node serves the HTTPS API on TCP port 7443 as long as any user exists. A key identifies the cluster's certificate \
authority, so the command line needs nothing else; other programs and browsers get that from `pollux user \
certificate`.";

/// How long to wait for the HTTPS API, which opens with the first user, and the poll interval.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A user's role.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum UserRoleArg {
    /// Can read everything except consoles, screens and their logs.
    Viewer,
    /// Can also use those; create, change, start, stop, migrate and protect VMs; and take snapshots.
    Operator,
    /// Can also delete and roll back; manage users, nodes and pools; and refer to host files. Equivalent to root on
    /// every host.
    Admin,
}

impl From<UserRoleArg> for UserRole {
    fn from(role: UserRoleArg) -> Self {
        match role {
            UserRoleArg::Viewer => Self::Viewer,
            UserRoleArg::Operator => Self::Operator,
            UserRoleArg::Admin => Self::Admin,
        }
    }
}

/// The limits of a role.
#[derive(Debug, clap::Args)]
pub(crate) struct RoleLimitArgs {
    /// Limit the role to the VMs and volumes with this tag; repeatable. What the user creates gets the first.
    #[arg(long = "tag", value_name = "TAG", value_delimiter = ',')]
    pub(crate) tags: Vec<String>,
    /// Allow NICs only on this network, such as `br0` or `br0,vlan=20-29`; repeatable.
    #[arg(long = "net", value_name = "BRIDGE[,vlan=IDS]")]
    pub(crate) networks: Vec<String>,
    /// Allow NICs on every network. An operator or admin with --tag needs either this or --net.
    #[arg(long, conflicts_with = "networks")]
    pub(crate) all_networks: bool,
}

/// User commands.
#[derive(Debug, Subcommand)]
pub(crate) enum UserSubcommand {
    /// Add a user, and print their key.
    #[command(after_help = EXAMPLES)]
    Add {
        /// Name of the user: 1 to 40 characters of `a-z 0-9 -`, starting with a letter.
        #[arg(value_name = "USER")]
        name: String,
        /// The role, which decides what the user may see and change.
        #[arg(long, value_enum)]
        role: UserRoleArg,
        #[command(flatten)]
        limits: RoleLimitArgs,
    },
    /// List all users.
    List,
    /// Change a user's role, or its limits.
    Set {
        /// Name of the user.
        #[arg(value_name = "USER")]
        name: String,
        /// The new role; by default it stays as it is.
        #[arg(long, value_enum, required_unless_present_any = ["tags", "networks", "all_vms", "all_networks"])]
        role: Option<UserRoleArg>,
        #[command(flatten)]
        limits: RoleLimitArgs,
        /// Lift the limit to tags.
        #[arg(long, conflicts_with = "tags")]
        all_vms: bool,
    },
    /// Replace a user's key and print the new one. The old key and its sessions are revoked.
    Key {
        /// Name of the user.
        #[arg(value_name = "USER")]
        name: String,
    },
    /// Remove a user.
    Remove {
        /// Name of the user.
        #[arg(value_name = "USER")]
        name: String,
    },
    /// Show each node's HTTPS address, or why its port is closed.
    Ports,
    /// Print the cluster's CA certificate, for browsers and `curl --cacert`. It vouches only for the present hosts.
    Certificate,
}

pub(crate) async fn run(context: &CliContext, verb: UserSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    let format = context.format;
    match verb {
        UserSubcommand::Add { name, role, limits: RoleLimitArgs { tags, networks, all_networks } } => {
            let request = AddUser { name, role: role.into(), tags, networks, all_networks };
            show_key(context, &client.add_user(&request).await?).await
        }
        UserSubcommand::Key { name } => show_key(context, &client.replace_key(&name).await?).await,
        UserSubcommand::List => show(format, &client.users().await?, |users| user_table(users)),
        UserSubcommand::Set { name, role, limits, all_vms } => {
            let changed = |new: Vec<String>, lifted: bool| (lifted || !new.is_empty()).then_some(new);
            let tags = changed(limits.tags, all_vms);
            let networks = changed(limits.networks, limits.all_networks);
            let user = client.set_user(&name, &SetUserRole { role: role.map(Into::into), tags, networks }).await?;
            show(format, &user, |user| format!("user {name} is {} now\n", rights_of(user)))
        }
        UserSubcommand::Remove { name } => {
            show(format, &client.remove_user(&name).await?, |_| format!("user {name} is removed\n"))
        }
        UserSubcommand::Ports => show(format, &client.access().await?, ports),
        UserSubcommand::Certificate => {
            let access = client.access_for_browsers().await?;
            let Some(certificate) = access.certificate.clone() else {
                return Err(CliError::new(CliExit::NotFound, "the cluster has no such certificate yet")
                    .hint("it is created with the first user: `pollux user add`"));
            };
            for port in &access.ports {
                let Some(why) = &port.shut else { continue };
                note(&format!("warning: the certificate may not cover {}: {why}", port.node));
            }
            show(format, &access, |_| certificate)
        }
    }
}

fn user_table(users: &[UserView]) -> String {
    let row = |user: &UserView| {
        let since = if user.single_sign_on { "single sign-on".to_owned() } else { format_time(user.key_since) };
        let has_all_networks = user.is_limited() && user.networks.is_empty();
        let networks = if has_all_networks { "all".to_owned() } else { user.networks.join(" ") };
        [user.name.clone(), user.role.to_string(), since, user.tags.join(","), networks]
    };
    table(["USER", "ROLE", "KEY SINCE", "TAGS", "NETWORKS"], &[], users.iter().map(row))
}

fn ports(access: &RemoteAccessView) -> String {
    let rows = access.ports.iter().map(|port| {
        let closed = || format!("closed: {}", port.shut.as_deref().unwrap_or_default());
        [port.node.clone(), port.url.clone().unwrap_or_else(closed)]
    });
    let mut text = table(["NODE", "ADDRESS"], &[], rows);
    if let Some(user) = &access.caller {
        text.push_str(&format!("you are {}, {}\n", user.name, rights_of(user)));
    }
    if let Some(fingerprint) = &access.fingerprint {
        text.push_str(&format!("SHA-256 of the CA certificate:\n  {fingerprint}\n"));
    }
    text
}

/// Prints the key first, so that no later failure can lose it.
async fn show_key(context: &CliContext, created: &IssuedUserKeyView) -> Result<(), CliError> {
    show(context.format, created, |IssuedUserKeyView { user, key }| {
        let account = list([("user", user.name.clone()), ("role", rights_of(user))]);
        format!("{account}\nThe key, which is not shown again:\n{key}\n")
    })?;

    let Some(access) = wait_for_ports(context).await else { return Ok(()) };
    if context.format != OutputFormat::Table {
        return Ok(());
    }
    note(&format!("\n{}", ports(&access).trim_end()));
    let first_open: Vec<&str> = access.ports.iter().filter_map(|port| port.url.as_deref()).take(3).collect();
    if !first_open.is_empty() {
        note(&format!(
            "\nOpen one of these addresses in a browser, and sign in with the key. For the command line on another \
             machine, put it into ~/.config/pollux/key, and run\n  export POLLUX_CLUSTER={}",
            first_open.join(",")
        ));
    }
    Ok(())
}

/// Waits up to [`OPEN_TIMEOUT`] until the ports of all nodes are open. `None` if the request fails.
async fn wait_for_ports(context: &CliContext) -> Option<RemoteAccessView> {
    let until = Instant::now() + OPEN_TIMEOUT;
    loop {
        let access = context.client.access().await.ok()?;
        if access.ports.iter().all(|port| port.url.is_some()) || Instant::now() >= until {
            return Some(access);
        }
        sleep(POLL_INTERVAL).await;
    }
}
