//! Divides a CPU profile into the work that cannot run in parallel with itself: that of one thread, of one task, or
//! under one lock.
//!
//! A stack tells the kind of a task or lock, but not which one. So all of a kind count as one, except for connections
//! and streams, which the pages and chunks of a copy use in turn.

use std::collections::{BTreeMap, BTreeSet};

use super::cpu_profile::{SAMPLES_PER_S, StackSample};

/// The loop of a thread that runs tokio's tasks, and the function that polls one.
const TOKIO_WORKER: &[&str] = &["tokio::runtime::scheduler::multi_thread::worker::"];
const TOKIO_TASK: &[&str] = &["tokio::runtime::task::core::Core>::poll"];
/// A write to a memory file holds the file's lock.
const MEMORY_FILE_WRITE: &[&str] = &["shmem_file_write_iter", "shmem_fallocate", "shmem_file_llseek"];
/// A page stream waits while another thread does this for it.
const HUGE_PAGE_ALLOCATION: &[&str] = &["madvise_collapse"];
const QUIC_ENDPOINT: &[&str] = &["quinn::endpoint::"];
/// The task of a connection holds its lock, and so does each read and write of one of its streams.
const QUIC_CONNECTION: &[&str] =
    &["quinn::connection::", "quinn::recv_stream::", "quinn::send_stream::", "quinn_proto::connection::"];
/// The tasks of which each stream of a copy has one.
const COPY_STREAM: &[&str] = &["page_stream::", "pollux_wire::page::"];
const COPY_STREAMS: u32 = 4;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum SerialResource {
    Thread {
        thread: u32,
        name: String,
    },
    /// The tasks that this instance of tokio's generic function polls, named after their outermost own function.
    Task {
        address: u64,
        name: String,
    },
    CopyStream,
    /// The samples of tokio's threads whose stack is incomplete. They might all belong to one task.
    UnknownTask,
    MemoryFileLock,
    QuicEndpoint,
    QuicConnection,
}

/// The CPU time of one thread, task or lock.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct SerialWork {
    pub(super) process: u32,
    pub(super) name: String,
    pub(super) cpu_s: f64,
}

/// False if no stack shows one of tokio's tasks. All work would then be charged to threads, and the ceiling be wrong.
pub(super) fn has_tasks(samples: &[StackSample]) -> bool {
    samples.iter().any(|sample| sample.frame(TOKIO_WORKER).is_some() && sample.frame(TOKIO_TASK).is_some())
}

/// The serial work in the samples of a copy over this many `connections`, the busiest first.
pub(super) fn rank(samples: &[StackSample], connections: u32) -> Vec<SerialWork> {
    let on_workers = samples.iter().filter(|sample| sample.frame(TOKIO_WORKER).is_some());
    let workers: BTreeSet<u32> = on_workers.map(|sample| sample.thread).collect();
    let mut counts: BTreeMap<(u32, SerialResource), u32> = BTreeMap::new();
    for sample in samples {
        for resource in resources(sample, workers.contains(&sample.thread)) {
            *counts.entry((sample.process, resource)).or_default() += 1;
        }
    }

    let mut ranked = Vec::new();
    for ((process, resource), count) in counts {
        let (name, instances) = match resource {
            SerialResource::Thread { name, .. } => (format!("thread {name}"), 1),
            SerialResource::Task { name, .. } => (format!("task {name}"), 1),
            SerialResource::CopyStream => (format!("one of {COPY_STREAMS} stream tasks"), COPY_STREAMS),
            SerialResource::UnknownTask => ("unknown tasks".to_owned(), 1),
            SerialResource::MemoryFileLock => ("lock of the guest's memory file".to_owned(), 1),
            SerialResource::QuicEndpoint => ("QUIC endpoint".to_owned(), 1),
            SerialResource::QuicConnection => (format!("one of {connections} QUIC connections"), connections),
        };
        ranked.push(SerialWork { process, name, cpu_s: f64::from(count) / f64::from(SAMPLES_PER_S * instances) });
    }
    ranked.sort_by(|left, right| right.cpu_s.total_cmp(&left.cpu_s));
    ranked
}

/// The resources that a sample occupies: its thread or task, and a lock if it holds one.
fn resources(sample: &StackSample, is_on_worker: bool) -> Vec<SerialResource> {
    let is_in = |functions| sample.frame(functions).is_some();
    let thread = SerialResource::Thread { thread: sample.thread, name: sample.thread_name.clone() };
    let mut resources = Vec::new();
    if is_in(MEMORY_FILE_WRITE) {
        resources.push(SerialResource::MemoryFileLock);
    }
    if is_in(HUGE_PAGE_ALLOCATION) {
        return vec![SerialResource::CopyStream];
    }
    if !is_on_worker {
        resources.push(thread);
        return resources;
    }
    if is_in(QUIC_ENDPOINT) {
        return vec![SerialResource::QuicEndpoint];
    }
    if is_in(QUIC_CONNECTION) {
        resources.push(SerialResource::QuicConnection);
    }
    if is_in(&["ConnectionDriver"]) {
        return resources;
    }
    if is_in(COPY_STREAM) {
        resources.push(SerialResource::CopyStream);
        return resources;
    }

    // tokio runs the loop of a worker as a task, too. That is the thread's own work.
    let mut inside_worker = sample.frames.iter().take_while(|frame| !frame.function.contains(TOKIO_WORKER[0]));
    resources.push(match inside_worker.find(|frame| frame.function.contains(TOKIO_TASK[0])) {
        Some(poll) => {
            let outermost = sample.frames.iter().rev().find(|frame| frame.function.contains("pollux_"));
            let name = outermost.map_or("", |frame| &frame.function);
            SerialResource::Task { address: poll.function_address, name: name.to_owned() }
        }
        None if is_in(TOKIO_WORKER) => thread,
        None => SerialResource::UnknownTask,
    });
    resources
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ceiling::cpu_profile::StackFrame;

    /// One second of samples of a tokio thread in these functions.
    fn second(thread: u32, functions: &[&str]) -> Vec<StackSample> {
        let sample = || {
            let stack = functions.iter().chain(TOKIO_TASK).chain(TOKIO_WORKER);
            let frames = stack.map(|name| StackFrame { function: (*name).to_owned(), function_address: 1 }).collect();
            StackSample { process: 1, thread, thread_name: "worker".to_owned(), frames }
        };
        std::iter::repeat_with(sample).take(SAMPLES_PER_S as usize).collect()
    }

    fn ranked(seconds: Vec<Vec<StackSample>>, connections: u32) -> Vec<(String, f64)> {
        let samples: Vec<StackSample> = seconds.into_iter().flatten().collect();
        rank(&samples, connections).into_iter().map(|work| (work.name, work.cpu_s)).collect()
    }

    #[test]
    fn a_task_is_serial_on_whichever_thread_it_runs() {
        let seconds = vec![second(1, &["pollux_volume"]), second(2, &["pollux_volume"])];
        assert_eq!(ranked(seconds, 1), [("task pollux_volume".to_owned(), 2.0)]);
    }

    #[test]
    fn parallel_streams_are_serial_under_a_common_lock() {
        let writing = second(1, &["shmem_file_write_iter", "page_stream::receive"]);
        let reading = second(1, &["quinn::recv_stream::read", "page_stream::receive"]);
        let expected = [
            ("lock of the guest's memory file".to_owned(), 1.0),
            ("one of 4 stream tasks".to_owned(), 0.5),
            ("one of 4 QUIC connections".to_owned(), 0.25),
        ];
        assert_eq!(ranked(vec![writing, reading], 4), expected);
    }
}
