//! This daemon's answers to others, and to itself: see [`Question`].

use std::{collections::BTreeMap, sync::PoisonError, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_agent::{Reach, VmError};
use pollux_api::UserView;
use pollux_http::caller;
use pollux_link::{Fault, Role, To};
use pollux_pools::Volumes;
use pollux_raft::ReadError;
use pollux_replication::{ConsoleLog, forecast::Epochs};
use pollux_state::id::{NodeId, VmId, VolumeId};
use pollux_vm::convergence::Sample;
use pollux_wire::{
    fault::{self, RemoteError},
    limits::Limit,
    method::FORWARD_FOR,
    record,
};

use crate::{
    ca_key, chaos,
    daemon::Daemon,
    plugs,
    question::{Ask, Doing, Question, Troubles, Way, ask},
    remnants, snapshots, storage, views, web_authority,
};

/// Longest time for a node to confirm that it knows the cluster's current state, in milliseconds.
const CURRENT_MS_MAX: u64 = 3_000;

/// Number of a guest's addresses that are shown; the others are counted.
const ADDRESSES_MAX: usize = 16;

const OUTPUT_HELD: &str = "it has lost its secondary, and its output is held until a quorum lets it run alone";

/// The failure of an RPC on the node that handles it.
#[derive(Debug, thiserror::Error)]
enum HandlerError {
    #[error("the daemon is starting")]
    Starting,
    #[error("{0} is not in the cluster")]
    UnknownNode(NodeId),
    #[error("its node cannot confirm the new size: {0}")]
    SizeUnconfirmed(#[source] ReadError),
    #[error(transparent)]
    Vm(#[from] VmError),
}

/// Answers another daemon, whose certificate says `role`.
pub(super) async fn answer(daemon: &Daemon, role: Role, method: u16, body: &[u8]) -> Result<Bytes, Fault> {
    let read = match method {
        FORWARD_FOR => record::decode::<(UserView, Question)>(body, Limit::Control).map(|(user, it)| (Some(user), it)),
        _ => record::decode(body, Limit::Control).map(|question| (None, question)),
    };
    let (user, question) = read.map_err(|error| Fault { code: fault::MALFORMED, text: error.to_string() })?;
    // A witness that leads asks hosts about VMs. The CA's key is none of its business.
    if role != Role::Member && matches!(question, Question::GiveKey(_) | Question::TakeKey(_) | Question::SignPort(_)) {
        return Err(Fault::new(fault::ROLE, "only members may ask for the cluster's CA key"));
    }
    caller::work_for(user, reply(daemon, question))
        .await
        .map_err(|RemoteError(text)| Fault { code: fault::INTERNAL, text })
}

/// Answers a question, whoever asks.
pub(super) fn reply(daemon: &Daemon, question: Question) -> BoxFuture<'_, Result<Bytes, RemoteError>> {
    Box::pin(find_out(daemon, question))
}

async fn find_out(daemon: &Daemon, question: Question) -> Result<Bytes, RemoteError> {
    let answer = match question {
        Question::Doing(vm) => json::<ask::Doing>(&doing_here(daemon, vm)),
        Question::Log(vm, from) => {
            let ConsoleLog { start, bytes } = daemon.vms().and_then(|vms| vms.log(vm)).unwrap_or_default().since(from);
            for_peer(record::encode(&(start, bytes), Limit::Control))
        }
        Question::Refused => {
            let refused = daemon.endpoint.counters().refusals();
            json::<ask::Refused>(&refused.map(|(what, times)| (what.to_owned(), times)).collect())
        }
        Question::CanRun(spec) => json::<ask::CanRun>(&daemon.host.obstacles(&spec).await),
        Question::Sample(vm, to) => json::<ask::Sample>(&for_peer(sample_here(daemon, vm, to).await)),
        Question::Pools => json::<ask::Pools>(&storage::usage_here(daemon).await),
        Question::Volume(volume) => json::<ask::Volume>(&storage::live_here(daemon, volume)),
        Question::AddPool(op, name, path) => {
            json::<ask::AddPool>(&storage::add_pool_here(daemon, op, name, path).await)
        }
        Question::Verify(op, volume, repair) => json::<ask::Verify>(&storage::verify_here(daemon, op, volume, repair)),
        Question::Verification(op) => json::<ask::Verification>(&storage::verification_here(daemon, op)),
        Question::Compared => json::<ask::Compared>(&daemon.volumes().map(Volumes::compared).unwrap_or_default()),
        Question::Troubles => json::<ask::Troubles>(&troubles_here(daemon)),
        Question::Rehearse(vm, to) => json::<ask::Rehearse>(&for_peer(rehearse_here(daemon, vm, to).await)),
        Question::FailOver(vm, hard) => json::<ask::FailOver>(&for_peer(fail_over_here(daemon, vm, hard).await)),
        Question::Reach(spec) => json::<ask::Reach>(&Reach::of(&spec).await),
        Question::Compare(vm) => json::<ask::Compare>(&for_peer(compare_here(daemon, vm).await)),
        Question::GiveKey(to) => json::<ask::GiveKey>(&for_peer(Box::pin(ca_key::give_here(daemon, to)).await)),
        Question::Grow(vm, volume) => json::<ask::Grow>(&for_peer(grow_here(daemon, vm, volume).await)),
        Question::Plug(vm, device, comes) => {
            let way = if comes { Way::Comes } else { Way::Goes };
            json::<ask::Plug>(&plugs::change_here(daemon, vm, device, way).await)
        }
        Question::Eject(vm, disc) => json::<ask::Eject>(&plugs::change_here(daemon, vm, disc, Way::IsTaken).await),
        Question::Pin(volume, replica, moment) => {
            let pinned = for_peer(daemon.volumes().ok_or(HandlerError::Starting))?.pin(volume, replica, moment).await;
            json::<ask::Pin>(&for_peer(pinned))
        }
        Question::Snapshot(taking) => json::<ask::Snapshot>(&snapshots::take(daemon, taking).await),
        Question::Remnant(vm) => json::<ask::Remnant>(&Box::pin(remnants::here(daemon, vm)).await),
        Question::Inject(order) => json::<ask::Inject>(&chaos::begin_here(daemon, order).await),
        Question::CanBreak(order) => json::<ask::CanBreak>(&chaos::can_break(daemon, &order).await),
        Question::WebAuthority => json::<ask::WebAuthority>(&for_peer(web_authority::certificate_here(daemon))),
        Question::SignPort(request) => json::<ask::SignPort>(&for_peer(web_authority::sign_here(daemon, &request))),
        Question::Port => json::<ask::Port>(&daemon.port.lock().unwrap_or_else(PoisonError::into_inner)),
        Question::Usage => json::<ask::Usage>(&daemon.past.lock().unwrap_or_else(PoisonError::into_inner).latest()),
        Question::Past(vm) => json::<ask::Past>(&daemon.past.lock().unwrap_or_else(PoisonError::into_inner).of(vm)),
        Question::TakeKey(key) => json::<ask::TakeKey>(&for_peer(ca_key::take_here(daemon, &key))),
    };
    answer.map(Bytes::from)
}

fn doing_here(daemon: &Daemon, vm: VmId) -> Doing {
    let status = daemon.vms().and_then(|vms| vms.status(vm));
    let progress = status.as_ref().and_then(|status| status.progress);
    let trouble = trouble_here(daemon, vm);
    let addresses = daemon.vms().and_then(|vms| vms.addresses(vm));
    let output_held = is_output_held(daemon, vm);
    Doing {
        output_held,
        runtime: Some(views::runtime(status.as_ref(), trouble.is_some())),
        progress: progress.map(|(progress, since)| views::progress_view(&progress, since)),
        trouble: trouble.or_else(|| output_held.then(|| OUTPUT_HELD.to_owned())),
        unsaved: unsaved_here(daemon, vm),
        cut_off: cut_off_here(daemon, vm),
        more_addresses: addresses.as_ref().map_or(0, |all| all.len().saturating_sub(ADDRESSES_MAX) as u64),
        addresses: addresses.map(|all| all.iter().take(ADDRESSES_MAX).map(ToString::to_string).collect()),
        agent_silent_since: daemon.vms().and_then(|vms| vms.agent_silent_since(vm)),
        comparison: daemon.vms().and_then(|vms| vms.comparison(vm)).map(|compared| views::comparison_view(&compared)),
        cost: daemon.vms().and_then(|vms| vms.cost(vm)).map(|cost| views::cost_view(&cost)),
    }
}

fn troubles_here(daemon: &Daemon) -> Troubles {
    let state = daemon.applied();
    let each = |why: fn(&Daemon, VmId) -> Option<String>| -> BTreeMap<VmId, String> {
        state.vms.keys().filter_map(|vm| Some((*vm, why(daemon, *vm)?))).collect()
    };
    Troubles {
        waits: each(trouble_here),
        unsaved: each(unsaved_here),
        cut_off: each(cut_off_here),
        stalled: each(stalled_here),
        clock: Some(daemon.wall.now()),
    }
}

fn is_output_held(daemon: &Daemon, vm: VmId) -> bool {
    daemon.vms().and_then(|vms| vms.status(vm)).is_some_and(|status| status.doing == pollux_vm::Activity::OutputHeld)
}

/// The way in which lockstep keeps a guest of this node silent, if it does.
fn stalled_here(daemon: &Daemon, vm: VmId) -> Option<String> {
    if is_output_held(daemon, vm) {
        return Some(OUTPUT_HELD.to_owned());
    }
    let cost = daemon.vms()?.cost(vm).filter(|cost| cost.stalls_repeatedly)?;
    Some(format!("it falls silent repeatedly, for up to {} ms", cost.stall_ms_max))
}

/// The reasons why network cards of a guest of this node are cut off, if any are.
fn cut_off_here(daemon: &Daemon, vm: VmId) -> Option<String> {
    let cards = daemon.vms()?.cut_off(vm).into_iter().map(|(mac, why)| format!("{mac}: {why}"));
    cards.reduce(|all, one| format!("{all}; {one}"))
}

/// The reason why the variables of a guest's firmware are not saved on this node, if they are not.
fn unsaved_here(daemon: &Daemon, vm: VmId) -> Option<String> {
    let (volume, why) = daemon.vms()?.unsaved(vm)?;
    Some(of_volume(daemon, volume, &why))
}

/// The trouble with a volume, in names.
fn of_volume(daemon: &Daemon, id: VolumeId, why: &str) -> String {
    let state = daemon.applied();
    let volume = state.volumes.get(&id).map_or_else(|| id.to_string(), |it| format!("volume {}", it.name));
    format!("{volume}: {}", state.in_names(why))
}

/// The reason why a guest of this node stands still although it may run, if it does.
pub(super) fn trouble_here(daemon: &Daemon, vm: VmId) -> Option<String> {
    let troubles = daemon.vms()?.troubles(vm).into_iter().map(|(volume, why)| of_volume(daemon, volume, &why));
    troubles.reduce(|all, one| format!("{all}; {one}"))
}

/// Samples the guest's writes and the link, for a move of a VM of this node to another.
async fn sample_here(daemon: &Daemon, vm: VmId, to: NodeId) -> Result<Sample, HandlerError> {
    Ok(daemon.vms().ok_or(HandlerError::Starting)?.sample(vm, &way_to(daemon, to)?).await?)
}

/// Forecasts the costs of lockstep of a VM of this node with another.
async fn rehearse_here(daemon: &Daemon, vm: VmId, to: NodeId) -> Result<Epochs, HandlerError> {
    Ok(daemon.vms().ok_or(HandlerError::Starting)?.rehearse(vm, &way_to(daemon, to)?).await?)
}

async fn fail_over_here(daemon: &Daemon, vm: VmId, hard: bool) -> Result<(), HandlerError> {
    Ok(daemon.vms().ok_or(HandlerError::Starting)?.fail_over(vm, hard).await?)
}

async fn grow_here(daemon: &Daemon, vm: VmId, volume: VolumeId) -> Result<(), HandlerError> {
    // Whoever asks has seen the log say so, and this node may be behind.
    let current = daemon.consensus.linearizable(Duration::from_millis(CURRENT_MS_MAX)).await;
    current.map_err(HandlerError::SizeUnconfirmed)?;
    Ok(daemon.vms().ok_or(HandlerError::Starting)?.grow_disk(vm, volume).await?)
}

async fn compare_here(daemon: &Daemon, vm: VmId) -> Result<(), HandlerError> {
    Ok(daemon.vms().ok_or(HandlerError::Starting)?.compare(vm).await?)
}

fn way_to(daemon: &Daemon, node: NodeId) -> Result<To, HandlerError> {
    let address = daemon.applied().nodes.get(&node).map(|node| node.address);
    Ok(To { node, address: address.ok_or(HandlerError::UnknownNode(node))? })
}

fn json<Q: Ask>(answer: &Q::Answer) -> Result<Vec<u8>, RemoteError> {
    for_peer(serde_json::to_vec(answer))
}

/// Unlike [`RemoteError::of`], this appends no causes to the message.
fn for_peer<T>(result: Result<T, impl std::error::Error>) -> Result<T, RemoteError> {
    result.map_err(|error| RemoteError(error.to_string()))
}
