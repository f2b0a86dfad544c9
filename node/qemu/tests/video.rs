//! The video memory of a real QEMU travels apart from its device state.

use crate::guest::{Disguise, World, until};
use pollux_memory::GuestMemory;
use pollux_qemu::{Launch, Machine, Outline, Role, VIDEO_BYTES, with_video};

const MEMORY_BYTES: u64 = 32 << 20;

fn video_of(machine: &Machine) -> Vec<u8> {
    let mut video = vec![0; usize::try_from(VIDEO_BYTES).unwrap()];
    machine.video().expect("QEMU tells its address").read(0, &mut video).unwrap();
    video
}

#[tokio::test]
async fn a_state_has_no_picture_until_one_is_added() {
    let (world, memory) = (World::new(), GuestMemory::create("pollux-test", MEMORY_BYTES + VIDEO_BYTES).unwrap());
    let start = async |role| {
        let launch = world.launch("seen", &memory, Disguise::Sector, role);
        Machine::start(&world.spawner, Launch { screen: true, memory_bytes: MEMORY_BYTES, ..launch }).await.unwrap()
    };
    let source = start(Role::Fresh).await;
    source.cont().await.unwrap();
    until("the BIOS to write on the screen", || video_of(&source)[..4096] != [0; 4096]).await;
    source.stop().await.unwrap();
    let (state, picture) = (source.checkpoint().await.unwrap(), video_of(&source));
    let pages: Vec<u64> = (0..VIDEO_BYTES / 4096).collect();
    let whole =
        with_video(state.clone(), &pages, |page, into| *into = picture.as_chunks().0[usize::try_from(page).unwrap()]);
    assert_eq!(Outline::of(&whole), Outline::of(&state));

    for (state, has_picture) in [(whole, true), (state, false)] {
        let target = start(Role::Trial).await;
        target.load_state(state).await.unwrap();
        assert_eq!(video_of(&target) == picture, has_picture);
    }
}
