//! The location of a repository, as users type it.

use std::{fmt, path::PathBuf, str::FromStr};

use url::Url;

/// A directory, or a prefix in an S3 bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepositoryLocation {
    /// An absolute path, usually on a network file system.
    Directory(PathBuf),
    /// An S3 server.
    S3(S3Location),
}

/// A prefix in an S3 bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3Location {
    /// The scheme, host and port.
    pub(crate) endpoint: Url,
    pub(crate) bucket: String,
    /// Empty, or ends with a slash.
    pub(crate) prefix: String,
}

/// The reason why a text is not a location.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LocationError {
    #[error("give an absolute path, or s3://HOST/BUCKET[/PREFIX]")]
    UnknownKind,
    #[error("the S3 address is invalid ({0}); give s3://HOST/BUCKET[/PREFIX]")]
    InvalidUrl(#[from] url::ParseError),
    #[error("the S3 address needs both a host and a bucket, such as s3://s3.example.org/backups")]
    NoBucket,
    #[error("the S3 address must not contain credentials; put them in a file")]
    HasCredentials,
    #[error("the bucket and the prefix may contain only letters, digits, and - _ . /")]
    InvalidPath,
}

impl FromStr for RepositoryLocation {
    type Err = LocationError;

    /// Also accepts restic's forms: `s3:HOST/BUCKET`, and `s3:http://HOST/BUCKET` for a server without TLS.
    fn from_str(text: &str) -> Result<Self, LocationError> {
        let text = text.trim();
        let after = |scheme: &str| {
            let (head, rest) = text.split_at_checked(scheme.len())?;
            if head.eq_ignore_ascii_case(scheme) { Some(rest) } else { None }
        };

        let path = after("file://").or_else(|| after("local:")).unwrap_or(text);
        if path.starts_with('/') && !path.contains(char::is_control) {
            // Going through the components drops repeated and trailing slashes.
            return Ok(Self::Directory(PathBuf::from(path).components().collect()));
        }

        let url = if let Some(rest) = after("s3:http://").or_else(|| after("http://")) {
            format!("http://{rest}")
        } else {
            // `s3:` comes last, because two of the others begin with it.
            let rest = ["s3:https://", "https://", "s3://", "s3:"].into_iter().find_map(after);
            format!("https://{}", rest.ok_or(LocationError::UnknownKind)?)
        };
        S3Location::from_url(Url::parse(&url)?).map(Self::S3)
    }
}

impl S3Location {
    fn from_url(mut endpoint: Url) -> Result<Self, LocationError> {
        if !endpoint.username().is_empty() || endpoint.password().is_some() {
            return Err(LocationError::HasCredentials);
        }
        let is_plain = endpoint.path().chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./".contains(letter));
        if !is_plain || endpoint.query().is_some() || endpoint.fragment().is_some() {
            return Err(LocationError::InvalidPath);
        }

        let mut parts = endpoint.path().split('/').filter(|part| !part.is_empty());
        let bucket = parts.next().ok_or(LocationError::NoBucket)?.to_owned();
        let prefix = parts.flat_map(|part| [part, "/"]).collect();
        endpoint.set_path("/");
        Ok(Self { endpoint, bucket, prefix })
    }

    /// The region in a host name such as `s3.eu-central-1.amazonaws.com`.
    pub(crate) fn region_in_host(&self) -> Option<&str> {
        let host = self.endpoint.host_str()?.strip_suffix(".amazonaws.com")?.strip_prefix("s3.")?;
        host.rsplit('.').next()
    }
}

/// The form that restic's `--repo` takes.
impl fmt::Display for RepositoryLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // Without the slash, parsing would trim the name.
            Self::Directory(path) if path.to_string_lossy().ends_with(char::is_whitespace) => {
                write!(f, "{}/", path.display())
            }
            Self::Directory(path) => path.display().fmt(f),
            Self::S3(S3Location { endpoint, bucket, prefix }) => {
                f.write_str(format!("s3:{endpoint}{bucket}/{prefix}").trim_end_matches('/'))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<String, LocationError> {
        text.parse::<RepositoryLocation>().map(|location| location.to_string())
    }

    #[test]
    fn common_spellings_name_the_same_location() {
        for text in ["/mnt/vault", " /mnt//vault/\n", "file:///mnt/vault", "local:/mnt/vault"] {
            assert_eq!(parse(text).unwrap(), "/mnt/vault");
        }
        for text in ["s3://Host/b/p", "S3:host/b/p/", "s3:https://host:443/b//p", "https://host/b/p"] {
            assert_eq!(parse(text).unwrap(), "s3:https://host/b/p");
        }
        assert_eq!(parse("s3:http://[::1]:9000/b/").unwrap(), "s3:http://[::1]:9000/b");
    }

    #[test]
    fn mistakes_are_named() {
        assert_eq!(parse("backups"), Err(LocationError::UnknownKind));
        assert_eq!(parse("nas:/export"), Err(LocationError::UnknownKind));
        assert_eq!(parse("s3://bucket"), Err(LocationError::NoBucket));
        assert_eq!(parse("s3://id:secret@host/bucket"), Err(LocationError::HasCredentials));
        assert_eq!(parse("s3://host/my bucket"), Err(LocationError::InvalidPath));
        assert_eq!(parse("s3://host:99999/bucket"), Err(url::ParseError::InvalidPort.into()));
    }

    #[test]
    fn region_is_taken_from_an_aws_host() {
        let region = |host: &str| {
            let location = S3Location::from_url(format!("https://{host}/b").parse().unwrap()).unwrap();
            location.region_in_host().map(str::to_owned)
        };
        assert_eq!(region("s3.dualstack.eu-west-1.amazonaws.com").as_deref(), Some("eu-west-1"));
        assert_eq!((region("s3.amazonaws.com"), region("s3.example.org")), (None, None));
    }

    proptest! {
        #[test]
        fn printed_s3_location_parses_back(text in "(s3:|s3://|s3:http://|é)[a-c0-9:@]{0,6}(/[a-c.%é]{0,3}){0,3}") {
            if let Ok(location) = text.parse::<RepositoryLocation>() {
                prop_assert_eq!(location.to_string().parse(), Ok(location));
            }
        }
    }
}
