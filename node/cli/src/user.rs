//! `pollux user`: people and programs that use the cluster from afar.

use std::time::Duration;

use clap::Subcommand;
use pollux_api::{AccessView, AddUser, KeyView, SetUser, UserRole, UserView};
use tokio::time::{Instant, sleep};

use super::{
    Context,
    exit::{Exit, Failure},
    output::{Format, list, moment, note, show, table},
};

pub(crate) const EXAMPLES: &str = "Examples:
  n1# pollux user add backup --role operator    # prints a key, once
  pc$ export POLLUX_CLUSTER=n1,n2 POLLUX_KEY=plx_...
  pc$ pollux vm list

Each node serves users on TCP port 7443, over TLS, from the first user until the last is removed. A key names the cluster's certificate \
authority, so the command line needs nothing else; other programs and browsers get that from `pollux user certificate`.";

/// Longest wait for the ports that the first user opens, and the pause between two looks at them.
const OPEN_MAX: Duration = Duration::from_secs(3);
const LOOK: Duration = Duration::from_millis(100);

/// The rights of a user.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum Role {
    /// Reads everything but consoles, screens and their logs.
    Viewer,
    /// Also uses those; creates, changes, starts, stops, moves and protects VMs; takes snapshots.
    Operator,
    /// Also deletes and rolls back; manages users, nodes and pools; names files of a host. That is as much as root on every host.
    Admin,
}

impl From<Role> for UserRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Viewer => Self::Viewer,
            Role::Operator => Self::Operator,
            Role::Admin => Self::Admin,
        }
    }
}

/// Verbs about users.
#[derive(Debug, Subcommand)]
pub(crate) enum User {
    /// Add a user, and print their key.
    #[command(after_help = EXAMPLES)]
    Add {
        /// Name of the user: 1 to 40 characters of `a-z 0-9 -`, starting with a letter.
        #[arg(value_name = "USER")]
        name: String,
        /// Their rights.
        #[arg(long, value_enum)]
        role: Role,
    },
    /// List all users.
    List,
    /// Give a user other rights.
    Set {
        /// Name of the user.
        #[arg(value_name = "USER")]
        name: String,
        /// Their rights.
        #[arg(long, value_enum)]
        role: Role,
    },
    /// Give a user a new key, and print it. The old key, and whatever is open with it, ends.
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
    /// Show the address of each node for users, or why its port is shut.
    Ports,
    /// Print the certificate of the cluster's authority, for browsers and `curl --cacert`.
    Certificate,
}

pub(crate) async fn run(context: &Context, verb: User) -> Result<(), Failure> {
    let (client, format) = (&context.client, context.format);
    match verb {
        User::Add { name, role } => {
            tell_key(context, &client.add_user(&AddUser { name, role: role.into() }).await?).await
        }
        User::Key { name } => tell_key(context, &client.replace_key(&name).await?).await,
        User::List => show(format, &client.users().await?, |users| all(users)),
        User::Set { name, role } => {
            let user = client.set_user(&name, &SetUser { role: role.into() }).await?;
            show(format, &user, |user| format!("user {name} is {} now\n", user.role))
        }
        User::Remove { name } => {
            show(format, &client.remove_user(&name).await?, |_| format!("user {name} is removed\n"))
        }
        User::Ports => show(format, &client.access().await?, ports),
        User::Certificate => {
            let access = client.access().await?;
            let none = || {
                Failure::new(Exit::NotFound, "the cluster has no such certificate yet")
                    .todo("it comes with the first user: `pollux user add`")
            };
            let certificate = access.certificate.clone().ok_or_else(none)?;
            show(format, &access, |_| certificate)
        }
    }
}

fn all(users: &[UserView]) -> String {
    let row = |user: &UserView| [user.name.clone(), user.role.to_string(), moment(user.key_since)];
    table(["USER", "ROLE", "KEY SINCE"], &[], users.iter().map(row))
}

fn ports(access: &AccessView) -> String {
    let rows = access.ports.iter().map(|port| {
        [
            port.node.clone(),
            port.url.clone().unwrap_or_else(|| format!("shut: {}", port.shut.as_deref().unwrap_or_default())),
        ]
    });
    let you = access.caller.iter().map(|user| format!("you are {}, {}\n", user.name, user.role));
    let authority = access.fingerprint.iter().map(|it| format!("SHA-256 of the authority's certificate:\n  {it}\n"));
    table(["NODE", "ADDRESS"], &[], rows) + &you.chain(authority).collect::<String>()
}

/// The key is shown first: nothing that follows may lose it.
async fn tell_key(context: &Context, made: &KeyView) -> Result<(), Failure> {
    show(context.format, made, |KeyView { user, key }| {
        format!(
            "{}\nThe key, which is not shown again:\n{key}\n",
            list([("user", user.name.clone()), ("role", user.role.to_string())])
        )
    })?;
    let until = Instant::now() + OPEN_MAX;
    while let Ok(access) = context.client.access().await {
        let open: Vec<&str> = access.ports.iter().filter_map(|port| port.url.as_deref()).collect();
        if open.len() < access.ports.len() && Instant::now() < until {
            sleep(LOOK).await;
            continue;
        }
        if context.format == Format::Table {
            note(&format!("\n{}", ports(&access).trim_end()));
        }
        if context.format == Format::Table && !open.is_empty() {
            let some = open[..open.len().min(3)].join(",");
            note(&format!(
                "\nOpen one of these addresses in a browser, and sign in with the key. For the command line on another machine, put it into \
                 ~/.config/pollux/key, and run\n  export POLLUX_CLUSTER={some}"
            ));
        }
        break;
    }
    Ok(())
}
