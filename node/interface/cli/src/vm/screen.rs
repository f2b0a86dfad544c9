//! `pollux vm screen`: VNC access to a guest's screen, screenshots and key input.

mod listener;

use std::{
    fs::File,
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::PathBuf,
    time::Duration,
};

use clap::Args;
use pollux_api::{ApiError, Desired, ErrorCode, VmOwnershipPhaseView};
use pollux_vnc::{HeadlessViewer, KeyChord};

use crate::{
    CliContext,
    exit::{CliError, CliExit},
    output::note,
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm screen win                    # a viewer, or the ssh line for one
  pollux vm screen win --picture now.png
  pollux vm screen win --keys ctrl-alt-del
  pollux vm screen web --type root --keys enter

The viewer stays connected while the VM migrates, fails over or restarts, and may connect before it starts. It is \
TigerVNC's `vncviewer`, or the program in POLLUX_VIEWER, which gets the path of a Unix socket. Text is typed as on a \
US keyboard.";

/// Timeout for a screenshot or for the remaining keys, and the extra time per key.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const TIMEOUT_PER_KEY: Duration = Duration::from_millis(200);

/// Arguments of `vm screen`.
#[derive(Debug, Args)]
pub(crate) struct ScreenArgs {
    /// Name of the VM.
    name: String,
    /// Save a PNG screenshot, before sending any keys.
    #[arg(long, value_name = "FILE")]
    picture: Option<PathBuf>,
    /// Type this text.
    #[arg(long = "type", value_name = "TEXT", allow_hyphen_values = true)]
    text: Option<String>,
    /// Press these keys after that, such as `enter` or `down,down,ctrl-x`.
    #[arg(long, value_name = "KEYS", value_delimiter = ',')]
    keys: Vec<KeyChord>,
    /// Time between two keys. A guest that reads them more slowly loses some, without any error.
    #[arg(long, value_name = "TIME", default_value = "60ms", value_parser = humantime::parse_duration)]
    key_delay: Duration,
    /// Ask for a random password, which is printed, even if this command starts the viewer. Other viewers always need it.
    #[arg(long, conflicts_with_all = ["picture", "text", "keys"])]
    password: bool,
    /// Wait for viewers on this port of 127.0.0.1. They need the password that is printed.
    #[arg(long, value_name = "PORT", conflicts_with_all = ["picture", "text", "keys"])]
    port: Option<u16>,
}

pub(super) async fn run(context: &CliContext, verb: ScreenArgs) -> Result<(), CliError> {
    let ScreenArgs { name, picture, text, keys, key_delay, password, port } = verb;
    let client = &context.client;
    let typed = KeyChord::from_text(text.as_deref().unwrap_or_default()).map_err(CliError::invalid)?;
    let stream = context.or_suggest_vm(&name, client.screen(&name).await).await?;
    if picture.is_none() && text.is_none() && keys.is_empty() {
        // Each viewer gets a connection of its own.
        drop(stream);
        return listener::serve(client, &name, port, password).await.map_err(|error| {
            CliError::new(CliExit::Failed, format!("cannot offer the screen of VM {name} to a viewer: {error}"))
        });
    }

    // The screen of a VM that is off is black, and takes no keys.
    ensure_screen_active(context, &name).await?;
    let keys: Vec<KeyChord> = typed.into_iter().chain(keys).collect();
    let work = async {
        let mut viewer = HeadlessViewer::new(stream).await?;
        let png = if picture.is_some() { Some(viewer.screenshot().await?.png()?) } else { None };
        for chord in &keys {
            viewer.press(chord).await?;
            tokio::time::sleep(key_delay).await;
        }
        viewer.finish().await.map(|()| png)
    };

    let key_count = u32::try_from(keys.len()).unwrap_or(u32::MAX);
    let limit = TIMEOUT_PER_KEY.saturating_add(key_delay).saturating_mul(key_count).saturating_add(RESPONSE_TIMEOUT);
    let png = tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let png = png.map_err(|error| {
        CliError::new(CliExit::Unavailable, format!("the screen of VM {name} does not respond: {error}"))
            .hint(format!("see `pollux vm show {name}`; a VM takes at most 16 viewers"))
    })?;

    // The VM may have stopped in the meantime.
    ensure_screen_active(context, &name).await?;
    if let Some(path) = picture
        && let Some(png) = png
    {
        // The screen may show secrets.
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(&png))
            .map_err(|error| CliError::new(CliExit::Failed, format!("cannot write {}: {error}", path.display())))?;
        note(&format!("the screen of VM {name} is in {}", path.display()));
    }
    Ok(())
}

/// Fails unless the VM's screen is currently available.
async fn ensure_screen_active(context: &CliContext, name: &str) -> Result<(), CliError> {
    let vm = context.client.vm(name).await?;
    let (why, command) = if vm.phase == VmOwnershipPhaseView::Stopped {
        match vm.desired {
            Desired::Stopped => ("is stopped", "start"),
            Desired::Running => ("is not running yet", "why"),
        }
    } else if !vm.screen {
        ("gets its screen at its next start", "restart")
    } else if vm.runtime == pollux_api::VmRunStateView::Unknown {
        ("is on a node that does not respond", "why")
    } else {
        return Ok(());
    };
    let hint = format!("run `pollux vm {command} {name}`");
    Err(ApiError::new(ErrorCode::InvalidVmState, format!("VM {name} {why}")).vm(&vm.name).hint(hint).into())
}
