//! `pollux vm import`: a whole VM from another hypervisor. This program reads the disks, and sends their data.

mod adoption;
mod risks;
mod translate;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use clap::Args;
use pollux_api::{
    AdoptedImage, CreateVm, DiskBus, Firmware, ImportMachine, StreamedDisk, VmPlan, VmView, size::memory_mib,
};
use pollux_provision::disk_upload::{image_tool, source_error};
use pollux_vm_source::{DiskSource, OpenDisk, VmSource, description::SourceVm, needs_other_files};
use serde::Serialize;

use self::adoption::AdoptionRule;
use super::{from_image::suggest_name, protect::ProtectionKind, setting_args::FirmwareKind};
use crate::{
    CliContext,
    exit::CliError,
    output::{bytes, list, mib, note, printable, show},
    volume::send_and_follow,
};

pub(crate) const EXAMPLES: &str = "Examples:
  pollux vm import web.ova --net br0 --dry-run
  pollux vm import ssh://root@esx1/vmfs/volumes/ds1/web/web.vmx \\
      --net 'VM Network=br0,vlan=20' --protect restart --start
  pollux vm import ssh://root@kvm1/etc/libvirt/qemu/db.xml --net default=br0
  pollux vm import ssh://root@pve1/etc/pve/qemu-server/101.conf
  pollux vm import /etc/pve/qemu-server/102.conf --adopt ceph-vm=ceph
  pollux vm import dc1.vhdx --windows --firmware uefi --memory 8G --net br0

Shut the VM down first. It keeps its MAC addresses and its UUID, so it is not started unless you add --start. Disks \
that were not virtio become SATA disks, and such NICs e1000e, so that the guest boots without new drivers. This \
machine needs qemu-img, and reads the files itself; POLLUX_SSH replaces the command `ssh`. If the import fails, or is \
interrupted before all data is sent, nothing is left behind.

--adopt renames disks that are in a shared pool already, instead of copying them. The old VM loses them for good.";

/// Stands for the size of a disk that is compressed, until it is unpacked.
const UNKNOWN_BYTES: u64 = 1 << 20;

/// Arguments of `vm import`.
#[derive(Debug, Default, Args)]
pub(crate) struct ImportVmArgs {
    /// An OVA, OVF or VMX file, a libvirt XML, a Proxmox .conf, or a disk image; on this machine, or as
    /// `ssh://[USER@]HOST/PATH`.
    #[arg(value_name = "SOURCE")]
    source: String,
    /// Name of the new VM [default: from its old name].
    #[arg(long)]
    name: Option<String>,
    /// The bridge for one of its networks, or for a NIC by its number, with options as for `vm create --nic`;
    /// repeatable. Without `NETWORK=`, for all others. `none` drops the NIC [default: the bridge with the network's
    /// name].
    #[arg(long = "net", value_name = "[NETWORK=]BRIDGE")]
    networks: Vec<String>,
    /// Read a disk from another file on the source's host, or leave it out with `skip`; repeatable. --dry-run numbers
    /// them.
    #[arg(long = "disk", value_name = "NUMBER=FILE|skip", value_parser = disk_choice)]
    disks: Vec<(usize, Option<PathBuf>)>,
    /// Take the disks in this storage over without a copy, since it is the same as that shared pool; repeatable. STORAGE
    /// is a Proxmox storage, a libvirt pool, a pool of Ceph, or the mount point of an NFS export.
    #[arg(long, value_name = "STORAGE=POOL|NUMBER=POOL:IMAGE", value_parser = AdoptionRule::parse)]
    adopt: Vec<AdoptionRule>,
    /// The VM to import from an OVF that has several.
    #[arg(long, value_name = "NAME")]
    system: Option<String>,
    /// Take a disk as raw, whatever its content. Of a described VM, only those not named .vmdk, .qcow2 and the like.
    #[arg(long, value_name = "raw", value_parser = ["raw"])]
    format: Option<String>,
    /// The guest has virtio drivers, as most Linux guests do: give it virtio disks and NICs.
    #[arg(long)]
    virtio: bool,
    /// Guest memory [default: as described; else 2G].
    #[arg(long, value_name = "SIZE", value_parser = memory_mib)]
    memory: Option<u64>,
    /// Number of vCPUs [default: as described; else 1].
    #[arg(long, value_name = "COUNT")]
    vcpus: Option<u32>,
    /// Firmware [default: as described; else uefi if only that can boot the disk; else bios].
    #[arg(long, value_enum, value_name = "FIRMWARE")]
    firmware: Option<FirmwareKind>,
    /// The guest is Windows, although the description does not say so.
    #[arg(long)]
    windows: bool,
    /// Give it new MAC addresses and a new UUID, so that it can run beside the original.
    #[arg(long)]
    new_identity: bool,
    /// Pool for a replica of each disk; up to three [default: those with the most room on two nodes].
    #[arg(long = "pool", value_name = "NODE:POOL")]
    pools: Vec<String>,
    /// Node that runs it.
    #[arg(long)]
    node: Option<String>,
    /// Protection against the loss of its host [default: restart, if the cluster can provide it].
    #[arg(long, value_enum, value_name = "KIND")]
    protect: Option<ProtectionKind>,
    /// A tag, in addition to its own; repeatable, or separated by commas.
    #[arg(long = "tag", value_name = "TAG", value_delimiter = ',')]
    tags: Vec<String>,
    /// Import it although data would be lost, the copy may be wrong, or a NIC may be in the wrong VLAN.
    #[arg(long)]
    accept_risks: bool,
    /// Start it afterwards.
    #[arg(long)]
    start: bool,
    /// Check the description, the headers of the disks and the cluster, and show the VM, but read no data.
    #[arg(long)]
    dry_run: bool,
}

/// Parses a disk's number, and its new file; `None` for `skip`.
fn disk_choice(text: &str) -> Result<(usize, Option<PathBuf>), CliError> {
    let invalid = || CliError::usage("write it as 2=/path/to/disk.vmdk, or 2=skip");
    let (number, file) = text.split_once('=').ok_or_else(invalid)?;
    let number = number.trim().parse().map_err(|_| invalid())?;
    if file.is_empty() {
        return Err(invalid());
    }
    let file = if file.eq_ignore_ascii_case("skip") { None } else { Some(PathBuf::from(file)) };
    Ok((number, file))
}

/// A disk of the source, as far as it is open.
enum Disk {
    Blank,
    /// It stays where it is.
    Adopted,
    Compressed(DiskSource),
    Open(OpenDisk),
}

/// A disk, with its row of the summary.
struct FoundDisk {
    disk: Disk,
    path: String,
    /// Unknown while it is compressed.
    size: Option<u64>,
}

/// The result of a dry run.
#[derive(Serialize)]
struct ImportPlan {
    #[serde(flatten)]
    plan: VmPlan,
    warnings: Vec<String>,
}

pub(crate) async fn run(context: &CliContext, verb: ImportVmArgs) -> Result<(), CliError> {
    let client = &context.client;
    let all_raw = verb.format.is_some();
    let opening = VmSource::open(image_tool(), &verb.source, verb.system.clone(), all_raw);
    let source = opening.await.map_err(source_error)?;
    let bridges: BTreeSet<_> = client.nodes().await?.into_iter().flat_map(|node| node.bridges).collect();
    let translated = translate::translate(&source, &verb, &bridges)?;
    let mut request = ImportMachine {
        vm: translated.vm,
        uuid: translated.uuid,
        disks: Vec::new(),
        pools: verb.pools.clone(),
        source: verb.source.clone(),
    };
    let mut warnings = translated.warnings;
    match source.check_stopped().await.map_err(source_error) {
        // A dry run reads no data, so the original may still be running.
        Err(running) if verb.dry_run => warnings.push(running.message),
        checked => checked?,
    }

    adoption::check_rules(&verb.adopt, &source.vm.disks)?;
    for (number, _) in &verb.disks {
        Box::pin(source.reserve_files(number - 1)).await;
    }
    let mut disks = Vec::new();
    let mut rows = Vec::new();
    for translate::TranslatedDisk { index, replacement, serial } in translated.disks {
        let described = &source.vm.disks[index];
        let adopt = adoption::image_to_adopt(&verb.adopt, index, described).filter(|_| replacement.is_none());
        let adopt = adopt.map(|image| AdoptedImage { raw: all_raw, ..image });
        let found = match &adopt {
            Some(adopted @ AdoptedImage { pool, image, .. }) => {
                adoption::check_disk(described, adopted, &client.pools().await?)?;
                FoundDisk { disk: Disk::Adopted, path: format!("{image} in pool {pool}"), size: None }
            }
            None => Box::pin(find_disk(&source, &verb, index, replacement, &mut warnings)).await?,
        };
        let bus = if request.vm.bus(disks.len()) == DiskBus::Sata { "SATA" } else { "virtio" };
        let size = found.size.map_or_else(|| if adopt.is_some() { "adopted" } else { "compressed" }.to_owned(), bytes);
        let slot = if source.is_described { format!(" (was {})", described.slot) } else { String::new() };
        rows.push(("disk", format!("{}: {size}, {bus}, {}{slot}", index + 1, found.path)));
        request.disks.push(StreamedDisk { size_bytes: found.size.unwrap_or(UNKNOWN_BYTES), serial, adopt });
        disks.push(found.disk);
    }
    let detects_firmware = !source.is_described && verb.firmware.is_none();
    if detects_firmware && let Some(Disk::Open(disk)) = disks.first() {
        warnings.extend(detect_uefi(disk, &mut request.vm).await?);
    }

    rows.extend(translated.nic_rows.into_iter().map(|row| ("nic", row)));
    note(printable(&summary(&request, rows)).trim_end());
    for warning in &warnings {
        note(&printable(warning));
    }
    // If the source is the very file to adopt, it would count as in use.
    drop(source);
    let plan = match client.plan_machine_import(&request).await {
        Ok(plan) => plan,
        Err(error) => return Err(suggest_name(client, &request.vm, &request.pools, error).await),
    };
    if verb.dry_run {
        return show(context.format, &ImportPlan { plan, warnings }, |ImportPlan { plan, .. }| {
            format!("VM {} would be created on {}. Dry run: nothing was changed.\n", plan.spec.name, plan.node)
        });
    }

    let mut risks = translated.risks;
    // Before anything is unpacked, and again with what only the unpacked disks show.
    risks::check(&risks, verb.accept_risks)?;
    let open = unpack_and_verify(disks, &mut request, detects_firmware).await?;
    risks.extend(open.iter().flatten().filter_map(|disk| disk.shortfall.clone()));
    risks::check(&risks, verb.accept_risks)?;
    let job = client.import_machine(&request).await?;
    Box::pin(send_and_follow(client, job, &open)).await?;
    show(context.format, &client.vm(&request.vm.name).await?, |vm| imported_text(vm, verb.start))
}

/// Unpacks the compressed disks, verifies all disks, and enters their sizes in the request. Returns those to send; a
/// blank one is `None`.
async fn unpack_and_verify(
    disks: Vec<Disk>,
    request: &mut ImportMachine,
    detects_firmware: bool,
) -> Result<Vec<Option<OpenDisk>>, CliError> {
    let mut open = Vec::new();
    for (disk, streamed) in disks.into_iter().zip(&mut request.disks) {
        let disk = match disk {
            Disk::Adopted => continue,
            Disk::Blank => None,
            Disk::Open(disk) => Some(disk),
            Disk::Compressed(disk) => {
                note(&printable(&format!("unpacking {}", disk.path().display())));
                let mut disk = disk.open().await.map_err(source_error)?;
                if detects_firmware {
                    let detected = detect_uefi(&disk, &mut request.vm).await?;
                    disk.warnings.extend(detected);
                }
                for warning in &disk.warnings {
                    note(&printable(warning));
                }
                Some(disk)
            }
        };
        if let Some(disk) = &disk {
            streamed.size_bytes = disk.image.size();
            disk.verify().await.map_err(source_error)?;
        }
        open.push(disk);
    }
    Ok(open)
}

fn imported_text(vm: &VmView, starts: bool) -> String {
    let name = &vm.name;
    let home = &vm.home;
    if starts {
        format!("VM {name} is imported and will run on {home}; watch it with `pollux vm screen {name}`\n")
    } else {
        format!("VM {name} is imported; make sure that the original stays off, then run `pollux vm start {name}`\n")
    }
}

/// Finds the disk with this index, and opens it unless it is compressed.
async fn find_disk(
    source: &VmSource,
    verb: &ImportVmArgs,
    index: usize,
    replacement: Option<PathBuf>,
    warnings: &mut Vec<String>,
) -> Result<FoundDisk, CliError> {
    let found = source.find_disk(index, replacement).await.map_err(source_error)?;
    let Some(found) = found else {
        let size = source.vm.disks[index].size.map(|size| size.next_multiple_of(512));
        return Ok(FoundDisk { disk: Disk::Blank, path: "blank".to_owned(), size });
    };
    let path = found.path().display().to_string();
    if let Some(name) = &found.stands_for {
        warnings.push(format!("disk {}: {name} does not exist, so {path} is taken for it", index + 1));
    }
    if found.is_compressed {
        return Ok(FoundDisk { disk: Disk::Compressed(found), path, size: None });
    }

    let mut open = found.open().await.map_err(source_error)?;
    open.warnings.retain(|warning| !warnings.contains(warning));
    warnings.append(&mut open.warnings);
    match open.check_unused().await.map_err(source_error) {
        Err(in_use) if verb.dry_run => warnings.push(in_use.message),
        checked => checked?,
    }
    Ok(FoundDisk { size: Some(open.image.size()), disk: Disk::Open(open), path })
}

/// Gives UEFI to the VM of a disk that a BIOS cannot boot. Returns the notice of that.
async fn detect_uefi(disk: &OpenDisk, vm: &mut CreateVm) -> Result<Option<String>, CliError> {
    if !needs_uefi(disk, vm.windows).await? {
        return Ok(None);
    }
    vm.firmware = Firmware::Uefi;
    Ok(Some("the VM gets UEFI, because a BIOS cannot boot its disk; --firmware overrides that".to_owned()))
}

/// True for a disk that a BIOS cannot boot, but UEFI can.
pub(crate) async fn needs_uefi(disk: &OpenDisk, windows: bool) -> Result<bool, CliError> {
    let sectors = Box::pin(disk.image.first_sectors()).await.map_err(|error| source_error(error.into()))?;
    Ok(sectors.needs_uefi(windows))
}

pub(crate) fn describe_firmware(uefi: bool, secure_boot: bool) -> &'static str {
    match (uefi, secure_boot) {
        (false, _) => "BIOS",
        (true, false) => "UEFI",
        (true, true) => "UEFI with Secure Boot",
    }
}

fn summary(ImportMachine { vm, uuid, .. }: &ImportMachine, devices: Vec<(&'static str, String)>) -> String {
    let mut rows = vec![
        ("name", vm.name.clone()),
        ("vcpus", vm.vcpus().to_string()),
        ("memory", mib(vm.memory_mib())),
        ("firmware", describe_firmware(vm.firmware() == Firmware::Uefi, vm.has_secure_boot()).to_owned()),
    ];
    if vm.windows {
        rows.push(("guest", "Windows".to_owned()));
    }
    if let Some(uuid) = uuid {
        rows.push(("uuid", uuid.clone()));
    }
    list(rows.into_iter().chain(devices))
}

/// Gives `vm` the firmware of the OVA or other description from which `vm create --image` takes its disk, unless its
/// user has chosen one. Names the settings that it does not get.
pub(super) async fn take_described_firmware(path: &str, vm: &mut CreateVm, is_chosen: bool) {
    let lowercase = path.to_ascii_lowercase();
    let is_ova =
        [".ova", ".ova.gz", ".ova.xz", ".ova.zst", ".ova.bz2"].iter().any(|suffix| lowercase.ends_with(suffix));
    if !is_ova && !needs_other_files(&image_tool(), Path::new(path)) {
        return;
    }
    // The import reports a file that is invalid.
    let Ok(VmSource { vm: ova, is_described: true, .. }) = VmSource::open(image_tool(), path, None, false).await else {
        return;
    };
    if ova.uefi && !is_chosen {
        vm.firmware = Firmware::Uefi;
        vm.secure_boot.get_or_insert(ova.secure_boot);
    }

    let mut ignored = Vec::new();
    let described = describe_firmware(ova.uefi, ova.secure_boot);
    if described != describe_firmware(vm.firmware() == Firmware::Uefi, vm.has_secure_boot()) {
        ignored.push(described.to_owned());
    }
    if let Some(vcpus) = ova.vcpus
        && vcpus != vm.vcpus()
    {
        ignored.push(format!("{vcpus} vCPUs"));
    }
    if let Some(memory) = ova.memory_mib
        && memory != vm.memory_mib()
    {
        ignored.push(format!("{} of memory", mib(memory)));
    }
    if !ova.nics.is_empty() {
        ignored.push("its NICs".to_owned());
    }
    if vm.bus(0) == DiskBus::Virtio && needs_sata(&ova) {
        ignored.push("a disk that is not virtio".to_owned());
    }

    if !ignored.is_empty() {
        let source = if is_ova { "OVA" } else { "description" };
        note(&format!(
            "--image takes only the disk and the firmware, and ignores what the {source} asks for: {}. `pollux vm import` keeps that.",
            ignored.join(", ")
        ));
    }
}

fn needs_sata(vm: &SourceVm) -> bool {
    vm.disks.iter().any(|disk| !disk.bus.implies_virtio_blk(vm.windows))
}

/// Names the settings of a described VM that an image of its disk does not keep.
pub(crate) fn note_dropped_settings(vm: &SourceVm) {
    let mut dropped = Vec::new();
    if let Some(vcpus) = vm.vcpus {
        dropped.push(format!("{vcpus} vCPUs"));
    }
    if let Some(memory) = vm.memory_mib {
        dropped.push(format!("{} of memory", mib(memory)));
    }
    if !vm.nics.is_empty() {
        dropped.push("its NICs".to_owned());
    }
    if vm.tpm {
        dropped.push("its TPM".to_owned());
    }
    if vm.windows {
        dropped.push("the settings for Windows".to_owned());
    }
    if needs_sata(vm) {
        dropped.push("a disk that is not virtio".to_owned());
    }

    if !dropped.is_empty() {
        note(&format!(
            "the image keeps only the disk and the firmware, and not: {}. A template from `pollux vm import` keeps \
             that.",
            dropped.join(", ")
        ));
    }
    for warning in translate::not_carried_over(translate::described_losses(vm)) {
        note(&printable(&warning));
    }
}
