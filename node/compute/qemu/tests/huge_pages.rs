//! Huge pages for a real QEMU's memory, and dirty tracking before and after them.

use crate::guest::*;
use pollux_memory::{GuestMemory, HUGE_PAGE_BYTES, HugePageCollapser, HugePageProgress, PageSet, huge_pages_enabled};
use pollux_qemu::QemuMachine;

const HUGE: u64 = HUGE_PAGE_BYTES as u64;

/// The shared memory that QEMU has mapped in huge pages, in bytes.
fn huge_bytes(machine: &QemuMachine) -> u64 {
    let rollup = std::fs::read_to_string(format!("/proc/{}/smaps_rollup", machine.child().pid())).unwrap();
    let line = rollup.lines().find_map(|line| line.strip_prefix("ShmemPmdMapped:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap() << 10
}

/// The size of all huge pages that would hold some of the guest's data, in bytes.
fn touched_bytes(memory: &GuestMemory) -> u64 {
    let pages = memory.data_ranges().unwrap().into_iter().flatten();
    pages.map(|page| page * 4096 / HUGE).collect::<std::collections::BTreeSet<_>>().len() as u64 * HUGE
}

async fn collapse(collapser: &mut HugePageCollapser, memory: &GuestMemory) {
    wait_until("a complete pass", || collapser.step(memory).unwrap() == HugePageProgress::Complete).await;
}

#[tokio::test]
async fn allocated_huge_pages_keep_their_content_and_survive_writes() {
    if !huge_pages_enabled() || !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: it needs root, and transparent huge pages");
    }
    let fixture = QemuFixture::new();
    let memory = memory();
    let machine = fixture.start(&memory, Sector, Fresh).await;
    let collapser = HugePageCollapser::new(machine.child().pid(), &memory).unwrap();
    memory.write_pages(1030, &[7; 4096]).unwrap();
    let huge_before = huge_bytes(&machine);

    collapser.allocate(&memory, 1500..1600).unwrap();
    memory.write_pages(1500, &vec![9; 100 * 4096]).unwrap();
    memory.write_zeros(1501..1600).unwrap();

    assert_eq!(huge_bytes(&machine), huge_before + 2 * HUGE);
    let mut page = [0; 4096];
    memory.read_page(1030, &mut page);
    assert_eq!(page, [7; 4096]);
}

#[tokio::test]
async fn memory_is_huge_unless_tracked_and_tracking_stays_exact() {
    if !huge_pages_enabled() || !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: it needs root, and transparent huge pages");
    }
    let fixture = QemuFixture::new();
    let memory = memory();
    let mut machine = fixture.start(&memory, Sector, Fresh).await;
    let mut collapser = HugePageCollapser::new(machine.child().pid(), &memory).unwrap();
    machine.cont().await.unwrap();
    wait_for_writes(&memory).await;
    wait_for_count(&machine, 1000).await;
    let touched = touched_bytes(&memory);
    assert!(touched < MEMORY_BYTES, "the guest leaves holes");

    collapse(&mut collapser, &memory).await;
    assert_eq!((huge_bytes(&machine), memory.allocated_bytes().unwrap()), (touched, touched));

    let mut tracker = track(&mut machine, &memory);
    for _ in 0..2 {
        let mut dirty = PageSet::empty(memory.pages());
        wait_for_writes(&memory).await;
        tracker.scan(&mut dirty).unwrap();
        assert!(dirty.iter().eq(PAGES_WRITTEN), "only the small pages that it writes: {dirty:?}");
        assert_eq!(huge_bytes(&machine), 0);

        tracker.stop().unwrap();
        tracker.scan(&mut dirty).expect_err("an empty result would hide the guest's writes");
        wait_for_writes(&memory).await;
        collapser.reset();
        collapse(&mut collapser, &memory).await;
        assert_eq!(huge_bytes(&machine), touched);
        tracker.restart().unwrap();
    }
}
