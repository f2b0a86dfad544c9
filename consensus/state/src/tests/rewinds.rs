//! Volumes that return to an epoch together.

use alloc::vec;

use super::world::*;
use crate::{Command, id::Generation};

#[test]
fn only_the_rewound_replica_counts_until_the_others_have_left_the_set() {
    // If the rewound replica is lost, the other one is all there is.
    for leaves in [R2, R1] {
        let mut world = upgraded(World::with_web_writing());
        let (generation, version) = (world.data().generation, world.data().version);
        let good = (DATA, generation, R1);
        world.refuse(N2, Command::RewindVolumes { replicas: vec![good] });
        world.refuse(N1, Command::RewindVolumes { replicas: vec![good, (DATA, Generation(0), R1)] });
        assert_eq!(world.data().rewound_replica(), None, "all volumes or none");

        world.accept(N1, Command::RewindVolumes { replicas: vec![good] });
        assert_eq!(world.data().rewound_replica(), Some(R1));

        world.accept(N1, leave(leaves, generation.0, version));
        assert_eq!(world.data().rewound_replica(), None);
        assert_eq!(world.data().rewind.is_some(), leaves == R2, "the journal is valid while its replica is in sync");
    }
}
