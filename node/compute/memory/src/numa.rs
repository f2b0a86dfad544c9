//! The NUMA nodes of a host, and the choice of one for a guest.

use std::{collections::BTreeSet, fs, io, path::Path};

/// The share of a node's memory that guests may take, in percent. The kernel and the page cache need the rest.
const GUEST_MEMORY_PERCENT: u64 = 95;

/// A socket, or a part of one, with its own memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NumaNode {
    pub id: u32,
    /// The logical CPUs that this process may use.
    pub cpus: BTreeSet<usize>,
    pub memory_mib: u64,
}

/// The size of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NumaDemand {
    pub memory_mib: u64,
    pub vcpus: u32,
}

impl NumaNode {
    /// The nodes that have both memory and CPUs that this thread may use. Empty if the kernel knows no NUMA.
    ///
    /// # Errors
    /// The kernel's description cannot be read.
    pub fn of_host() -> io::Result<Vec<Self>> {
        let allowed = rustix::thread::sched_getaffinity(None)?;
        let is_allowed = |cpu| cpu < rustix::thread::CpuSet::MAX_CPU && allowed.is_set(cpu);
        match Self::read_all(Path::new("/sys/devices/system/node"), is_allowed) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            nodes => nodes,
        }
    }

    fn read_all(directory: &Path, is_allowed: impl Fn(usize) -> bool) -> io::Result<Vec<Self>> {
        let mut nodes = Vec::new();
        for id in read_list(&directory.join("has_memory"))? {
            let node = directory.join(format!("node{id}"));
            let mut cpus = read_list(&node.join("cpulist"))?;
            cpus.retain(|cpu| is_allowed(*cpu));
            let meminfo = fs::read_to_string(node.join("meminfo"))?;
            let total_kib = meminfo.split_whitespace().skip_while(|word| *word != "MemTotal:").nth(1);
            let total_kib: u64 = total_kib.unwrap_or_default().parse().map_err(io::Error::other)?;
            if !cpus.is_empty() {
                nodes.push(Self { id: id.try_into().map_err(io::Error::other)?, cpus, memory_mib: total_kib >> 10 });
            }
        }
        Ok(nodes)
    }

    /// The node for a new guest, given the guests that are on each. `None` if it fits into none: it then uses all.
    #[must_use]
    pub fn choose<'a>(nodes: &'a [Self], guests: &[(u32, NumaDemand)], new: NumaDemand) -> Option<&'a Self> {
        let load = |node: &Self| {
            let demands = || guests.iter().filter(|(id, _)| *id == node.id).map(|(_, demand)| demand).chain([&new]);
            let memory_mib: u64 = demands().map(|demand| demand.memory_mib).sum();
            let vcpus: u64 = demands().map(|demand| u64::from(demand.vcpus)).sum();
            let cpus = node.cpus.len() as u64;
            let fits = memory_mib * 100 <= node.memory_mib * GUEST_MEMORY_PERCENT && u64::from(new.vcpus) <= cpus;
            // A guest cannot leave its node's CPUs, so their load counts first.
            fits.then(|| (vcpus * 1000 / cpus, memory_mib * 1000 / node.memory_mib.max(1)))
        };
        let candidates = nodes.iter().filter_map(|node| Some((load(node)?, node)));
        candidates.min_by_key(|(load, _)| *load).map(|(_, node)| node)
    }
}

/// Reads a list such as `0-3,8-11`.
fn read_list(path: &Path) -> io::Result<BTreeSet<usize>> {
    let mut numbers = BTreeSet::new();
    for range in fs::read_to_string(path)?.trim().split_terminator(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let number = |text: &str| text.parse::<usize>().map_err(io::Error::other);
        numbers.extend(number(first)?..=number(last)?);
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest(memory_gib: u64, vcpus: u32) -> NumaDemand {
        NumaDemand { memory_mib: memory_gib << 10, vcpus }
    }

    fn choose(guests: &[(u32, NumaDemand)], new: NumaDemand) -> Option<u32> {
        let node = |id| NumaNode { id, cpus: (0..32).collect(), memory_mib: 256 << 10 };
        NumaNode::choose(&[node(0), node(1)], guests, new).map(|node| node.id)
    }

    #[test]
    fn guest_gets_the_node_with_the_fewest_vcpus_that_has_room() {
        let guests = [(0, guest(200, 4)), (1, guest(8, 16))];
        assert_eq!(choose(&guests, guest(8, 2)), Some(0));
        assert_eq!(choose(&guests, guest(64, 2)), Some(1));
    }

    #[test]
    fn guest_that_fits_no_node_gets_none() {
        assert_eq!(choose(&[], guest(250, 2)), None);
        assert_eq!(choose(&[], guest(8, 48)), None);
        assert_eq!(choose(&[(0, guest(150, 2)), (1, guest(150, 2))], guest(128, 2)), None);
    }

    #[test]
    fn equal_guests_alternate() {
        let mut guests = Vec::new();
        for _ in 0..150 {
            guests.push((choose(&guests, guest(3, 2)).unwrap(), guest(3, 2)));
        }
        assert_eq!(guests.iter().filter(|(node, _)| *node == 0).count(), 75);
    }

    #[test]
    fn nodes_without_usable_cpus_are_left_out() {
        let sysfs = tempfile::tempdir().unwrap();
        fs::write(sysfs.path().join("has_memory"), "0-1,4\n").unwrap();
        // The last is a memory expander.
        for (id, cpus) in [(0, "0-1,8\n"), (1, "2-3\n"), (4, "\n")] {
            let node = sysfs.path().join(format!("node{id}"));
            fs::create_dir(&node).unwrap();
            fs::write(node.join("cpulist"), cpus).unwrap();
            fs::write(node.join("meminfo"), format!("Node {id} MemTotal:  2097152 kB\nNode {id} MemFree: 4 kB\n"))
                .unwrap();
        }

        let nodes = NumaNode::read_all(sysfs.path(), |cpu| !(1..=3).contains(&cpu)).unwrap();

        assert_eq!(nodes, [NumaNode { id: 0, cpus: [0, 8].into(), memory_mib: 2048 }]);
    }
}
