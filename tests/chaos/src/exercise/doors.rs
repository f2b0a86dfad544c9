//! The daemons through which a run reaches a cluster: that of this host, or those of others, by `ssh`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use pollux_api::{
    ApiError, ChaosView, ClusterView, ErrorCode, ErrorKind, EventsView, FaultForecast, InjectFault, StopVm, VmView,
};
use pollux_http::client::Client;
use serde::{Serialize, de::DeserializeOwned};
use tempfile::TempDir;
use tokio::{
    runtime::{self, Runtime},
    time,
};

use super::look::Look;
use crate::{interrupt::Interrupt, tunnel::Tunnel};

/// Longest wait for a daemon that is to tell something. Then another one is asked.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// All of them.
#[derive(Debug)]
pub(super) struct Doors {
    doors: Vec<Door>,
    runtime: Runtime,
    /// Id of their cluster.
    cluster: Option<String>,
    /// Path of a daemon's socket on its own host.
    there: PathBuf,
    /// Directory of the forwarded sockets. It goes last.
    dir: TempDir,
}

/// One daemon.
#[derive(Debug)]
struct Door {
    /// Name of its node.
    node: String,
    client: Client,
    /// Its host, as `ssh` knows it; `None`: this one.
    host: Option<String>,
    tunnel: Option<Tunnel>,
}

impl Doors {
    /// Opens those of the hosts `via`, or else that of this host. The calling thread has to outlive them.
    ///
    /// # Errors
    /// A host lets nobody in, its daemon does not answer, or it is of another cluster.
    pub(super) fn open(via: &[String], socket: &Path, interrupt: &Interrupt) -> Result<Self, ApiError> {
        let failed = |error: std::io::Error| ApiError::internal(format!("cannot prepare to ask daemons: {error}"));
        let runtime = runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let dir = tempfile::Builder::new().prefix("pollux-chaos.").tempdir().map_err(failed)?;
        let mut doors = Self { doors: Vec::new(), runtime, cluster: None, there: socket.to_owned(), dir };
        if via.is_empty() {
            doors.add(Client::new(socket), None, None)?;
        }
        for (number, host) in via.iter().enumerate() {
            let here = doors.dir.path().join(format!("{number}.sock"));
            let tunnel = Tunnel::open(host, socket, here, interrupt).map_err(|error| {
                let todo =
                    format!("`ssh {host}` has to work without a question: log in once by hand, or use ssh-agent");
                ApiError::new(ErrorCode::DaemonUnreachable, format!("{:#}", anyhow::Error::from(error))).todo(todo)
            })?;
            doors.add(Client::new(tunnel.socket()), Some(host), Some(tunnel))?;
        }
        Ok(doors)
    }

    fn add(&mut self, client: Client, host: Option<&String>, tunnel: Option<Tunnel>) -> Result<(), ApiError> {
        let asked = self.runtime.block_on(client.cluster());
        let told = asked.map_err(|error| silent(host, &error))?;
        if *self.cluster.get_or_insert_with(|| told.id.clone()) != told.id {
            let why = format!("{} is a node of another cluster", told.answered_by);
            return Err(ApiError::invalid(why).todo("name nodes of one cluster with --via"));
        }
        self.doors.push(Door { node: told.answered_by, client, host: host.cloned(), tunnel });
        Ok(())
    }

    /// The node that has to live for the run to reach the cluster, if it is only one.
    pub(super) fn only(&self) -> Option<&str> {
        let first = self.doors.first()?.node.as_str();
        self.doors.iter().all(|door| door.node == first).then_some(first)
    }

    /// Opens those anew that have shut. One that stays so is tried again the next time; meanwhile there are the others.
    pub(super) fn mend(&mut self, interrupt: &Interrupt) {
        for door in &mut self.doors {
            let Some(host) = &door.host else { continue };
            if door.tunnel.as_mut().is_some_and(Tunnel::is_open) {
                continue;
            }
            // Its socket goes with it, and makes room for the next.
            door.tunnel = None;
            door.tunnel = Tunnel::open(host, &self.there, door.client.socket().to_owned(), interrupt).ok();
        }
    }

    /// The answer of the first daemon that has one, except that of node `but`.
    ///
    /// # Errors
    /// None has. Or one refuses to answer: so would the others.
    fn ask<T>(&self, but: Option<&str>, question: impl AsyncFn(&Client) -> Result<T, ApiError>) -> Result<T, ApiError> {
        let mut last = ApiError::new(ErrorCode::DaemonUnreachable, "no daemon is left that could answer");
        for door in self.doors.iter().filter(|door| but != Some(door.node.as_str())) {
            let asked = self.runtime.block_on(async { time::timeout(ANSWER_MAX, question(&door.client)).await });
            last = match asked {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) if !matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Unknown) => {
                    return Err(error);
                }
                Ok(Err(error)) => error,
                Err(_) => {
                    ApiError::new(ErrorCode::DaemonUnreachable, format!("the daemon of {} does not answer", door.node))
                }
            };
        }
        Err(last)
    }

    /// The answer of the daemon of `node` to an order. `None`: it is dead, cannot carry it out, or is nobody's door.
    pub(super) fn tell<T>(&self, node: &str, order: impl AsyncFn(&Client) -> Result<T, ApiError>) -> Option<T> {
        let door = self.doors.iter().find(|door| door.node == node)?;
        self.runtime.block_on(async { time::timeout(ANSWER_MAX, order(&door.client)).await }).ok()?.ok()
    }

    /// Has a daemon that answers do something, except that of node `but`. Once: without an answer nobody knows if it has begun.
    ///
    /// # Errors
    /// Its own.
    pub(super) fn order<T>(
        &self,
        but: Option<&str>,
        order: impl AsyncFn(&Client) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let client = self.awake(but)?;
        self.runtime.block_on(order(&client))
    }

    /// A client of a daemon that answers now, except that of node `but`.
    ///
    /// # Errors
    /// There is none.
    pub(super) fn awake(&self, but: Option<&str>) -> Result<Client, ApiError> {
        self.ask(but, async |client: &Client| client.chaos().await.map(|_| client.clone()))
    }

    /// The cluster as it is now, by any node except `but`.
    ///
    /// # Errors
    /// Nobody answers, or there is no quorum.
    pub(super) fn look(&self, but: Option<&str>) -> Result<Look, ApiError> {
        let (cluster, vms, chaos) = self.ask(but, everything)?;
        Ok(Look { cluster: view(&cluster)?, vms: view(&vms)?, chaos })
    }

    /// All VMs, with everything that is known of them.
    ///
    /// # Errors
    /// Nobody answers.
    pub(super) fn vms(&self) -> Result<Vec<VmView>, ApiError> {
        self.ask(None, Client::vms)
    }

    /// Switches a VM off and deletes it. One that is still on its way out is refused.
    ///
    /// # Errors
    /// Nobody answers, or it is not off yet.
    pub(super) fn delete(&self, name: &str) -> Result<(), ApiError> {
        let force = StopVm { force: true };
        self.order(None, async |client: &Client| {
            // If it does not go off, it cannot be deleted, either.
            let _ = client.stop_vm(name, &force).await;
            client.delete_vm(name).await.map(drop)
        })
    }

    /// The forecast for a fault.
    ///
    /// # Errors
    /// Nobody answers, or there is no such node.
    pub(super) fn forecast(&self, fault: &InjectFault) -> Result<FaultForecast, ApiError> {
        self.ask(None, async |client: &Client| client.forecast_fault(fault).await)
    }

    /// Events after number `after`, or all that are kept.
    ///
    /// # Errors
    /// Nobody answers.
    pub(super) fn events(&self, after: Option<u64>) -> Result<EventsView, ApiError> {
        self.ask(None, async |client: &Client| client.events(after, Duration::ZERO).await)
    }
}

async fn everything(client: &Client) -> Result<(ClusterView, Vec<VmView>, ChaosView), ApiError> {
    Ok((client.cluster().await?, client.vms().await?, client.chaos().await?))
}

/// The error of a daemon that does not answer, here or on a host that lets this user in.
fn silent(host: Option<&String>, error: &ApiError) -> ApiError {
    let Some(host) = host else {
        let todo = "run this on a node, or name nodes with `--via n1,n2,n3`; `--lab` makes a cluster for the run";
        return error.clone().todo(todo);
    };
    let todo = format!("see `systemctl status pollux` on {host}, whose daemon answers root and the group `pollux`");
    ApiError { message: format!("the daemon of {host} does not answer: {error}"), todo, ..error.clone() }
}

/// The parts of an answer that matter here.
fn view<T: DeserializeOwned>(told: &impl Serialize) -> Result<T, ApiError> {
    let read = serde_json::to_value(told).and_then(serde_json::from_value);
    read.map_err(|error| ApiError::internal(format!("a daemon's answer is not understood: {error}")))
}
