//! `pollux vm screen`: a guest's screen in a VNC viewer or in a file, and keys for it.

mod door;

use std::{io, path::PathBuf, time::Duration};

use clap::Args;
use pollux_api::{ApiError, Desired, ErrorCode, Phase};
use pollux_screen::{Chord, Password, Viewer};

use super::super::{
    Context,
    exit::{Exit, Failure},
    output::note,
    suggest,
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm screen win                    # a viewer, or the ssh line for one
  pollux vm screen win --picture now.png
  pollux vm screen win --keys ctrl-alt-del
  pollux vm screen web --type root --keys enter

The viewer stays connected while the VM moves, fails over or restarts, and may connect before it starts. It is TigerVNC's `vncviewer`, or the \
program in POLLUX_VIEWER, which gets the path of a Unix socket. Text is typed as on a US keyboard.";

/// Longest time for a picture, or for the guest to take the keys that are left, and the time that each key may add.
const ANSWER_MAX: Duration = Duration::from_secs(20);
const KEY_MAX: Duration = Duration::from_millis(200);

/// Arguments of `vm screen`.
#[derive(Debug, Args)]
pub(crate) struct Screen {
    /// Name of the VM.
    name: String,
    /// Save the screen as a PNG file, before any keys.
    #[arg(long, value_name = "FILE")]
    picture: Option<PathBuf>,
    /// Type this text.
    #[arg(long = "type", value_name = "TEXT", allow_hyphen_values = true)]
    text: Option<String>,
    /// Press these keys after that, such as `enter` or `down,down,ctrl-x`.
    #[arg(long, value_name = "KEYS", value_delimiter = ',')]
    keys: Vec<Chord>,
    /// Time between two keys. A guest that reads them more slowly loses some, without any error.
    #[arg(long, value_name = "TIME", default_value = "60ms", value_parser = humantime::parse_duration)]
    key_delay: Duration,
    /// Ask viewers for a random password, which is printed. macOS Screen Sharing needs one.
    #[arg(long, conflicts_with_all = ["picture", "text", "keys"])]
    password: bool,
    /// Wait for viewers on this port of 127.0.0.1. Without --password, every user of this machine can connect.
    #[arg(long, value_name = "PORT", conflicts_with_all = ["picture", "text", "keys"])]
    port: Option<u16>,
}

pub(super) async fn run(
    context: &Context,
    Screen { name, picture, text, keys, key_delay, password, port }: Screen,
) -> Result<(), Failure> {
    let client = &context.client;
    let typed = Chord::of_text(text.as_deref().unwrap_or_default()).map_err(Failure::invalid)?;
    let stream = match client.screen(&name).await {
        Ok(stream) => stream,
        Err(error) => return Err(suggest::for_vm(client, &name, error).await),
    };
    if picture.is_none() && text.is_none() && keys.is_empty() {
        drop(stream);
        return door::open(client, &name, port, password.then(Password::random)).await;
    }
    // The screen of a VM that is off is black, and takes no keys.
    runs(context, &name).await?;
    let keys: Vec<Chord> = typed.into_iter().chain(keys).collect();
    let work = async {
        let mut viewer = Viewer::new(stream).await?;
        let png = match picture {
            Some(_) => Some(viewer.picture().await?.png()?),
            None => None,
        };
        for chord in &keys {
            viewer.press(chord).await?;
            tokio::time::sleep(key_delay).await;
        }
        viewer.finish().await.map(|()| png)
    };
    let most = KEY_MAX
        .saturating_add(key_delay)
        .saturating_mul(u32::try_from(keys.len()).unwrap_or(u32::MAX))
        .saturating_add(ANSWER_MAX);
    let png = tokio::time::timeout(most, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let png = png.map_err(|error| {
        Failure::new(Exit::Unavailable, format!("the screen of VM {name} does not answer: {error}"))
            .todo(format!("see `pollux vm show {name}`; a VM takes at most 16 viewers"))
    })?;
    runs(context, &name).await?;
    if let Some((path, png)) = picture.zip(png) {
        std::fs::write(&path, png)
            .map_err(|error| Failure::new(Exit::Failed, format!("cannot write {}: {error}", path.display())))?;
        note(&format!("the screen of VM {name} is in {}", path.display()));
    }
    Ok(())
}

/// Refuses a VM that does not show its screen now.
async fn runs(context: &Context, name: &str) -> Result<(), Failure> {
    let vm = context.client.vm(name).await?;
    let (why, todo) = match (vm.phase, vm.desired) {
        (Phase::Stopped, Desired::Stopped) => ("is stopped", "start"),
        (Phase::Stopped, Desired::Running) => ("does not run yet", "why"),
        _ if !vm.screen => ("gets its screen at its next start", "restart"),
        _ if vm.runtime == pollux_api::Runtime::Unknown => ("is on a node that does not respond", "why"),
        _ => return Ok(()),
    };
    Err(ApiError::new(ErrorCode::InvalidVmState, format!("VM {name} {why}"))
        .vm(&vm.name)
        .todo(format!("run `pollux vm {todo} {name}`"))
        .into())
}
