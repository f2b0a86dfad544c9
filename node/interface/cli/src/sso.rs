//! `pollux sso`: sign-in to the web UI through an OpenID provider.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use pollux_api::{GrantGroupRole, RevokeGroupRole, SSO_CALLBACK_PATH, SecretText, SetOidcProvider, SingleSignOnView};
use pollux_display::access::rights;

use crate::{
    CliContext,
    exit::CliError,
    output::{OutputFormat, list, note, show, table},
    text_file_encoding::{read_password, read_small_file},
    user::{RoleLimitArgs, UserRoleArg},
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux sso set https://id.example.org/realms/it --client-id pollux \\
      --client-secret-file secret.txt
  pollux sso grant vm-admins --role admin
  pollux sso grant shop-team --role operator --tag shop --net br0,vlan=20

At the provider, register https://HOST:7443/sso/callback for each address under which people open the web UI. Members \
of no group with a role cannot sign in. Keys keep working, also while the provider is down.";

/// Commands for single sign-on.
#[derive(Debug, Subcommand)]
pub(crate) enum SsoSubcommand {
    /// Set the OpenID provider, or change the given settings. Its users have to sign in again.
    #[command(after_help = EXAMPLES)]
    Set(ProviderArgs),
    /// Give a role to the members of a group, or change it.
    Grant {
        /// The group, as the provider names it.
        group: String,
        /// The role that each member of the group gets.
        #[arg(long, value_enum)]
        role: UserRoleArg,
        #[command(flatten)]
        limits: RoleLimitArgs,
    },
    /// Take the role from a group. The provider's users have to sign in again.
    Revoke {
        /// The group, as the provider names it.
        group: String,
    },
    /// Show the provider, and the roles of its groups.
    Show,
    /// Remove the provider and the roles of its groups, and sign its users out.
    Disable,
}

/// Arguments of `sso set`.
#[derive(Debug, Args)]
pub(crate) struct ProviderArgs {
    /// Its issuer URL, beginning with https://.
    issuer: String,
    /// The cluster's client ID at the provider.
    #[arg(long, value_name = "ID")]
    client_id: String,
    /// File with the client secret. A public client has none.
    #[arg(long, value_name = "FILE")]
    client_secret_file: Option<PathBuf>,
    /// Remove the client secret.
    #[arg(long, conflicts_with = "client_secret_file")]
    no_client_secret: bool,
    /// PEM file with the provider's CA, if the hosts do not trust it.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Trust the hosts' CAs again.
    #[arg(long, conflicts_with = "ca_file")]
    no_ca_file: bool,
    /// OAuth scopes besides openid [default: those of profile, email and groups that the provider offers].
    #[arg(long, value_name = "SCOPE,...", value_delimiter = ',')]
    scopes: Option<Vec<String>>,
    /// The claim with the user's name [default: preferred_username].
    #[arg(long, value_name = "CLAIM")]
    username_claim: Option<String>,
    /// The claim with the user's groups, such as `roles` or `realm_access.roles` [default: groups].
    #[arg(long, value_name = "CLAIM")]
    groups_claim: Option<String>,
}

pub(crate) async fn run(context: &CliContext, verb: SsoSubcommand) -> Result<(), CliError> {
    let client = &context.client;
    let settings = match verb {
        SsoSubcommand::Set(arguments) => client.set_provider(&arguments.into_request()?).await?,
        SsoSubcommand::Grant { group, role, limits: RoleLimitArgs { tags, networks, all_networks } } => {
            client.grant_group_role(&GrantGroupRole { group, role: role.into(), tags, networks, all_networks }).await?
        }
        SsoSubcommand::Revoke { group } => client.revoke_group_role(&RevokeGroupRole { group }).await?,
        SsoSubcommand::Show => client.single_sign_on().await?,
        SsoSubcommand::Disable => client.remove_provider().await?,
    };
    show(context.format, &settings, describe)?;
    if context.format == OutputFormat::Table && settings.provider.is_some() && settings.groups.is_empty() {
        note("\nNobody can sign in there yet: `pollux sso grant GROUP --role ROLE`");
    }
    Ok(())
}

impl ProviderArgs {
    fn into_request(self) -> Result<SetOidcProvider, CliError> {
        let Self { issuer, client_id, client_secret_file, ca_file, scopes, username_claim, groups_claim, .. } = self;
        // An empty value removes a setting, and `None` leaves it as it is.
        let client_secret = match client_secret_file {
            Some(path) => Some(SecretText(read_password(&path, "the client secret")?)),
            None if self.no_client_secret => Some(SecretText(String::new())),
            None => None,
        };
        let ca_certificates = match ca_file {
            Some(path) => Some(read_small_file(&path, "the CA certificate")?),
            None if self.no_ca_file => Some(String::new()),
            None => None,
        };
        Ok(SetOidcProvider { issuer, client_id, client_secret, ca_certificates, scopes, username_claim, groups_claim })
    }
}

fn describe(settings: &SingleSignOnView) -> String {
    let Some(provider) = &settings.provider else { return "single sign-on is disabled\n".into() };
    let facts = list([
        ("issuer", provider.issuer.clone()),
        ("client ID", provider.client_id.clone()),
        ("redirect URI", format!("https://HOST:PORT{SSO_CALLBACK_PATH}")),
        ("scopes", format!("openid {}", provider.scopes.join(" "))),
        ("claims", format!("{} and {}", provider.username_claim, provider.groups_claim)),
    ]);
    let groups =
        settings.groups.iter().map(|grant| [grant.group.clone(), rights(grant.role, &grant.tags, &grant.networks)]);
    if settings.groups.is_empty() { facts } else { format!("{facts}\n{}", table(["GROUP", "ROLE"], &[], groups)) }
}
