//! `--cluster`: the command line on another machine than the cluster's hosts.

use std::{
    env, fs,
    io::IsTerminal,
    path::{Path, PathBuf},
};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use pollux_api::BeginUpload;
use pollux_http::{
    client::{Client, update_revocations},
    remote::{Address, Remote},
};
use pollux_trust::{Key, Revocations};

use super::{
    exit::{Exit, Failure},
    output::{bytes, note},
    text,
};

/// Heading of these options.
const AFAR: &str = "From another machine";

/// The way to a cluster from afar.
#[derive(Debug, Args)]
pub(super) struct Afar {
    /// Use these nodes instead of the socket: the first with a quorum, such as `n1,n2` or `https://n1.example.org:7443`.
    #[arg(long, global = true, env = "POLLUX_CLUSTER", value_name = "ADDRESS", value_delimiter = ',', help_heading = AFAR)]
    cluster: Vec<Address>,
    /// File with your key, unless that is in POLLUX_KEY [default: ~/.config/pollux/key].
    #[arg(long, global = true, env = "POLLUX_KEY_FILE", value_name = "FILE", help_heading = AFAR)]
    key_file: Option<PathBuf>,
}

impl Afar {
    /// True if the user wants that.
    pub(super) fn is_wanted(&self) -> bool {
        !self.cluster.is_empty()
    }

    pub(super) async fn remote(self) -> Result<Remote, Failure> {
        let how = "put the key that `pollux user add` printed into ~/.config/pollux/key, or into POLLUX_KEY";
        let wrong = |place: &str, why: Failure| why.context(place).todo(how);
        let (place, text) = match env::var("POLLUX_KEY") {
            Ok(key) if self.key_file.is_none() => ("POLLUX_KEY".to_owned(), key),
            Ok(_) | Err(_) => {
                let config = env::var_os("XDG_CONFIG_HOME")
                    .map(PathBuf::from)
                    .or_else(|| Some(env::home_dir()?.join(".config")));
                let file = self.key_file.unwrap_or_else(|| config.unwrap_or_default().join("pollux/key"));
                let place = file.display().to_string();
                let read = fs::read(&file).map_err(|error| {
                    Failure::usage(format!("--cluster needs a key, and this cannot be read: {error}"))
                });
                let text = read.and_then(|bytes| text::decode(&bytes)).map_err(|why| wrong(&place, why))?;
                (place, text)
            }
        };
        let key = text.parse::<Key>().map_err(|error| wrong(&place, Failure::invalid(error)))?;
        let state =
            env::var_os("XDG_STATE_HOME").map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".local/state")));
        let file = state.unwrap_or_default().join(format!("pollux/revoked-{}.json", key.cluster()));
        let known: Revocations =
            fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        let mut remote = Remote::new(self.cluster, key, known.clone())?;
        let now = Box::pin(update_revocations(&mut remote)).await;
        if *now != known
            && let Err(error) = save(&file, now)
        {
            note(&format!(
                "warning: cannot remember the removed nodes in {}: {error}; set XDG_STATE_HOME",
                file.display()
            ));
        }
        Ok(remote)
    }
}

fn save(file: &Path, list: &Revocations) -> std::io::Result<()> {
    file.parent().map_or(Ok(()), fs::create_dir_all)?;
    let new = file.with_extension(std::process::id().to_string());
    fs::write(&new, serde_json::to_vec(list)?)?;
    fs::rename(new, file)
}

/// The name by which the daemon finds a file of this machine, whose `path` is absolute. From afar the file is sent there first.
pub(crate) async fn for_daemon(client: &Client, path: String) -> Result<String, Failure> {
    if !client.is_afar() {
        return Ok(path);
    }
    let unread = |error: std::io::Error| Failure::usage(format!("{path} cannot be read: {error}"));
    if !fs::metadata(&path).map_err(unread)?.is_file() {
        return Err(Failure::usage(format!("{path} is no regular file")));
    }
    let file = tokio::fs::File::open(&path).await.map_err(unread)?;
    let size_bytes = file.metadata().await.map_err(unread)?.len();
    let name = Path::new(&path).file_name().unwrap_or_default().to_string_lossy().into_owned();
    let upload = client.begin_upload(&BeginUpload { name, size_bytes }).await?;
    let bar = ProgressBar::new(size_bytes).with_message(path.clone());
    let style = ProgressStyle::with_template("sending {msg} {wide_bar} {bytes} of {total_bytes}");
    bar.set_style(style.map_err(|error| Failure::new(Exit::Internal, error.to_string()))?);
    if !std::io::stderr().is_terminal() {
        note(&format!("sending {path}: {}", bytes(size_bytes)));
    }
    let sent = client.fill_upload(&upload, bar.wrap_async_read(file)).await;
    bar.finish_and_clear();
    Ok(sent?.path)
}
