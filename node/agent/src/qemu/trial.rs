//! Tests whether the state of a guest can be loaded, in a machine that is then discarded (safety rule 8).
//!
//! The machine is made like a standby, from the same specification. It sees a private copy of the standby's memory; its
//! disks are never served, and its network cards are not connected.

use std::sync::{Arc, Mutex as StdMutex, atomic::Ordering};

use bytes::Bytes;
use pollux_cgroup::Group;
use pollux_memory::GuestMemory;
use pollux_qemu::{Outline, Role};
use pollux_replication::GuestError;
use pollux_wire::fault::in_words;
use tokio::sync::mpsc;

use super::{
    super::host::Origin,
    Maker, Order,
    cards::card,
    drives::{Drives, locked},
    end_group, video,
};

/// Tries states of one VM's guest.
pub(super) struct Trial {
    maker: Arc<Maker>,
    order: Order,
    /// The form of the last state that loaded.
    loaded: StdMutex<Option<Outline>>,
}

impl Trial {
    pub(super) fn of(maker: Arc<Maker>, order: &Order) -> Self {
        // Nobody needs its events.
        let order = Order { from: Origin::Standby, events: mpsc::channel(1).0, ..order.clone() };
        Self { maker, order, loaded: StdMutex::default() }
    }

    /// Loads `state` with a copy of `memory`, which nobody may write meanwhile. Once begun it cleans up after itself,
    /// even if nobody waits for the answer.
    pub(super) async fn load(&self, memory: Arc<GuestMemory>, state: Bytes) -> Result<(), GuestError> {
        let outline = Outline::of(&state).map_err(|error| GuestError(error.to_string()))?;
        let (maker, order) = (self.maker.clone(), self.order.clone());
        let loading = self.maker.tasks.spawn(async move { maker.try_out(&order, &memory, state).await });
        loading.await.unwrap_or_else(|error| Err(GuestError(error.to_string())))?;
        *locked(&self.loaded) = Some(outline);
        Ok(())
    }

    /// Checks that a state has the same form as the last one that loaded, if any did.
    pub(super) fn check(&self, state: &[u8]) -> Result<(), GuestError> {
        let now = Outline::of(state).map_err(|error| GuestError(error.to_string()))?;
        let loaded = locked(&self.loaded);
        loaded.as_ref().map_or(Ok(()), |loaded| loaded.covers(&now)).map_err(|error| GuestError(error.to_string()))
    }
}

impl Maker {
    async fn try_out(&self, order: &Order, memory: &GuestMemory, state: Bytes) -> Result<(), GuestError> {
        // Each trial has a group of its own: an abandoned one may still be running.
        let number = self.trials.fetch_add(1, Ordering::Relaxed);
        let group = self.group(&format!("trial-{number}"), order).await?;
        let loaded = self.load_and_drop(order, memory, group.as_deref(), state).await;
        end_group(group).await;
        loaded
    }

    async fn load_and_drop(
        &self,
        order: &Order,
        memory: &GuestMemory,
        group: Option<&Group>,
        state: Bytes,
    ) -> Result<(), GuestError> {
        let (mut nics, mut wires) = (Vec::new(), Vec::new());
        for nic in order.spec.nic_places() {
            let (wire, card) = card(nic, order.offloads).await?;
            wires.push(wire);
            nics.push(card);
        }
        let state = if order.spec.screen { video::completed(state, memory) } else { state };
        let (drives, sockets) = Drives::make(order, self.disks.get().cloned(), &self.uefi).await?;
        let loaded = match self.start(order, memory, Role::Trial, nics, sockets, group).await {
            Ok((machine, _agent)) => {
                let loaded = machine.load_state(state).await.map_err(|error| GuestError(in_words(&error)));
                machine.kill();
                machine.child().exited().await;
                loaded
            }
            Err(error) => Err(error),
        };
        drives.end().await;
        loaded
    }
}
