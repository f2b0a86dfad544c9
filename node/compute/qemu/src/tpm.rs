//! A guest's TPM 2.0: one swtpm, with the daemon between it and QEMU ([ADR 0043]).
//!
//! ```text
//!   QEMU <-- control, commands --> Tpm::serve <-- the same --> swtpm --> a memory file
//!                                      +-- each new state --> the caller
//! ```
//!
//! swtpm is idle between a response and the next request, so its file is read then, and the response waits until the
//! caller has the new state. QEMU's device state includes the entire TPM, so a machine that loads one starts with an
//! empty TPM. Dropping the [`SwtpmProcess`] kills the process.
//!
//! [ADR 0043]: ../../../../docs/adr/0043-tpm-and-secure-boot.md

mod saved_state_cache;
mod state_file;

use std::{
    ffi::OsString,
    io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    path::PathBuf,
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    sync::Mutex,
    time::{Instant, sleep_until, timeout},
};

use self::{saved_state_cache::SavedStateCache, state_file::SwtpmStateFile};
use crate::{
    ChildProcess, QemuExitStatus, QemuProcessExit, QemuProcessUser, QemuSpawnError, QemuSpawner, RescueDescriptor,
    RescueMailbox,
    fd_passing::{self, pair},
    spawner::HelperProcessConfig,
};

/// The program, and Debian's package that has it.
pub const SWTPM: &str = "swtpm";
/// Longest command or answer, in bytes: four times the buffer of QEMU's device.
const MESSAGE_BYTES_MAX: usize = 16 << 10;
/// An answer begins with a tag of two bytes, and its whole length in four.
const HEAD_BYTES: usize = 6;
/// swtpm waits for the rest of a command that is shorter than its header. It gets no such command, and the guest gets
/// TPM_RC_COMMAND_SIZE.
const COMMAND_BYTES_MIN: usize = 10;
const TOO_SHORT: [u8; 10] = [0x80, 1, 0, 0, 0, 10, 0, 0, 1, 0x42];
/// Response timeout. The slowest commands generate keys, which takes seconds.
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// Time within which a process exits that has begun to end.
const EXIT_GRACE: Duration = Duration::from_secs(2);

/// `CMD_INIT` of the control channel, without flags (swtpm-ioctls(3)).
const INIT: [u8; 8] = [0, 0, 0, 2, 0, 0, 0, 0];
const SELF_TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The swtpm of this host, by the daemon's `PATH`.
#[must_use]
pub fn find_swtpm() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
    std::env::split_paths(&path).map(|dir| dir.join(SWTPM)).find(|program| program.is_absolute() && program.is_file())
}

/// The definition of a TPM to start.
#[derive(Debug)]
pub struct TpmLaunch {
    /// The VM's name, for messages.
    pub name: String,
    /// The swtpm to start, an absolute path.
    pub binary: PathBuf,
    /// Its permanent state; empty: it is new, or its machine will load a device state.
    pub state: Bytes,
    /// As [`crate::MachineConfig::identity`].
    pub identity: Option<QemuProcessUser>,
    /// As [`crate::MachineConfig::cgroup`].
    pub cgroup: Option<PathBuf>,
    /// The mailbox of its machine's rescuer, which takes over both channels if the daemon dies.
    pub rescuer: Option<RescueMailbox>,
}

/// A TPM was not started, or serves its guest no longer.
#[derive(Debug, thiserror::Error)]
pub enum TpmError {
    /// The process could not be started.
    #[error(transparent)]
    Spawn(#[from] QemuSpawnError),
    /// The process has ended.
    #[error("swtpm exited with {0}")]
    Exited(QemuProcessExit),
    /// It runs, but does not initialise the TPM, or stores no state.
    #[error("swtpm did not initialise a TPM (result {0:#x})")]
    Init(u32),
    /// A socket or its file failed.
    #[error("cannot talk to swtpm, or read its state")]
    Io(#[from] io::Error),
}

/// The origin of a new state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TpmStateSource {
    /// A command of the guest, which waits for its answer.
    Guest,
    /// QEMU, which has reset the TPM or loaded a device state. The whole machine waits.
    Machine,
}

/// A running swtpm.
#[derive(Debug)]
pub struct SwtpmProcess {
    child: ChildProcess,
    file: SwtpmStateFile,
    control: TpmChannel,
    rescuer: Option<RescueMailbox>,
}

/// Our ends of one channel.
#[derive(Debug)]
struct TpmChannel {
    qemu: UnixStream,
    swtpm: UnixStream,
}

impl TpmChannel {
    /// Connects QEMU and swtpm. A rescuer gets both ends under these names.
    fn new(
        qemu: UnixStream,
        swtpm: UnixStream,
        rescuer: Option<&RescueMailbox>,
        (to_qemu, to_swtpm): (RescueDescriptor, RescueDescriptor),
    ) -> io::Result<Self> {
        if let Some(rescuer) = rescuer {
            rescuer.post(to_qemu, qemu.as_fd())?;
            rescuer.post(to_swtpm, swtpm.as_fd())?;
        }
        Ok(Self { qemu, swtpm })
    }
}

impl Drop for TpmChannel {
    /// The rescuer's duplicate would keep the connection open, and QEMU would wait for a TPM that has failed.
    fn drop(&mut self) {
        // It fails only if QEMU has gone.
        let _ = rustix::net::shutdown(&self.qemu, rustix::net::Shutdown::Both);
    }
}

impl SwtpmProcess {
    /// Starts a swtpm, and returns QEMU's end of its control channel. It must be [served](Self::serve) before QEMU
    /// starts.
    ///
    /// # Errors
    /// See [`TpmError`]; no process is left.
    pub async fn start(spawner: &QemuSpawner, launch: TpmLaunch) -> Result<(Self, OwnedFd), TpmError> {
        let TpmLaunch { name, binary, state, identity, cgroup, rescuer } = launch;
        let (file, tmp) = SwtpmStateFile::create(state, identity)?;
        let (qemu, qemu_end) = pair()?;
        let (swtpm, control) = pair()?;
        let store = format!("backend-uri=file:///tmp/{}", state_file::NAME);
        let channel = format!("type=unixio,clientfd={}", control.as_raw_fd());
        let arguments = ["socket", "--tpm2", "--tpmstate", &store, "--ctrl", &channel].map(OsString::from).into();
        let descriptors = vec![control];
        let has_rescuer = rescuer.is_some();
        let helper = HelperProcessConfig {
            name,
            binary,
            title: SWTPM,
            arguments,
            descriptors,
            tmp,
            identity,
            cgroup,
            has_rescuer,
        };
        let child = spawner.spawn_helper(helper).await?;
        let control = TpmChannel::new(qemu, swtpm, rescuer.as_ref(), RescueDescriptor::TPM_CONTROL)?;
        Ok((Self { child, file, control, rescuer }, qemu_end))
    }

    /// Initialises a new TPM without a QEMU, and reads the state that swtpm stores.
    ///
    /// # Errors
    /// No VM with a TPM would start on this host.
    pub async fn self_test(&mut self) -> Result<(), TpmError> {
        let init = async {
            self.control.swtpm.write_all(&INIT).await?;
            timeout(SELF_TEST_TIMEOUT, self.control.swtpm.read_u32()).await?
        };
        match init.await {
            Ok(0) if self.file.read_if_changed()?.is_some() => Ok(()),
            Ok(result) => Err(TpmError::Init(result)),
            Err(error) => {
                // If swtpm has died, its exit says more than the broken socket.
                match timeout(EXIT_GRACE, self.child.exited()).await {
                    Ok(exit) => Err(TpmError::Exited(exit)),
                    Err(_) => Err(TpmError::Io(error)),
                }
            }
        }
    }

    /// Passes requests and answers on until QEMU has ended. Each new permanent state goes to `save` before the answer
    /// that depends on it goes to QEMU. `busy` is locked from a command until then.
    ///
    /// # Errors
    /// The TPM has failed before its QEMU ended.
    pub async fn serve<F: Future<Output = ()>>(
        mut self,
        busy: &Mutex<()>,
        save: impl Fn(Bytes, TpmStateSource) -> F,
    ) -> Result<(), TpmError> {
        let relayed = relay(&mut self.control, &mut self.file, self.rescuer.as_ref(), busy, save).await;
        let Err(error) = relayed else { return Ok(()) };
        let Ok(exit) = timeout(EXIT_GRACE, self.child.exited()).await else { return Err(error.into()) };
        // On a clean shutdown QEMU stops swtpm first, then exits.
        if exit.status == QemuExitStatus::Code(0)
            && let Ok(Ok(0) | Err(_)) = timeout(EXIT_GRACE, self.control.qemu.read(&mut [0])).await
        {
            return Ok(());
        }
        Err(TpmError::Exited(exit))
    }
}

/// Errors of QEMU's sockets mean that it has ended, and are none of the TPM.
async fn relay<F: Future<Output = ()>>(
    control: &mut TpmChannel,
    file: &mut SwtpmStateFile,
    rescuer: Option<&RescueMailbox>,
    busy: &Mutex<()>,
    save: impl Fn(Bytes, TpmStateSource) -> F,
) -> io::Result<()> {
    let mut commands: Option<TpmChannel> = None;
    let mut request = vec![0; MESSAGE_BYTES_MAX];
    let mut reply = vec![0; MESSAGE_BYTES_MAX];
    let mut command = vec![0; MESSAGE_BYTES_MAX];
    // Set while a control request has no reply.
    let mut reply_by = None;
    let mut saved = SavedStateCache::default();
    loop {
        let mut busy_guard = None;
        let (response, source, qemu) = tokio::select! {
            biased;
            received = fd_passing::receive(&control.qemu, &mut request) => {
                let Ok((bytes @ 1.., passed)) = received else { return Ok(()) };
                if let Some(reply) = saved.on_request(&request[..bytes]) {
                    let Ok(()) = control.qemu.write_all(reply).await else { return Ok(()) };
                    continue;
                }
                let swtpm_end = match passed {
                    Some(passed) => Some(open_command_channel(passed, rescuer, &mut commands)?),
                    None => None,
                };
                fd_passing::send(&control.swtpm, &request[..bytes], swtpm_end).await?;
                reply_by = Some(Instant::now() + REPLY_TIMEOUT);
                continue;
            }
            read = control.swtpm.read(&mut reply) => match read? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                bytes => {
                    reply_by = None;
                    saved.on_reply(&reply[..bytes]);
                    (reply[..bytes].to_vec(), TpmStateSource::Machine, &mut control.qemu)
                }
            },
            Some(()) = wait_for_deadline(reply_by) => return Err(io::ErrorKind::TimedOut.into()),
            // Like swtpm, treat one read as one command: its length field comes from the guest.
            Some((read, channel)) = read_command(commands.as_mut(), &mut command) => {
                let Ok(bytes @ 1..) = read else { return Ok(()) };
                saved.clear();
                busy_guard = Some(busy.lock().await);
                let response = execute(&mut channel.swtpm, &command[..bytes]).await?;
                (response, TpmStateSource::Guest, &mut channel.qemu)
            }
        };

        // The caller gets the new state before QEMU gets the response that depends on it.
        if let Some(state) = file.read_if_changed()? {
            save(state, source).await;
        }
        drop(busy_guard);
        if qemu.write_all(&response).await.is_err() {
            return Ok(());
        }
    }
}

/// The only descriptor that QEMU passes is its channel for commands. The daemon keeps it, so that it sees every
/// command. Returns the descriptor that swtpm gets instead.
fn open_command_channel(
    from_qemu: OwnedFd,
    rescuer: Option<&RescueMailbox>,
    commands: &mut Option<TpmChannel>,
) -> io::Result<OwnedFd> {
    let (swtpm, swtpm_end) = pair()?;
    let qemu = fd_passing::into_async(from_qemu.into())?;
    *commands = Some(TpmChannel::new(qemu, swtpm, rescuer, RescueDescriptor::TPM_COMMANDS)?);
    Ok(swtpm_end)
}

/// Returns `None` at once if there is no deadline, which disables its branch of a `select!`.
async fn wait_for_deadline(deadline: Option<Instant>) -> Option<()> {
    sleep_until(deadline?).await;
    Some(())
}

/// Reads the guest's next command. Returns `None` at once if QEMU has not passed its channel yet.
async fn read_command<'a>(
    channel: Option<&'a mut TpmChannel>,
    command: &mut [u8],
) -> Option<(io::Result<usize>, &'a mut TpmChannel)> {
    let channel = channel?;
    let read = channel.qemu.read(command).await;
    Some((read, channel))
}

/// Has swtpm carry out one command.
async fn execute(swtpm: &mut UnixStream, command: &[u8]) -> io::Result<Vec<u8>> {
    if command.len() < COMMAND_BYTES_MIN {
        return Ok(TOO_SHORT.into());
    }
    swtpm.write_all(command).await?;
    timeout(REPLY_TIMEOUT, read_response(swtpm)).await?
}

/// Reads the answer to one command.
async fn read_response(swtpm: &mut UnixStream) -> io::Result<Vec<u8>> {
    let mut head = [0; HEAD_BYTES];
    swtpm.read_exact(&mut head).await?;
    let [_, _, length @ ..] = head;
    let length = u32::from_be_bytes(length) as usize;
    if !(HEAD_BYTES..=MESSAGE_BYTES_MAX).contains(&length) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a response has {length} bytes")));
    }
    let mut response = head.to_vec();
    response.resize(length, 0);
    swtpm.read_exact(&mut response[HEAD_BYTES..]).await?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn start(spawner: &QemuSpawner, binary: PathBuf) -> SwtpmProcess {
        let identity = Some(QemuProcessUser { uid: 65534, gid: 65534 });
        let launch =
            TpmLaunch { name: "test".into(), binary, state: Bytes::new(), identity, cgroup: None, rescuer: None };
        SwtpmProcess::start(spawner, launch).await.unwrap().0
    }

    #[tokio::test]
    async fn the_state_is_a_regular_file_that_only_its_swtpm_sees() {
        let spawner = QemuSpawner::start().unwrap();
        let mut tpm = start(&spawner, find_swtpm().unwrap()).await;
        tpm.self_test().await.unwrap();

        let path = format!("/tmp/{}", state_file::NAME);
        assert!(std::fs::symlink_metadata(format!("/proc/{}/root{path}", tpm.child.pid())).unwrap().is_file());
        assert!(!std::fs::exists(path).unwrap());
    }

    #[tokio::test]
    async fn a_swtpm_that_does_not_start_fails_the_self_test() {
        let spawner = QemuSpawner::start().unwrap();
        let tested = start(&spawner, "/bin/false".into()).await.self_test().await;
        assert!(matches!(tested, Err(TpmError::Exited(_))), "{tested:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn short_command_or_hung_swtpm_does_not_block() {
        let (mut ours, _silent) = UnixStream::pair().unwrap();
        assert_eq!(execute(&mut ours, &[0x80, 1, 0, 0, 0, 6]).await.unwrap(), TOO_SHORT);
        assert_eq!(execute(&mut ours, &[0; COMMAND_BYTES_MIN]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn swtpm_times_out_only_with_reply_pending() {
        let (mut qemu_end, qemu) = UnixStream::pair().unwrap();
        let (swtpm, mut swtpm_end) = UnixStream::pair().unwrap();
        let mut control = TpmChannel { qemu, swtpm };
        let mut file = SwtpmStateFile::create(Bytes::new(), None).unwrap().0;
        let begun = Instant::now();
        let machine = async {
            qemu_end.write_u32(1).await.unwrap();
            let request = swtpm_end.read_u32().await.unwrap();
            swtpm_end.write_u32(request).await.unwrap();
            qemu_end.read_u32().await.unwrap();
            tokio::time::sleep(REPLY_TIMEOUT * 2).await;
            qemu_end.write_u32(2).await.unwrap();
            tokio::time::sleep(REPLY_TIMEOUT * 2).await;
        };
        let busy = Mutex::new(());
        tokio::select! {
            ended = relay(&mut control, &mut file, None, &busy, |_, _| async {}) => {
                assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
                assert!(begun.elapsed() >= REPLY_TIMEOUT * 3, "the first request had its reply");
            }
            () = machine => panic!("the relay still waits"),
        }
    }
}
