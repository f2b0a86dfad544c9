//! Volumes that roll back to an epoch together.

use super::*;

#[test]
fn only_the_rewound_replica_counts_until_the_others_have_left_the_set() {
    // If the rewound replica is lost, the other one is all there is.
    for leaves in [R2, R1] {
        let mut cluster = upgraded(ClusterStateFixture::with_web_writing());
        let generation = cluster.data().generation;
        let version = cluster.data().set_version;
        let good = (DATA, generation, R1);
        cluster.refuse(N2, Command::RewindVolumes { replicas: vec![good] });
        cluster.refuse(N1, Command::RewindVolumes { replicas: vec![good, (DATA, Generation(0), R1)] });
        assert_eq!(cluster.data().rewound_replica(), None, "all volumes or none");

        cluster.accept(N1, Command::RewindVolumes { replicas: vec![good] });
        assert_eq!(cluster.data().rewound_replica(), Some(R1));

        cluster.accept(N1, leave(leaves, generation.0, version));
        assert_eq!(cluster.data().rewound_replica(), None);
        assert_eq!(cluster.data().rewind.is_some(), leaves == R2, "the journal is valid while its replica is in sync");
    }
}
