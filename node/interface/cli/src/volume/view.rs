//! Volumes as tables.

use pollux_api::{ComparedView, ReplicaState, ReplicaView, VolumeHealth, VolumeView};

use crate::{
    operation_progress::short,
    output::{age, bytes, format_time, list, table},
};

pub(super) fn health(health: VolumeHealth) -> &'static str {
    match health {
        VolumeHealth::Making => "being created",
        VolumeHealth::Ready => "ready",
        VolumeHealth::Degraded => "degraded",
        VolumeHealth::Failed => "failed",
        VolumeHealth::Unknown => "unknown",
    }
}

fn in_sync(volume: &VolumeView) -> usize {
    volume.replicas.iter().filter(|replica| replica.state == ReplicaState::Insync).count()
}

/// Daemons up to 0.4.0 do not report it.
fn wanted_replicas(volume: &VolumeView) -> u64 {
    if volume.wanted_replicas == 0 {
        volume.replicas.len() as u64
    } else {
        volume.wanted_replicas.max(in_sync(volume) as u64)
    }
}

/// The VM that uses the volume, and its purpose unless it is a disk.
fn attached_vm(volume: &VolumeView) -> String {
    let vm = volume.vm.as_deref().unwrap_or_default();
    match volume {
        VolumeView { firmware: true, .. } => format!("{vm} (firmware)"),
        VolumeView { tpm: true, .. } => format!("{vm} (TPM)"),
        VolumeView { disc: true, .. } => format!("{vm} (ISO)"),
        _ => vm.to_owned(),
    }
}

/// All volumes, one per line.
pub(super) fn volume_table(volumes: &[VolumeView]) -> String {
    let rows = volumes.iter().map(|volume| {
        let places: Vec<&str> = volume.replicas.iter().map(|replica| replica.place.as_str()).collect();
        let state = match &volume.restore {
            Some(restore) => format!("{}, {} to restore", health(volume.health), bytes(restore.missing_bytes)),
            None if volume.has_one_copy() => format!("{}, one copy", health(volume.health)),
            None => health(volume.health).to_owned(),
        };
        [
            volume.name.clone(),
            state,
            bytes(volume.size_bytes),
            attached_vm(volume),
            volume.writer.as_ref().map(|writer| writer.node.clone()).unwrap_or_default(),
            format!("{} of {}", in_sync(volume), wanted_replicas(volume)),
            places.join(" "),
            volume.moving.as_ref().map(|moving| moving.phase.clone()).unwrap_or_default(),
        ]
    });
    table(["NAME", "STATE", "SIZE", "VM", "WRITER", "IN SYNC", "REPLICAS", "MOVE"], &[2], rows)
}

/// One volume in full.
pub(super) fn volume_details(volume: &VolumeView, now: u64) -> String {
    let in_sync = volume.replicas.iter().filter(|replica| replica.in_sync);
    let set: Vec<&str> = in_sync.map(|replica| replica.place.as_str()).collect();
    let writer = volume.writer.as_ref().map(|writer| format!("{}, {}", writer.node, writer.doing));
    let mut rows = vec![
        ("name", volume.name.clone()),
        ("id", volume.id.to_string()),
        ("state", health(volume.health).to_owned()),
        ("size", bytes(volume.size_bytes)),
        ("serial", serial(volume)),
        ("vm", attached_vm(volume)),
        ("writer", writer.unwrap_or_default()),
        ("generation", volume.generation.to_string()),
        ("in-sync set", format!("{} (version {})", set.join(", "), volume.version)),
    ];
    if let Some(open) = volume.open_requests {
        rows.push(("open requests", open.to_string()));
    }
    if volume.incomplete {
        let advice = "incomplete import: unless one is running, delete the volume and import it again";
        rows.push(("content", advice.to_owned()));
    }
    if let Some(restore) = &volume.restore {
        let missing = bytes(restore.missing_bytes);
        let stalled = restore.failure.as_ref().map(|reason| format!("; stalled: {reason}")).unwrap_or_default();
        let text = format!("{missing} to come from backup {:.8} in {}{stalled}", restore.backup, restore.repository);
        rows.push(("restore", text));
    }
    if let Some(trouble) = &volume.trouble {
        rows.push(("trouble", trouble.clone()));
    }
    if let Some(moving) = &volume.moving {
        let id = short(&moving.operation);
        rows.push(("migration", format!("{} -> {}, {} (operation {id})", moving.from, moving.to, moving.phase)));
    }
    if let Some(compared) = &volume.compared {
        rows.push(("compared", comparison_text(compared, now)));
    }
    rows.push(("created", format!("{} ({} ago)", format_time(volume.created), age(now, volume.created))));

    format!("{}\n{}", list(rows), replica_table(volume))
}

fn replica_table(volume: &VolumeView) -> String {
    let rows = volume.replicas.iter().map(|replica| {
        [
            match &replica.gateway {
                Some(gateway) => format!("{} (gateway {gateway})", replica.place),
                None => replica.place.clone(),
            },
            state(replica).to_owned(),
            replica.lacks_bytes.map(bytes).unwrap_or_default(),
            if replica.authority { "yes" } else { "" }.to_owned(),
            replica.why.clone().unwrap_or_default(),
        ]
    });
    table(["REPLICA", "STATE", "MISSING", "AUTHORITY", "WHY"], &[2], rows)
}

/// Result of the last comparison.
fn comparison_text(compared: &ComparedView, now: u64) -> String {
    let differs: Vec<String> = compared
        .differs
        .iter()
        .map(|replica| format!("{} ({} from byte {})", replica.place, bytes(replica.bytes), replica.first))
        .collect();
    let left_out = match compared.left_out_bytes {
        0 => String::new(),
        left_out => format!(", {} not compared", bytes(left_out)),
    };
    let found = if differs.is_empty() { "equal".to_owned() } else { format!("DIFFERENT: {}", differs.join(", ")) };
    let part = if compared.whole { "" } else { ", still running" };
    format!("{found}{left_out} (by {}{part}, {} ago)", compared.by, age(now, compared.at))
}

fn state(replica: &ReplicaView) -> &'static str {
    match replica.state {
        ReplicaState::Making => "being created",
        ReplicaState::Insync => "in sync",
        ReplicaState::Behind if replica.lacks_bytes.is_some() => "catching up",
        ReplicaState::Behind => "not in sync",
        ReplicaState::Failed => "failed",
        ReplicaState::Unreachable => "unreachable",
        ReplicaState::Unknown => "unknown",
    }
}

/// Daemons up to 0.3.0 do not report it.
pub(crate) fn serial(volume: &VolumeView) -> String {
    if volume.serial.is_empty() { format!("volume-{}", volume.id) } else { volume.serial.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::{DifferingReplica, VolumeMoveView, WriterView};
    use pollux_fixtures::api_views::{replica, volume};

    const NOW: u64 = 1_700_000_090_000;

    fn busy() -> VolumeView {
        let behind = ReplicaView {
            state: ReplicaState::Behind,
            in_sync: false,
            lacks_bytes: Some(300 << 20),
            why: Some("it had not answered for 2000 ms".into()),
            ..replica(2, "n2:fast")
        };
        VolumeView {
            health: VolumeHealth::Degraded,
            vm: Some("web".into()),
            writer: Some(WriterView { node: "n1".into(), doing: "running VM web".into() }),
            generation: 7,
            version: 4,
            replicas: vec![replica(1, "n1:fast"), behind],
            moving: Some(VolumeMoveView {
                operation: "0123456789abcdef".into(),
                from: "n1:fast".into(),
                to: "n3:slow".into(),
                phase: "copying".into(),
                keep_ms: 600_000,
            }),
            open_requests: Some(3),
            created: 1_700_000_000_000,
            ..volume("data", &[])
        }
    }

    #[test]
    fn a_list_of_volumes_tells_which_are_not_whole() {
        insta::assert_snapshot!(volume_table(&[busy(), volume("root", &["n1:fast", "n2:fast"])]), @r"
        NAME  STATE         SIZE  VM   WRITER  IN SYNC  REPLICAS         MOVE
        data  degraded  10.0 GiB  web  n1      1 of 2   n1:fast n2:fast  copying
        root  ready     10.0 GiB  -    -       2 of 2   n1:fast n2:fast  -
        ");
    }

    #[test]
    fn last_comparison_lists_the_differences() {
        let at = NOW - 60_000;
        let equal = ComparedView { at, by: "verify".into(), whole: true, left_out_bytes: 0, differs: Vec::new() };
        assert_eq!(comparison_text(&equal, NOW), "equal (by verify, 1m00s ago)");
        let other = DifferingReplica { place: "n2:fast".into(), bytes: 65_536, first: 4_096 };
        let found =
            ComparedView { by: "scrub".into(), whole: false, left_out_bytes: 4_096, differs: vec![other], ..equal };
        assert_eq!(
            comparison_text(&found, NOW),
            "DIFFERENT: n2:fast (64.0 KiB from byte 4096), 4.0 KiB not compared (by scrub, still running, 1m00s ago)"
        );
    }

    #[test]
    fn one_volume_is_told_with_each_of_its_replicas() {
        insta::assert_snapshot!(volume_details(&busy(), NOW), @r"
        name           data
        id             1
        state          degraded
        size           10.0 GiB
        serial         volume-1
        vm             web
        writer         n1, running VM web
        generation     7
        in-sync set    n1:fast (version 4)
        open requests  3
        migration      n1:fast -> n3:slow, copying (operation 01234567)
        created        2023-11-14T22:13:20Z (1m30s ago)

        REPLICA  STATE        MISSING  AUTHORITY  WHY
        n1:fast  in sync            -  yes        -
        n2:fast  catching up  300 MiB  -          it had not answered for 2000 ms
        ");
    }
}
