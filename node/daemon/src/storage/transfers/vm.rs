//! A new VM from an image: its volumes, then the VM, as one piece of work of this daemon. Nobody has to wait for it.
//!
//! ```text
//!   check everything -> volume for cloud-init -> volume from the image -> volumes for firmware and TPM -> the VM
//! ```
//!
//! If a step fails, the volumes made so far are deleted. If the daemon ends, the next one deletes them, by a [`Note`].

use std::{cmp::Reverse, collections::BTreeSet, sync::Arc};

use pollux_api::{
    ApiError, CreateVm, ErrorCode, ErrorKind, IMPORT_BYTES_MAX_DEFAULT, ImageFormat, ImportVm, ImportVolume, PoolState,
    PoolView, TransferKind, TransferView,
};
use pollux_http::Storage as _;
use pollux_http::caller::carry;
use pollux_state::{
    ClusterState, Command,
    limits::{NAME_MAX, VOLUMES_MAX},
    spec::check_name,
};

use super::{
    super::{
        pool_named,
        small::{FIRMWARE, SmallVolume},
    },
    end,
    import::Prepared,
    note::Note,
};
use crate::{
    api::{Api, refused, try_out},
    jobs::Teller,
};

/// Nodes on which the disk is kept unless the user names pools.
const REPLICAS: usize = 2;

/// The volumes that are to be made for a VM, checked.
#[derive(Default)]
pub(super) struct Parts {
    pub(super) empty: Option<Command>,
    /// It takes a moment, and is no progress of the images.
    pub(super) seed: Option<Prepared>,
    pub(super) images: Vec<Prepared>,
}

impl Api {
    /// The pools for the volumes of a new VM whose user names none.
    pub(super) async fn default_pools(&self, vm: &CreateVm) -> Result<Vec<String>, ApiError> {
        roomiest(self.pools().await?, vm.node.as_deref().unwrap_or(self.0.identity.name()))
    }

    /// The command that creates a stand-in for the boot disk in a dry run.
    pub(crate) async fn placeholder_disk(
        &self,
        state: &ClusterState,
        vm: &CreateVm,
        pools: Vec<String>,
    ) -> Result<Command, ApiError> {
        is_free(state, &vm.name)?;
        let pools = if pools.is_empty() { self.default_pools(vm).await? } else { pools };
        let pools = pools.iter().map(|pool| Ok(pool_named(state, pool)?.id)).collect::<Result<_, ApiError>>()?;
        Ok(Command::CreateVolume { name: vm.name.clone(), size: 1 << 20, pools })
    }

    pub(in crate::storage) async fn create_from_image(&self, request: ImportVm) -> Result<TransferView, ApiError> {
        let ImportVm { mut vm, image, seed } = request;
        let (state, name, path) = (self.state().await, vm.name.clone(), image.path.clone());
        is_free(&state, &name)?;
        let seed_name = seed.as_ref().map(|_| seed_name(&state, &name)).transpose()?;
        let pools = if image.pools.is_empty() { self.default_pools(&vm).await? } else { image.pools };
        let of = |path, format, size_bytes, bytes_max| ImportVolume {
            path,
            format,
            changes: Vec::new(),
            pools: pools.clone(),
            size_bytes,
            bytes_max,
        };
        let disk = of(image.path, image.format, image.size_bytes, image.bytes_max);
        let disk = self.prepare(&state, &name, &disk).await?;
        let seed = match seed.zip(seed_name.as_deref()) {
            Some((path, name)) => {
                let seed = of(path, Some(ImageFormat::Raw), None, IMPORT_BYTES_MAX_DEFAULT);
                Some(self.prepare(&state, name, &seed).await?)
            }
            None => None,
        };
        let further = std::mem::take(&mut vm.volumes);
        vm.volumes = [name].into_iter().chain(seed_name).chain(further).collect();
        Box::pin(self.begin_vm(&state, vm, Parts { empty: None, seed, images: vec![disk] }, &path)).await
    }

    /// Checks a VM as if its volumes were there, and begins to make all of it. `path` names its images for people.
    pub(super) async fn begin_vm(
        &self,
        state: &ClusterState,
        vm: CreateVm,
        parts: Parts,
        path: &str,
    ) -> Result<TransferView, ApiError> {
        let imported = parts.images.iter().chain(&parts.seed).map(Prepared::create);
        let volumes: Vec<Command> = parts.empty.clone().into_iter().chain(imported).collect();
        let then = try_out(&self.0, state, &volumes)?;
        let new = Box::pin(self.check_new(&then, vm.clone())).await?;
        self.can_start_new(&new).await?;

        let (now, bytes) = (self.0.wall.now(), parts.images.first().map(Prepared::file_bytes).unwrap_or_default());
        let teller = self.0.transfers.begin(TransferKind::Import, &vm.name, path, bytes, now)?;
        teller.send_modify(|view| view.vm = Some(vm.name.clone()));
        let view = teller.borrow().clone();
        let api = Self(Arc::clone(&self.0));
        self.worker()?
            .work(carry(async move { end(&teller, Box::pin(api.make_all(vm, parts, &new.small, &teller)).await) }));
        Ok(view)
    }

    /// Makes the volumes and the VM, or nothing.
    async fn make_all(
        &self,
        vm: CreateVm,
        parts: Parts,
        small: &[SmallVolume],
        teller: &Teller,
    ) -> Result<(), ApiError> {
        let mut note = Note::new(&self.0.dir, self.0.minter().mint(), &vm.name);
        let Err(error) = self.make_each(vm, parts, small, &mut note, teller).await else {
            note.end();
            return Ok(());
        };
        // A volume of which nobody knows may still appear: the next daemon looks again.
        if note.undo(&self.0).await && error.kind != ErrorKind::Unknown {
            note.end();
        }
        Err(error)
    }

    async fn make_each(
        &self,
        mut vm: CreateVm,
        parts: Parts,
        small: &[SmallVolume],
        note: &mut Note,
        teller: &Teller,
    ) -> Result<(), ApiError> {
        let Parts { empty, seed, images } = parts;
        if let Some(seed) = seed {
            let quiet = Teller::new(teller.borrow().clone());
            Box::pin(self.read_in(seed, Some(&mut *note), &quiet)).await?;
        }
        for image in images {
            teller.send_modify(|view| (view.read_bytes, view.total_bytes) = (0, image.file_bytes()));
            Box::pin(self.read_in(image, Some(&mut *note), teller)).await?;
        }
        teller.send_modify(|view| "creating".clone_into(&mut view.phase));
        if let Some(create) = empty {
            self.new_volume(create, Some(&mut *note)).await?;
        }
        for volume in small {
            self.new_volume(volume.create(), Some(&mut *note)).await?;
            let named = if volume.kind == FIRMWARE { &mut vm.firmware_vars } else { &mut vm.tpm_state };
            *named = Some(volume.name.clone());
        }
        // Its node was asked before the copy. What it lacks since then may come back, and the start waits for it.
        let new = Box::pin(self.check_new(&*self.state().await, vm)).await?;
        Box::pin(self.make(new)).await.map(drop)
    }
}

/// Refuses the name of a VM if a VM or a volume has it.
pub(super) fn is_free(state: &ClusterState, name: &str) -> Result<(), ApiError> {
    check_name("name", name).map_err(|refusal| refused(&refusal))?;
    if state.vms.values().any(|vm| vm.spec.name == name) {
        return Err(ApiError::new(ErrorCode::AlreadyExists, format!("VM {name} already exists"))
            .vm(name)
            .todo("choose another name, or delete it first"));
    }
    let Some(volume) = state.volumes.values().find(|volume| volume.name == name) else { return Ok(()) };
    let why = format!("there is a volume {name} already, and the disk of VM {name} would have the same name");
    Err(ApiError::new(ErrorCode::AlreadyExists, why).volume(name).todo(match volume.user.and_then(|vm| state.vms.get(&vm)) {
        Some(vm) => format!("choose another name: the volume belongs to VM {}", vm.spec.name),
        None => format!(
            "choose another name, or delete it: `pollux volume delete {name}`; or boot from it: `--volume {name}`, without --image"
        ),
    }))
}

/// The name of the volume for cloud-init. One that an earlier VM left is not in its way.
fn seed_name(state: &ClusterState, vm: &str) -> Result<String, ApiError> {
    let later = (2..=VOLUMES_MAX + 1).map(|number| format!("{vm}-seed-{number}"));
    let mut names = std::iter::once(format!("{vm}-seed")).chain(later);
    let free = names.find(|name| state.volumes.values().all(|volume| volume.name != *name));
    let name = free.ok_or_else(|| {
        ApiError::new(ErrorCode::AlreadyExists, format!("all names for the second volume of VM {vm} are taken")).vm(vm)
    })?;
    if name.len() <= NAME_MAX {
        return Ok(name);
    }
    let most = NAME_MAX - (name.len() - vm.len());
    let why =
        format!("the name of VM {vm} is too long: its volume {name} would have a name of more than {NAME_MAX} letters");
    Err(ApiError::invalid(why).vm(vm).todo(format!("choose a name of at most {most} letters")))
}

/// The pools with most room, on different nodes. The VM's `home` is among them unless it has less than half as much as another: else
/// the guest would read over the network.
fn roomiest(mut pools: Vec<PoolView>, home: &str) -> Result<Vec<String>, ApiError> {
    pools.retain(|pool| pool.state == PoolState::Ready);
    let half = pools.iter().filter_map(|pool| pool.free_bytes).max().map(|most| most / 2);
    pools.sort_by_key(|pool| {
        (pool.node != home || pool.free_bytes < half, Reverse(pool.free_bytes), pool.place.clone())
    });
    let mut nodes = BTreeSet::new();
    let apart = pools.into_iter().filter(|pool| nodes.insert(pool.node.clone()));
    let chosen: Vec<String> = apart.map(|pool| pool.place).take(REPLICAS).collect();
    if chosen.is_empty() {
        return Err(ApiError::new(ErrorCode::FailedPrecondition, "there is no pool for the VM's disk")
            .todo("create one with `pollux pool add NODE:NAME DIRECTORY`"));
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use pollux_examples::{state::volume, views::pool};
    use pollux_state::id::VolumeId;

    use super::*;

    fn with(names: &[&str]) -> ClusterState {
        let volumes = (1..).map(VolumeId).zip(names);
        let volumes = volumes.map(|(id, name)| {
            (id, pollux_state::volume::Volume { id, name: (*name).to_owned(), ..volume(&[1], &[1]) })
        });
        ClusterState { volumes: volumes.collect(), ..ClusterState::default() }
    }

    #[test]
    fn names_that_are_taken_or_too_long_are_found_before_anything_is_made() {
        let disk = is_free(&with(&["web"]), "web").unwrap_err();
        assert!(disk.message.contains("volume web") && disk.todo.contains("pollux volume delete web"), "{disk:?}");
        assert!(is_free(&with(&["web-seed"]), "web").is_ok());

        assert_eq!(seed_name(&with(&[]), "web").unwrap(), "web-seed");
        assert_eq!(seed_name(&with(&["web-seed", "web-seed-2"]), "web").unwrap(), "web-seed-3");
        assert!(seed_name(&with(&[]), &"a".repeat(35)).is_ok());
        let long = seed_name(&with(&[]), &"a".repeat(36)).unwrap_err();
        assert!(long.todo.contains("at most 35 letters"), "{long:?}");
    }

    #[test]
    fn the_disk_goes_to_the_vms_node_and_where_most_room_is() {
        let free = |node, name, bytes| PoolView { free_bytes: Some(bytes), ..pool(node, name) };
        let pools = vec![free("n1", "a", 5), free("n1", "b", 9), free("n2", "a", 1), free("n3", "a", 7)];
        let of = |home| roomiest(pools.clone(), home).unwrap();
        assert_eq!(["n1", "n2", "n3"].map(of), [["n1:b", "n3:a"], ["n1:b", "n3:a"], ["n3:a", "n1:b"]]);
        assert!(roomiest(Vec::new(), "n1").unwrap_err().todo.contains("pollux pool add"));
    }
}
