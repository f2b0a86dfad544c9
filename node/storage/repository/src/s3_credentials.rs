//! S3 credentials, from the files that providers and tools write.

mod file_formats;

use std::{collections::BTreeSet, fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use url::Url;

use self::file_formats::Setting;
use crate::location::S3Location;

/// Maximum length of a region's name, in bytes.
const REGION_BYTES_MAX: usize = 64;

/// An access key for S3.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct S3Credentials {
    pub(crate) key_id: String,
    pub(crate) secret: String,
    pub(crate) region: Option<String>,
}

/// The reason why a file has no usable credentials. It never quotes the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    #[error("it has no {0}; write the two lines AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=...")]
    Missing(&'static str),
    #[error("it has more than one {0}; keep only the profile for this repository")]
    Ambiguous(&'static str),
    #[error("it has a session token, which would expire; use a permanent access key")]
    Temporary,
    #[error("its access key ID contains a space or a quote; write each setting on a line of its own")]
    InvalidKeyId,
    #[error("a region has only letters, digits, - and _, such as eu-central-1")]
    InvalidRegion,
}

impl S3Credentials {
    /// Reads the files and the output of AWS's and MinIO's tools, the configuration of rclone or s3cmd, and assignments
    /// in a Unix shell, cmd.exe or PowerShell. Of the aliases of MinIO's client, it takes the one for `server`.
    ///
    /// # Errors
    /// See [`CredentialsError`].
    pub fn parse(text: &str, server: Option<&S3Location>) -> Result<Self, CredentialsError> {
        let mut profiles = file_formats::profiles(text.trim_start_matches('\u{feff}'));
        let is_for_server = |profile: &Vec<Setting>| server.is_some_and(|server| names_server(profile, server));
        // Most formats name no server. Then all settings count, and must not contradict each other.
        if profiles.iter().any(is_for_server) {
            profiles.retain(is_for_server);
        }
        let settings = profiles.concat();

        if find(&settings, "session token", &["sessiontoken"])?.is_some() {
            return Err(CredentialsError::Temporary);
        }
        let require = |what, names| find(&settings, what, names)?.ok_or(CredentialsError::Missing(what));
        let key_id = require("access key ID", &["accesskeyid", "accesskey"])?;
        if key_id.contains(|letter: char| letter.is_whitespace() || letter == '"') {
            return Err(CredentialsError::InvalidKeyId);
        }
        let secret = require("secret access key", &["secretaccesskey", "secretkey"])?;

        let credentials = Self { key_id, secret, region: None };
        match find(&settings, "region", &["region", "defaultregion"])? {
            Some(region) => credentials.with_region(&region),
            None => Ok(credentials),
        }
    }

    /// The region for which requests are signed, if one was given.
    #[must_use]
    pub fn region(&self) -> Option<&str> {
        self.region.as_deref()
    }

    /// The same key for another region. An empty name stands for the default.
    ///
    /// # Errors
    /// [`CredentialsError::InvalidRegion`].
    pub fn with_region(self, region: &str) -> Result<Self, CredentialsError> {
        let region = region.trim();
        let is_plain = region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        if !is_plain || region.len() > REGION_BYTES_MAX {
            return Err(CredentialsError::InvalidRegion);
        }
        let region = if region.is_empty() { None } else { Some(region.to_owned()) };
        Ok(Self { region, ..self })
    }
}

impl FromStr for S3Credentials {
    type Err = CredentialsError;

    fn from_str(text: &str) -> Result<Self, CredentialsError> {
        Self::parse(text, None)
    }
}

/// The one value that the settings with these names have.
fn find(settings: &[Setting], what: &'static str, names: &[&str]) -> Result<Option<String>, CredentialsError> {
    let named = settings.iter().filter(|setting| names.contains(&setting.name.as_str()) && !setting.value.is_empty());
    let mut values: BTreeSet<_> = named.map(|setting| setting.value.clone()).collect();
    if values.len() > 1 { Err(CredentialsError::Ambiguous(what)) } else { Ok(values.pop_first()) }
}

fn names_server(profile: &[Setting], server: &S3Location) -> bool {
    let mut urls =
        profile.iter().filter(|setting| setting.name == "url").flat_map(|setting| Url::parse(&setting.value));
    urls.any(|url| url.origin() == server.endpoint.origin())
}

impl fmt::Debug for S3Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3Credentials").field("key_id", &self.key_id).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn files_of_common_tools_are_read() {
        for text in [
            "[default]\r\naws_access_key_id = ID\r\naws_secret_access_key = a/b+c=\r\n",
            "# vault, 2027\nexport AWS_ACCESS_KEY_ID=\"ID\"\nexport AWS_SECRET_ACCESS_KEY='a/b+c=' # rotated\n",
            "\u{feff}Access key ID,Secret access key\r\nID,a/b+c=\r\n",
            "User name;Access key ID;Secret access key\nbackup;\"ID\";a/b+c=",
            "[vault]\ntype = s3\naccess_key_id = ID\nsecret_access_key = a/b+c=\nregion =\n",
            "{\"url\":\"http://host/\",\"accessKey\":\"ID\",\"secretKey\":\"a/b+c=\",\"api\":\"s3v4\"}",
            "Access Key: ID\nSecret Key: a/b+c=\nExpiration: no-expiry\n",
            r#"{"AccessKey": {"UserName": "backup", "AccessKeyId": "ID", "SecretAccessKey": "a/b+c="}}"#,
            "AccessKey:\n  AccessKeyId: ID\n  SecretAccessKey: a/b+c=\n  Status: Active\n",
            "ACCESSKEY\tID\t2027-01-02T09:00:00+00:00\ta/b+c=\tActive\tbackup\n",
            r#"{"version": "10", "aliases": {"vault": {"accessKey": "ID", "secretKey": "a/b+c="}}}"#,
            "export MC_HOST_vault=https://ID:a/b+c=@s3.example.org\n",
            "@echo off\r\nSET AWS_ACCESS_KEY_ID=ID\r\nset \"AWS_SECRET_ACCESS_KEY=a/b+c=\"\r\n",
            "setx AWS_ACCESS_KEY_ID ID\r\nsetx AWS_SECRET_ACCESS_KEY \"a/b+c=\"\r\n",
            "$Env:AWS_ACCESS_KEY_ID=\"ID\";\r\n$env:AWS_SECRET_ACCESS_KEY = 'a/b+c='# new\r\n",
            "export AWS_ACCESS_KEY_ID=ID AWS_SECRET_ACCESS_KEY=a/b+c=;\n",
            "[default] # office, new\naws_access_key_id = ID\t# new\naws_secret_access_key = a/b+c= ; rotated\n",
            "User name,Password,Access key ID,Secret access key\r\nb,\"x,\"\"y;\",ID,a/b+c=\r\n",
            "User name,Password,Access key ID,Secret access key\r\nb,x;y,ID,a/b+c=\r\n",
        ] {
            let expected = S3Credentials { key_id: "ID".into(), secret: "a/b+c=".into(), region: None };
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn unusable_files_are_refused() {
        let parse = |text: &str| text.parse::<S3Credentials>().unwrap_err();
        assert_eq!(parse(""), CredentialsError::Missing("access key ID"));
        assert_eq!(parse("access_key=a\nsecret_key=\n"), CredentialsError::Missing("secret access key"));
        assert_eq!(parse("[a]\naccess_key=a\n[b]\naccess_key=b\n"), CredentialsError::Ambiguous("access key ID"));
        assert_eq!(parse("access_key=a\nsecret_key=b\nAWS_SESSION_TOKEN=c"), CredentialsError::Temporary);
        assert_eq!(parse("access_key=a secret_key=b\n"), CredentialsError::InvalidKeyId);
        assert_eq!(parse("access_key=a\nsecret_key=b\nregion=eu/west"), CredentialsError::InvalidRegion);
    }

    #[test]
    fn quotes_protect_a_secret_that_looks_like_a_comment() {
        let credentials: S3Credentials = "access_key=ID\nsecret_key=\"a #b ;c\" # new".parse().unwrap();
        assert_eq!(credentials.secret, "a #b ;c");
    }

    #[test]
    fn alias_is_chosen_by_its_server() {
        let config = r#"{"aliases": {
            "other": {"url": "https://s3.example.org:9000", "accessKey": "OTHER", "secretKey": "x"},
            "vault": {"url": "https://s3.example.org", "accessKey": "ID", "secretKey": "y"}}}"#;
        let key_id = |location: &str| {
            let Ok(crate::RepositoryLocation::S3(server)) = location.parse() else { panic!("{location}") };
            S3Credentials::parse(config, Some(&server)).map(|credentials| credentials.key_id)
        };
        assert_eq!(key_id("s3://s3.example.org/backups").as_deref(), Ok("ID"));
        assert_eq!(key_id("s3://s3.example.com/backups"), Err(CredentialsError::Ambiguous("access key ID")));
    }

    proptest! {
        #[test]
        fn secret_is_read_whole_and_never_printed(secret in "[A-Za-z0-9/+=:,;#]{20,40}", noise in "\\PC{0,20}") {
            let text = format!("AWS_ACCESS_KEY_ID=ID\n#{noise}\nAWS_SECRET_ACCESS_KEY={secret}\nregion=eu");
            let credentials: S3Credentials = text.parse().unwrap();
            let printed = format!("{credentials:?}");
            prop_assert!(!printed.contains(&secret));
            prop_assert_eq!((credentials.secret, credentials.region), (secret, Some("eu".to_owned())));
        }
    }
}
