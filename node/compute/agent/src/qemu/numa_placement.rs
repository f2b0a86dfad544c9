//! Keeps the memory and the threads of a guest on one NUMA node of the host, if it fits into one.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use pollux_memory::{GuestMemory, NumaDemand, NumaNode};
use pollux_state::vm::VmSpec;

pub(super) struct NumaPlacement {
    /// Empty if there is nothing to choose.
    nodes: Vec<NumaNode>,
    /// A guest counts for as long as its memory exists.
    guests: Mutex<Vec<PlacedGuest>>,
}

struct PlacedGuest {
    memory: Weak<GuestMemory>,
    node: u32,
    demand: NumaDemand,
}

impl NumaPlacement {
    pub(super) fn new(is_enabled: bool) -> Self {
        let mut nodes = NumaNode::of_host().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the NUMA nodes of this host; guests use all of them");
            Vec::new()
        });
        if !is_enabled || nodes.len() < 2 {
            nodes.clear();
        }
        Self { nodes, guests: Mutex::default() }
    }

    /// Chooses the node of a guest's memory. Memory that has been in use stays where it is.
    pub(super) fn place(&self, spec: &VmSpec, memory: &Arc<GuestMemory>) {
        if self.nodes.is_empty() {
            return;
        }
        // The guest must still fit when it has been given all vCPUs that it may get.
        let demand = NumaDemand { memory_mib: spec.memory_mib, vcpus: spec.max_vcpus.unwrap_or(spec.vcpus) };
        let weak = Arc::downgrade(memory);
        let mut guests = self.guests.lock();
        guests.retain(|guest| guest.memory.strong_count() > 0 && !guest.memory.ptr_eq(&weak));

        let is_unused = memory.next_data(0) == memory.pages();
        if is_unused {
            let placed: Vec<_> = guests.iter().map(|guest| (guest.node, guest.demand)).collect();
            match NumaNode::choose(&self.nodes, &placed, demand).map(|node| memory.prefer_numa_node(node.id)) {
                Some(Ok(())) => {}
                Some(Err(error)) => tracing::warn!(vm = spec.name, %error, "cannot keep the guest on one NUMA node"),
                None => tracing::info!(vm = spec.name, "the guest fits into no NUMA node, and uses all of them"),
            }
        }
        if let Some(node) = memory.numa_node() {
            tracing::info!(vm = spec.name, node, "the guest runs on one NUMA node");
            guests.push(PlacedGuest { memory: weak, node, demand });
        }
    }

    /// The CPUs next to this memory. Empty: any.
    pub(super) fn cpus(&self, memory: &GuestMemory) -> BTreeSet<usize> {
        let id = memory.numa_node();
        self.nodes.iter().find(|node| Some(node.id) == id).map(|node| node.cpus.clone()).unwrap_or_default()
    }
}
