//! Replacing IDs with names in messages.

use super::*;

#[test]
fn ids_resolve_to_names_and_locations() {
    let cluster = ClusterStateFixture::with_web_writing();
    for (input, expected) in [
        ("node-2: no session with replica-2 on node-2.", "n2: no session with n2:fast on n2."),
        ("VM web runs in node-1/i1, not node-3", "VM web runs in n1, not n3"),
        ("vm-1 has volume-1, in pool-1", "web has data, in n1:fast"),
    ] {
        assert_eq!(cluster.state.resolve_ids(input), expected);
    }
}

#[test]
fn id_lookalikes_are_left_unchanged() {
    let mut cluster = ClusterStateFixture::with_web_writing();
    for text in [
        "node-9 and replica-77 are unknown",
        "/srv/fast/volume-1-replica-1/data",
        "/srv/node-1",
        "node-1.example.org",
        "virtio-volume-1",
        "node-",
        "vm-1x and naïve",
        "node-99999999999999999999",
    ] {
        assert_eq!(cluster.state.resolve_ids(text), text);
    }
    // A name that looks like an ID takes precedence.
    cluster.state.nodes.get_mut(&N3).expect("n3").name = "node-1".into();
    assert_eq!(cluster.state.resolve_ids("node-1 is full, node-2 is not"), "node-1 is full, n2 is not");
}
