//! Gives a cloned VM its own identity, on the cloud-init seed disk that `vm create --image` creates.
//!
//! cloud-init reconfigures host name, SSH host keys, users and network when the instance-id changes. So the clone gets
//! a new ID, [user data](user_data) that does not repeat the original's setup, and a [network
//! configuration](network_config) for its NICs. cloud-init leaves `/etc/machine-id` alone.

use bytes::Bytes;
use pollux_cloud_init::{
    cidata::{self, DISK_BYTES},
    network_config, user_data,
};
use pollux_disk::{DiskError, DiskOp, DiskOpOutput, ReadSegment, perform};
use pollux_panics::{Panicked, WorkKind, contain};
use pollux_pools::{NodeStorage, VolumeHoldError};
use pollux_state::{
    ClusterState, UnixMs,
    id::{MacAddr, VolumeId},
    vm::{VmOwnershipPhase, VmSpec, VmStopCause},
    volume::{Volume, VolumeHoldPurpose},
};
use serde_json::{Map, Value, json};

/// Generation of a new VM's volume at its first snapshot, if the VM was never started: one each for the import, its
/// end, the VM, and the snapshot.
const UNUSED_GENERATION: u64 = 4;
/// Generations that each further snapshot adds: for the end of the one before it, and for itself.
const GENERATIONS_PER_SNAPSHOT: u64 = 2;

/// A failure to rewrite the cloud-init disk of a clone.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CloudInitRewriteError {
    #[error("the daemon is stopping")]
    Stopping,
    #[error(transparent)]
    Panicked(#[from] Panicked),
    #[error("unexpected result of a read")]
    UnexpectedOutcome,
    #[error("cannot rewrite the cloud-init disk: {0}")]
    Rewrite(#[from] std::io::Error),
    #[error(transparent)]
    Size(#[from] std::num::TryFromIntError),
    #[error(transparent)]
    Hold(#[from] VolumeHoldError),
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// The identity of a new VM.
#[derive(Debug, Clone)]
pub(crate) struct CloneIdentity {
    hostname: String,
    instance: String,
    /// The original's MAC addresses, each with the clone's replacement.
    nics: Vec<(MacAddr, MacAddr)>,
    /// The NIC that uses DHCP: the first one, as by default.
    dhcp_nic: Option<MacAddr>,
    /// Keep the original's entire cloud-init configuration.
    full_config: bool,
}

impl CloneIdentity {
    /// The identity of the clone `spec`, created at `now`.
    pub(crate) fn new(spec: &VmSpec, original: &VmSpec, full_config: bool, now: UnixMs) -> Self {
        let nics = original.nics.iter().zip(&spec.nics).map(|(old, new)| (old.mac, new.mac)).collect();
        let dhcp_nic = spec.nic_slots().min_by_key(|(_, slot)| *slot).map(|(nic, _)| nic.mac);
        Self { hostname: spec.name.clone(), instance: format!("{}-{now}", spec.name), nics, dhcp_nic, full_config }
    }

    /// Writes the identity to the seed disk among a new VM's still unattached volumes. Returns the omitted
    /// configuration keys, or `None` without a seed disk. Continues if the caller goes away, because a held volume must
    /// be released.
    ///
    /// # Errors
    /// The disk cannot be held or rewritten.
    pub(crate) async fn apply(
        self,
        state: &ClusterState,
        spec: &VmSpec,
        volumes: &NodeStorage,
    ) -> Result<Option<Vec<String>>, CloudInitRewriteError> {
        let disks = seed_candidates(state, spec);
        let storage = volumes.clone();
        let writing = contain(WorkKind::Job, async move { self.write(&disks, &storage).await });
        volumes.run_detached(writing).await.ok_or(CloudInitRewriteError::Stopping)??
    }

    /// Rewrites each of `disks` that is a cloud-init seed disk. Returns the configuration keys that were left out, or
    /// `None` if there was no seed disk.
    async fn write(
        &self,
        disks: &[VolumeId],
        volumes: &NodeStorage,
    ) -> Result<Option<Vec<String>>, CloudInitRewriteError> {
        let mut omitted = None;
        for disk in disks {
            // No VM has the volume yet, so this node must become its writer first.
            let mut held = volumes.hold(*disk, VolumeHoldPurpose::Import).await?;
            let written = self.write_to(held.disk()).await;
            // The volume is released in any case. An error of the write takes precedence over one of the release.
            let released = held.release(written.is_ok()).await;
            if let Some(left_out) = written? {
                omitted.get_or_insert_with(Vec::new).extend(left_out);
            }
            released?;
        }
        Ok(omitted)
    }

    async fn write_to(&self, disk: &mut pollux_volume::Volume) -> Result<Option<Vec<String>>, CloudInitRewriteError> {
        let content = read_seed(disk).await?;
        let Some((content, left_out)) = self.rewrite_seed(&content)? else { return Ok(None) };
        perform(disk, DiskOp::Write { offset: 0, data: Bytes::from(content), durable: true }).await?;
        Ok(Some(left_out))
    }

    /// Returns the seed disk with this identity, and the omitted keys. `None`: `vm create --image` did not create this
    /// disk.
    fn rewrite_seed(&self, disk: &[u8]) -> std::io::Result<Option<(Vec<u8>, Vec<String>)>> {
        let read = |name| cidata::read_file(disk, name);
        let metadata = read("meta-data").and_then(|text| serde_json::from_str::<Map<String, Value>>(&text).ok());
        let Some(mut metadata) = metadata.filter(|metadata| metadata.contains_key("instance-id")) else {
            return Ok(None);
        };
        // A new ID makes cloud-init set up the host name, SSH host keys and network again.
        metadata.insert("instance-id".into(), json!(self.instance));
        metadata.insert("local-hostname".into(), json!(self.hostname));

        let mut files = vec![("meta-data", Value::Object(metadata).to_string())];
        let mut left_out = Vec::new();
        // cloud-init always requires `user-data`.
        let user_data = read("user-data").unwrap_or_default();
        for (name, text) in [("user-data", Some(user_data)), ("vendor-data", read("vendor-data"))] {
            let Some(text) = text else { continue };
            // The clone's disk already has the original's setup, so it is repeated only with `full_config`.
            let (text, without) = user_data::for_clone(&text, self.full_config);
            files.push((name, text));
            left_out.extend(without);
        }
        // The original's network configuration names MAC addresses that the clone does not have.
        if let Some(first) = self.dhcp_nic {
            let original = read("network-config");
            files.push(("network-config", network_config::for_clone(original.as_deref(), &self.nics, first)));
        }

        let files: Vec<(&str, &str)> = files.iter().map(|(name, text)| (*name, text.as_str())).collect();
        cidata::build_image(&files).map(|disk| Some((disk, left_out)))
    }
}

/// The content of a disk that has the size of a seed disk.
pub(crate) async fn read_seed(disk: &mut pollux_volume::Volume) -> Result<Vec<u8>, CloudInitRewriteError> {
    let bytes = u32::try_from(DISK_BYTES)?;
    let read = perform(disk, DiskOp::Read { offset: 0, bytes }).await;
    let DiskOpOutput::Read(pieces) = read? else {
        return Err(CloudInitRewriteError::UnexpectedOutcome);
    };

    let mut content = Vec::with_capacity(DISK_BYTES);
    for piece in pieces {
        match piece {
            ReadSegment::Data(data) => content.extend_from_slice(&data),
            ReadSegment::Zeroes(bytes) => content.resize(content.len() + bytes as usize, 0),
        }
    }
    Ok(content)
}

/// The VM's disks that have the size of a seed disk.
pub(crate) fn seed_candidates(state: &ClusterState, spec: &VmSpec) -> Vec<VolumeId> {
    let fits = |id: &VolumeId| state.volumes.get(id).is_some_and(|volume| volume.size == DISK_BYTES as u64);
    spec.data_disks().map(|disk| disk.volume).filter(fits).collect()
}

/// True if certainly no guest has run the cloud-init configuration in these volumes or snapshots of a VM, whose current
/// phase is `phase`.
pub(crate) fn never_booted(state: &ClusterState, phase: &VmOwnershipPhase, volumes: &[&Volume]) -> bool {
    let never_started = matches!(phase, VmOwnershipPhase::Stopped { cause: VmStopCause::NeverStarted });
    // Seed disks are recognised by their fixed size.
    let mut seeds = volumes.iter().filter(|volume| volume.size == DISK_BYTES as u64);
    never_started && seeds.all(|seed| !seed.has_booted.unwrap_or_else(|| generation_shows_use(state, seed)))
}

/// For a seed disk from an older release: creating the VM and taking snapshots raise the generation by known amounts.
/// Anything more may be a boot.
fn generation_shows_use(state: &ClusterState, seed: &Volume) -> bool {
    let Some(taken) = &seed.snapshot else { return seed.generation.0 >= UNUSED_GENERATION };
    let all = state.volumes.values().filter_map(|volume| volume.snapshot.as_ref());
    let earlier = all.filter(|other| other.source_volume == taken.source_volume && other.generation < taken.generation);
    taken.generation.0 > UNUSED_GENERATION + earlier.count() as u64 * GENERATIONS_PER_SNAPSHOT
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::state::volume;
    use pollux_state::{id::Generation, volume::VolumeSnapshot};

    use super::*;

    const OLD: MacAddr = MacAddr([0x52, 0x54, 0, 0, 0, 1]);
    const NEW: MacAddr = MacAddr([0x52, 0x54, 0, 0, 0, 0x0a]);

    fn copy() -> CloneIdentity {
        let hostname = "copy".into();
        let instance = "copy-2".into();
        CloneIdentity { hostname, instance, nics: vec![(OLD, NEW)], dhcp_nic: Some(NEW), full_config: false }
    }

    fn read_file(disk: &[u8], name: &str) -> String {
        cidata::read_file(disk, name).unwrap()
    }

    #[test]
    fn clone_gets_own_name_and_nic_and_keeps_keys() {
        let metadata = json!({ "instance-id": "web-1", "local-hostname": "web", "public-keys": ["ssh-ed25519 AAAA"] });
        let text = metadata.to_string();
        let config = "#cloud-config\nruncmd: [x]\nusers: [default]\n";
        let web = cidata::build_image(&[("meta-data", text.as_str()), ("user-data", config)]).unwrap();

        let (copied, left_out) = copy().rewrite_seed(&web).unwrap().unwrap();
        assert_eq!(left_out, ["runcmd"]);
        let again = CloneIdentity { hostname: "third".into(), instance: "third-3".into(), dhcp_nic: None, ..copy() };
        let (third, left_out) = again.rewrite_seed(&copied).unwrap().unwrap();
        assert_eq!(left_out, [""; 0]);

        for (disk, name, instance) in [(&copied, "copy", "copy-2"), (&third, "third", "third-3")] {
            let is: Value = serde_json::from_str(&read_file(disk, "meta-data")).unwrap();
            assert_eq!((&is["local-hostname"], &is["instance-id"]), (&json!(name), &json!(instance)));
            assert_eq!(is["public-keys"], metadata["public-keys"]);
            assert_eq!(read_file(disk, "user-data"), "#cloud-config\nusers: [default]\n");
        }
        let network = read_file(&copied, "network-config");
        assert!(network.contains(r#""macaddress":"52:54:00:00:00:0a""#), "the configuration matches the clone's NIC");
        assert!(network.contains(r#""dhcp-identifier":"mac""#), "its machine-id is the original's");
    }

    #[test]
    fn custom_seed_files_are_adapted() {
        let network = format!("{{version: 2, ethernets: {{lan: {{match: {{macaddress: '{OLD}'}}, mtu: 9000}}}}}}");
        let files = [
            ("meta-data", r#"{"instance-id": "web-1"}"#),
            ("user-data", "#!/bin/sh\n"),
            ("vendor-data", "#cloud-config\npackages: [a]\ntimezone: UTC\n"),
            ("network-config", network.as_str()),
        ];
        let web = cidata::build_image(&files).unwrap();

        let (copied, left_out) = copy().rewrite_seed(&web).unwrap().unwrap();
        assert_eq!(left_out, ["user-data", "packages"]);
        assert_eq!(read_file(&copied, "vendor-data"), "#cloud-config\ntimezone: UTC\n");
        let network: Value = serde_json::from_str(&read_file(&copied, "network-config")).unwrap();
        assert_eq!(network["ethernets"]["lan"], json!({ "match": { "macaddress": NEW.to_string() }, "mtu": 9000 }));

        let all = CloneIdentity { full_config: true, ..copy() };
        let (copied, left_out) = all.rewrite_seed(&web).unwrap().unwrap();
        assert_eq!((read_file(&copied, "user-data").as_str(), left_out.len()), ("#!/bin/sh\n", 0));
    }

    #[test]
    fn other_disks_stay_as_they_are() {
        let made = |files: &[(&str, &str)]| cidata::build_image(files).unwrap();
        for other in [
            vec![0x5a; cidata::DISK_BYTES],
            made(&[("user-data", "#!/bin/sh\n")]),
            made(&[("meta-data", "instance-id: somebody's own\n")]),
        ] {
            assert_eq!(copy().rewrite_seed(&other).unwrap(), None);
        }
    }

    #[test]
    fn seed_is_unused_only_if_never_booted() {
        let snapshot = |id, generation| {
            let source_volume = VolumeId(1);
            let taken = VolumeSnapshot {
                source_volume,
                label: "x".into(),
                is_finished: true,
                generation: Generation(generation),
                taken_at: 0,
            };
            Volume { id: VolumeId(id), size: DISK_BYTES as u64, snapshot: Some(taken), ..volume(&[1], &[1]) }
        };
        let new = VmOwnershipPhase::Stopped { cause: VmStopCause::NeverStarted };
        let state = |snapshots: &[&Volume]| {
            let volumes = snapshots.iter().map(|snapshot| (snapshot.id, (*snapshot).clone())).collect();
            ClusterState { volumes, ..ClusterState::default() }
        };

        // Import, its end, the VM, the snapshot; for the second one the end of the first, and itself.
        let first = snapshot(2, 4);
        let second = snapshot(3, 6);
        let disk = volume(&[1], &[1]);
        assert!(never_booted(&state(&[&first]), &new, &[&disk, &first]));
        assert!(never_booted(&state(&[&first, &second]), &new, &[&second]));
        assert!(!never_booted(&state(&[&second]), &new, &[&second]), "the extra generations are unexplained");

        let off = VmOwnershipPhase::Stopped { cause: VmStopCause::GuestPowerOff };
        assert!(!never_booted(&state(&[&first]), &off, &[&first]), "it ran since, or before");
        // An earlier VM got it, started, stopped and lost it.
        let used = snapshot(2, 8);
        assert!(!never_booted(&state(&[&used]), &new, &[&used]));

        // What the cluster has recorded counts more than the generation.
        assert!(never_booted(&state(&[]), &new, &[&Volume { has_booted: Some(false), ..used }]));
        assert!(!never_booted(&state(&[]), &new, &[&Volume { has_booted: Some(true), ..first }]));
    }
}
