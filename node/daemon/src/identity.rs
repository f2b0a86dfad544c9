//! The identity that the guest of a cloned VM gets, on the disk for cloud-init that `vm create --image` makes.
//!
//! cloud-init sets a machine up again when its instance-id has changed: host name, SSH host keys, users and the network. So the clone gets an identity of
//! its own, [instructions](user_data) that repeat no work of its original, and a [network configuration](network_config) for its cards. cloud-init leaves
//! `/etc/machine-id` alone.

use bytes::Bytes;
use pollux_disk::{DiskError, Operation, Outcome, Piece, perform};
use pollux_pools::{HoldError, Volumes};
use pollux_seed::{
    cidata::{self, DISK_BYTES},
    network_config, user_data,
};
use pollux_state::{
    ClusterState, UnixMs,
    id::{MacAddr, VolumeId},
    vm::{Phase, StopCause, VmSpec},
    volume::{Purpose, Volume},
};
use serde_json::{Map, Value, json};

/// Generation of a new VM's volume at its first snapshot, if the VM was never started: one each for the import, its end, the VM, and the snapshot.
const UNUSED: u64 = 4;
/// Generations that each further snapshot adds: for the end of the one before it, and for itself.
const OF_SNAPSHOT: u64 = 2;

/// A failure to rewrite the cloud-init disk of a clone.
#[derive(Debug, thiserror::Error)]
pub(super) enum SeedError {
    #[error("the daemon is stopping")]
    Stopping,
    #[error("unexpected answer to a read")]
    UnexpectedOutcome,
    #[error("cannot change the disk for cloud-init: {0}")]
    Rewrite(#[from] std::io::Error),
    #[error(transparent)]
    Size(#[from] std::num::TryFromIntError),
    #[error(transparent)]
    Hold(#[from] HoldError),
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// The identity of a new VM.
#[derive(Debug, Clone)]
pub(super) struct Identity {
    hostname: String,
    instance: String,
    /// The original's network cards, each with that of the new VM in its place.
    cards: Vec<(MacAddr, MacAddr)>,
    /// The card that gets an address by DHCP: the first one, as without a configuration.
    first: Option<MacAddr>,
    /// Carry out all instructions that the original had.
    again: bool,
}

impl Identity {
    /// That of the clone `spec` of a VM, which is made `now`.
    pub(super) fn of(spec: &VmSpec, original: &VmSpec, again: bool, now: UnixMs) -> Self {
        let cards = original.nics.iter().zip(&spec.nics).map(|(old, new)| (old.mac, new.mac)).collect();
        let first = spec.nic_places().min_by_key(|(_, place)| *place).map(|(nic, _)| nic.mac);
        Self { hostname: spec.name.clone(), instance: format!("{}-{now}", spec.name), cards, first, again }
    }

    /// Writes it to the disk for cloud-init among those of a new VM that nobody has yet. Returns the names of the instructions that the VM does not get;
    /// `None`: there is no such disk. Goes on when whoever asked is gone: a volume that is held has to be released.
    ///
    /// # Errors
    /// The reason, for people.
    pub(super) async fn give(
        self,
        state: &ClusterState,
        spec: &VmSpec,
        volumes: &Volumes,
    ) -> Result<Option<Vec<String>>, SeedError> {
        let disks = disks_to_look_at(state, spec);
        let here = volumes.clone();
        let written = volumes.finish(Box::pin(async move { self.write(&disks, &here).await })).await;
        written.unwrap_or(Err(SeedError::Stopping))
    }

    async fn write(&self, disks: &[VolumeId], volumes: &Volumes) -> Result<Option<Vec<String>>, SeedError> {
        let mut given = None;
        for disk in disks {
            let mut held = volumes.hold(*disk, Purpose::Import).await?;
            let written = self.write_to(held.disk()).await;
            let released = held.release(written.is_ok()).await;
            if let Some(left_out) = written? {
                given.get_or_insert_with(Vec::new).extend(left_out);
            }
            released?;
        }
        Ok(given)
    }

    async fn write_to(&self, disk: &mut pollux_volume::Volume) -> Result<Option<Vec<String>>, SeedError> {
        let bytes = u32::try_from(DISK_BYTES)?;
        let read = perform(disk, Operation::Read { offset: 0, bytes }).await;
        let Outcome::Read(pieces) = read? else {
            return Err(SeedError::UnexpectedOutcome);
        };
        let mut content = Vec::with_capacity(DISK_BYTES);
        for piece in pieces {
            match piece {
                Piece::Data(data) => content.extend_from_slice(&data),
                Piece::Zeroes(bytes) => content.resize(content.len() + bytes as usize, 0),
            }
        }
        let written = self.put_into(&content)?;
        let Some((content, left_out)) = written else { return Ok(None) };
        let write = Operation::Write { offset: 0, data: Bytes::from(content), durable: true };
        perform(disk, write).await.map(|_| Some(left_out)).map_err(SeedError::Disk)
    }

    /// Such a disk with this identity, and the names of the instructions that it has no more. `None`: it is not one that `vm create --image` made.
    fn put_into(&self, disk: &[u8]) -> std::io::Result<Option<(Vec<u8>, Vec<String>)>> {
        let read = |name| cidata::file(disk, name);
        let who = read("meta-data").and_then(|text| serde_json::from_str::<Map<String, Value>>(&text).ok());
        let Some(mut who) = who.filter(|who| who.contains_key("instance-id")) else { return Ok(None) };
        who.insert("instance-id".into(), json!(self.instance));
        who.insert("local-hostname".into(), json!(self.hostname));

        let mut files = vec![("meta-data", Value::Object(who).to_string())];
        let mut left_out = Vec::new();
        // cloud-init wants the first of them in any case.
        let user_data = read("user-data").unwrap_or_default();
        for (name, text) in [("user-data", Some(user_data)), ("vendor-data", read("vendor-data"))] {
            let Some(text) = text else { continue };
            let (text, without) = user_data::for_clone(&text, self.again);
            files.push((name, text));
            left_out.extend(without);
        }
        if let Some(first) = self.first {
            let original = read("network-config");
            files.push(("network-config", network_config::for_clone(original.as_deref(), &self.cards, first)));
        }
        let files: Vec<(&str, &str)> = files.iter().map(|(name, text)| (*name, text.as_str())).collect();
        cidata::disk(&files).map(|disk| Some((disk, left_out)))
    }
}

/// The disks of a VM that may be the one for cloud-init, by their size.
pub(super) fn disks_to_look_at(state: &ClusterState, spec: &VmSpec) -> Vec<VolumeId> {
    let fits = |id: &VolumeId| state.volumes.get(id).is_some_and(|volume| volume.size == DISK_BYTES as u64);
    spec.data_disks().map(|disk| disk.volume).filter(fits).collect()
}

/// True if it is known that no guest had carried out a VM's instructions when these snapshots of its disks were taken: the VM was never started, and if an
/// earlier one had started with the same disk for cloud-init, that would have a later generation. `phase`: the VM's own, now.
pub(super) fn are_unused(state: &ClusterState, phase: &Phase, snapshots: &[&Volume]) -> bool {
    let is_unused = |part: &&Volume| {
        let Some(taken) = &part.snapshot else { return false };
        let all = state.volumes.values().filter_map(|volume| volume.snapshot.as_ref());
        let earlier = all.filter(|other| other.of == taken.of && other.generation < taken.generation).count() as u64;
        taken.generation.0 <= UNUSED + earlier * OF_SNAPSHOT
    };
    let mut for_cloud_init = snapshots.iter().filter(|part| part.size == DISK_BYTES as u64);
    matches!(phase, Phase::Stopped { cause: StopCause::New }) && for_cloud_init.all(is_unused)
}

#[cfg(test)]
mod tests {
    use pollux_examples::state::volume;
    use pollux_state::{id::Generation, volume::Snapshot};

    use super::*;

    const OLD: MacAddr = MacAddr([0x52, 0x54, 0, 0, 0, 1]);
    const CARD: MacAddr = MacAddr([0x52, 0x54, 0, 0, 0, 0x0a]);

    fn copy() -> Identity {
        let (hostname, instance) = ("copy".into(), "copy-2".into());
        Identity { hostname, instance, cards: vec![(OLD, CARD)], first: Some(CARD), again: false }
    }

    fn told(disk: &[u8], name: &str) -> String {
        cidata::file(disk, name).unwrap()
    }

    #[test]
    fn a_clone_is_told_its_own_name_and_card_and_keeps_the_keys() {
        let who = json!({ "instance-id": "web-1", "local-hostname": "web", "public-keys": ["ssh-ed25519 AAAA"] });
        let (text, config) = (who.to_string(), "#cloud-config\nruncmd: [x]\nusers: [default]\n");
        let web = cidata::disk(&[("meta-data", text.as_str()), ("user-data", config)]).unwrap();

        let (copied, left_out) = copy().put_into(&web).unwrap().unwrap();
        assert_eq!(left_out, ["runcmd"]);
        let again = Identity { hostname: "third".into(), instance: "third-3".into(), first: None, ..copy() };
        let (third, left_out) = again.put_into(&copied).unwrap().unwrap();
        assert_eq!(left_out, [""; 0]);

        for (disk, name, instance) in [(&copied, "copy", "copy-2"), (&third, "third", "third-3")] {
            let is: Value = serde_json::from_str(&told(disk, "meta-data")).unwrap();
            assert_eq!((&is["local-hostname"], &is["instance-id"]), (&json!(name), &json!(instance)));
            assert_eq!(is["public-keys"], who["public-keys"]);
            assert_eq!(told(disk, "user-data"), "#cloud-config\nusers: [default]\n");
        }
        let network = told(&copied, "network-config");
        assert!(network.contains(r#""macaddress":"52:54:00:00:00:0a""#), "its configuration finds its own card");
        assert!(network.contains(r#""dhcp-identifier":"mac""#), "its machine-id is the original's");
    }

    #[test]
    fn what_somebody_added_to_the_disk_is_passed_on_as_it_fits() {
        let network = format!("{{version: 2, ethernets: {{lan: {{match: {{macaddress: '{OLD}'}}, mtu: 9000}}}}}}");
        let files = [
            ("meta-data", r#"{"instance-id": "web-1"}"#),
            ("user-data", "#!/bin/sh\n"),
            ("vendor-data", "#cloud-config\npackages: [a]\ntimezone: UTC\n"),
            ("network-config", network.as_str()),
        ];
        let web = cidata::disk(&files).unwrap();

        let (copied, left_out) = copy().put_into(&web).unwrap().unwrap();
        assert_eq!(left_out, ["user-data", "packages"]);
        assert_eq!(told(&copied, "vendor-data"), "#cloud-config\ntimezone: UTC\n");
        let network: Value = serde_json::from_str(&told(&copied, "network-config")).unwrap();
        assert_eq!(network["ethernets"]["lan"], json!({ "match": { "macaddress": CARD.to_string() }, "mtu": 9000 }));

        let all = Identity { again: true, ..copy() };
        let (copied, left_out) = all.put_into(&web).unwrap().unwrap();
        assert_eq!((told(&copied, "user-data").as_str(), left_out.len()), ("#!/bin/sh\n", 0));
    }

    #[test]
    fn other_disks_stay_as_they_are() {
        let made = |files: &[(&str, &str)]| cidata::disk(files).unwrap();
        for other in [
            vec![0x5a; cidata::DISK_BYTES],
            made(&[("user-data", "#!/bin/sh\n")]),
            made(&[("meta-data", "instance-id: somebody's own\n")]),
        ] {
            assert_eq!(copy().put_into(&other).unwrap(), None);
        }
    }

    #[test]
    fn only_of_a_vm_that_nobody_can_have_started_the_instructions_are_known_to_be_new() {
        let snapshot = |id, generation| {
            let of = VolumeId(1);
            let taken = Snapshot { of, label: "x".into(), whole: true, generation: Generation(generation), moment: 0 };
            Volume { id: VolumeId(id), size: DISK_BYTES as u64, snapshot: Some(taken), ..volume(&[1], &[1]) }
        };
        let new = Phase::Stopped { cause: StopCause::New };
        let state = |snapshots: &[&Volume]| {
            let volumes = snapshots.iter().map(|it| (it.id, (*it).clone())).collect();
            ClusterState { volumes, ..ClusterState::default() }
        };

        // Import, its end, the VM, the snapshot; for the second one the end of the first, and itself.
        let (first, second) = (snapshot(2, 4), snapshot(3, 6));
        let disk = volume(&[1], &[1]);
        assert!(are_unused(&state(&[&first]), &new, &[&disk, &first]));
        assert!(are_unused(&state(&[&first, &second]), &new, &[&second]));
        assert!(!are_unused(&state(&[&second]), &new, &[&second]), "whatever else that was");

        let off = Phase::Stopped { cause: StopCause::GuestPowerOff };
        assert!(!are_unused(&state(&[&first]), &off, &[&first]), "it ran since, or before");
        // An earlier VM got it, started, stopped and lost it.
        let used = snapshot(2, 8);
        assert!(!are_unused(&state(&[&used]), &new, &[&used]));
    }
}
