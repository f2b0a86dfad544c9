//! S3 credentials, from the files that providers and tools write.

use std::{collections::BTreeSet, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// An access key for S3.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct S3Credentials {
    pub(crate) key_id: String,
    pub(crate) secret: String,
    pub(crate) region: Option<String>,
}

/// The reason why a file has no usable credentials. It never quotes the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum CredentialsError {
    #[error("it has no {0}; write the two lines AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=...")]
    Missing(&'static str),
    #[error("it has more than one {0}; keep only the profile for this repository")]
    Ambiguous(&'static str),
    #[error("it has a session token, which would expire; use a permanent access key")]
    Temporary,
}

impl FromStr for S3Credentials {
    type Err = CredentialsError;

    /// Reads AWS's credentials file or CSV download, environment variables, the configuration of rclone or s3cmd, and
    /// the JSON of MinIO's console.
    fn from_str(text: &str) -> Result<Self, CredentialsError> {
        let settings = settings(text.trim_start_matches('\u{feff}'));
        let find = |what: &'static str, names: &[&str]| {
            let named = settings.iter().filter(|(name, value)| names.contains(&name.as_str()) && !value.is_empty());
            let mut values: BTreeSet<_> = named.map(|(_, value)| value.clone()).collect();
            if values.len() > 1 { Err(CredentialsError::Ambiguous(what)) } else { Ok(values.pop_first()) }
        };
        let require = |what, names| find(what, names)?.ok_or(CredentialsError::Missing(what));
        if find("session token", &["sessiontoken"])?.is_some() {
            return Err(CredentialsError::Temporary);
        }
        Ok(Self {
            key_id: require("access key ID", &["accesskeyid", "accesskey"])?,
            secret: require("secret access key", &["secretaccesskey", "secretkey"])?,
            region: find("region", &["region", "defaultregion"])?,
        })
    }
}

/// All names and values. Names are reduced to their letters, in lower case and without a leading `export` or `aws`.
fn settings(text: &str) -> Vec<(String, String)> {
    let setting = |(name, value): (&str, &str)| {
        let name: String = name.chars().filter(char::is_ascii_alphabetic).map(|it| it.to_ascii_lowercase()).collect();
        let value = value.split(" #").next().unwrap_or_default().trim().trim_matches(['"', '\'']);
        (name.trim_start_matches("export").trim_start_matches("aws").to_owned(), value.to_owned())
    };
    if let Ok(serde_json::Value::Object(fields)) = serde_json::from_str(text) {
        return fields.iter().filter_map(|(name, value)| Some((name.as_str(), value.as_str()?))).map(setting).collect();
    }
    let mut lines = text.split(['\r', '\n']).map(str::trim).filter(|it| !it.is_empty() && !it.starts_with(['#', ';']));
    // A spreadsheet may have saved the CSV with semicolons.
    let separators = [',', ';'];
    match lines.clone().next() {
        Some(header) if header.contains(separators) && !header.contains('=') => {
            lines.next();
            lines.flat_map(|row| header.split(separators).zip(row.split(separators))).map(setting).collect()
        }
        _ => lines.filter_map(|line| line.split_once(['=', ':'])).map(setting).collect(),
    }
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
            "Access Key: ID\nSecret Key: a/b+c=\n",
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
