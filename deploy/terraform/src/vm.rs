//! `pollux_vm`.

use async_trait::async_trait;
use pollux_api::{
    ApiError, CloudInit, CreateNic, Desired, DiskBus, Firmware, GuardMode, Protection, VmView, is_of_cpu_level,
    vm_file::VmSpecFile,
};
use pollux_http::client::ApiClient;
use pollux_provision::{
    Replaced, ReplacedVm, Site, Step, VmResource, check_deletable, delete_vm, delete_volume, found,
};
use pollux_state::{id::MacAddr, own_volumes::is_named_after};
use rmpv::Value;
use serde::Deserialize;
use serde_json::json;

use crate::{
    attributes::{
        AttributeSpec,
        Type::{Bool, Number, ObjectList, Text, TextList, TextSet},
        Usage, Values, from_json, parse, unknown,
    },
    resource::ALLOW_REPLACE,
    resource::Kind,
    volume::GIB,
};

/// The attributes that are changed in place, with their keys in a VM's file.
const FILE_KEYS: [(&str, &str); 15] = [
    ("memory_mib", "memory"),
    ("vcpus", "vcpus"),
    ("cpu", "cpu"),
    ("firmware", "firmware"),
    ("secure_boot", "secure-boot"),
    ("tpm", "tpm"),
    ("windows", "windows"),
    ("screen", "screen"),
    ("protection", "protect"),
    ("nics", "nic"),
    ("volumes", "volumes"),
    ("buses", "buses"),
    ("boot_order", "boot-order"),
    ("tags", "tags"),
    ("notes", "notes"),
];

pub(crate) struct Vm;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    name: String,
    image: Option<String>,
    memory_mib: Option<u64>,
    vcpus: Option<u32>,
    cpu: Option<String>,
    firmware: Option<Firmware>,
    secure_boot: Option<bool>,
    tpm: Option<bool>,
    windows: Option<bool>,
    screen: Option<bool>,
    protection: Option<Protection>,
    disk_gib: Option<u32>,
    nics: Vec<CreateNic>,
    volumes: Vec<String>,
    buses: Vec<DiskBus>,
    boot_order: Vec<String>,
    tags: Vec<String>,
    notes: Option<String>,
    running: Option<bool>,
    force_stop: bool,
    node: Option<String>,
    pools: Vec<String>,
    ssh_keys: Vec<String>,
    user_data: String,
    ip: Vec<String>,
    /// `None` until the VM is created or imported.
    own_volumes: Option<Vec<String>>,
}

/// A plan shows the removal of a VLAN that the configuration omits, so the NIC must not keep it.
fn with_named_vlans(nic: CreateNic) -> CreateNic {
    CreateNic { vlan: nic.vlan.or(Some(0)), trunk: nic.trunk.or(Some(String::new())), ..nic }
}

#[async_trait]
impl Kind for Vm {
    fn noun(&self) -> &'static str {
        "VM"
    }

    fn attributes(&self) -> Vec<AttributeSpec> {
        let nic = vec![
            AttributeSpec("bridge", Text, Usage::Required, "The bridge on the hosts."),
            AttributeSpec("vlan", Number, Usage::Optional, "Its VLAN."),
            AttributeSpec("trunk", Text, Usage::Optional, "The VLANs that the guest may tag, such as 20-29."),
            AttributeSpec("mac", Text, Usage::Optional, "Its MAC address."),
            AttributeSpec("mtu", Number, Usage::Optional, "Its MTU, if not 1500."),
            AttributeSpec("model", Text, Usage::Optional, "e1000e for a guest without virtio drivers."),
            AttributeSpec("guard", Text, Usage::Optional, "The mode of its guard: on, count or off."),
            AttributeSpec("allow", TextSet, Usage::Optional, "Exceptions to its guard, such as dhcp-server."),
            AttributeSpec("ips", TextSet, Usage::Optional, "The IP addresses and prefixes that it declares."),
        ];
        vec![
            AttributeSpec("id", Text, Usage::Computed, "Its name."),
            AttributeSpec("name", Text, Usage::Identity, "Its name. A change replaces the VM and its own disks."),
            AttributeSpec("image", Text, Usage::AtCreation, "The image that it is created from."),
            AttributeSpec("ssh_keys", TextList, Usage::AtCreation, "Public keys for cloud-init."),
            AttributeSpec("user_data", Text, Usage::AtCreation, "User data for cloud-init."),
            AttributeSpec(
                "ip",
                TextList,
                Usage::AtCreation,
                "Static addresses for cloud-init, such as 192.0.2.20/24,gw=192.0.2.1.",
            ),
            AttributeSpec(
                "node",
                Text,
                Usage::Optional,
                "The host on which it is created. A later change has no effect.",
            ),
            AttributeSpec(
                "pools",
                TextList,
                Usage::Optional,
                "The pools in which its disks are created. A later change has no effect.",
            ),
            AttributeSpec("memory_mib", Number, Usage::Optional, "Its memory, from its next start on."),
            AttributeSpec("vcpus", Number, Usage::Optional, "Its vCPUs, from its next start on."),
            AttributeSpec("cpu", Text, Usage::Optional, "QEMU's CPU model, or a level such as x86-64-v2."),
            AttributeSpec("firmware", Text, Usage::Optional, "bios or uefi."),
            AttributeSpec("secure_boot", Bool, Usage::Optional, "UEFI Secure Boot."),
            AttributeSpec("tpm", Bool, Usage::Optional, "A TPM."),
            AttributeSpec("windows", Bool, Usage::Optional, "The defaults for Windows."),
            AttributeSpec("screen", Bool, Usage::Optional, "A screen and CD-ROM drives."),
            AttributeSpec("protection", Text, Usage::Optional, "none, restart or lockstep."),
            AttributeSpec("disk_gib", Number, Usage::Optional, "The size of its first disk. It can only grow."),
            AttributeSpec("nics", ObjectList(nic), Usage::Optional, "Its NICs."),
            AttributeSpec(
                "volumes",
                TextList,
                Usage::Optional,
                "Its volumes, besides the disks from its image. They outlive it.",
            ),
            AttributeSpec("buses", TextList, Usage::Optional, "virtio or sata for each disk, in their order."),
            AttributeSpec("boot_order", TextList, Usage::Optional, "The devices to try first, such as cdrom or disk2."),
            AttributeSpec("tags", TextSet, Usage::Optional, "Its tags."),
            AttributeSpec("notes", Text, Usage::Optional, "Free text."),
            AttributeSpec(
                "running",
                Bool,
                Usage::Optional,
                "Its power. By default a new VM is started, and then left alone.",
            ),
            AttributeSpec(
                "force_stop",
                Bool,
                Usage::Optional,
                "Cut its power when it is destroyed, instead of shutting the guest down. Apply it before that.",
            ),
            AttributeSpec(
                ALLOW_REPLACE,
                Bool,
                Usage::Optional,
                "Let a change replace it, which destroys its own disks.",
            ),
            AttributeSpec("host", Text, Usage::Computed, "The host on which it is now."),
            AttributeSpec("mac_addresses", TextList, Usage::Computed, "The MAC addresses of its NICs."),
            AttributeSpec(
                "addresses",
                TextList,
                Usage::Computed,
                "The IP addresses that its guest agent has reported.",
            ),
            AttributeSpec("restart_required", Bool, Usage::Computed, "Some changes wait for its next start."),
            AttributeSpec(
                "own_volumes",
                TextList,
                Usage::Computed,
                "The volumes that were created with it, and are destroyed with it.",
            ),
        ]
    }

    fn site(&self, values: &Values) -> Result<Site, ApiError> {
        let config: Config = parse(values)?;
        let is_set = |name: &str| values.get(name).is_some_and(|value| !value.is_nil());
        let settings = VmSpecFile {
            memory: config.memory_mib,
            vcpus: config.vcpus,
            cpu: config.cpu,
            firmware: config.firmware,
            secure_boot: config.secure_boot,
            tpm: config.tpm,
            windows: config.windows,
            screen: config.screen,
            protect: config.protection,
            nic: config.nics.into_iter().map(with_named_vlans).collect(),
            volumes: config.volumes,
            buses: config.buses,
            boot_order: config.boot_order,
            tags: config.tags,
            notes: config.notes,
            start: config.running,
            node: config.node,
            ..VmSpecFile::default()
        };

        let cloud_init =
            CloudInit { hostname: None, ssh_keys: config.ssh_keys, user_data: config.user_data, addresses: config.ip };
        // An attribute that is not set is not managed.
        let managed_keys =
            FILE_KEYS.iter().filter(|(name, _)| is_set(name)).map(|(_, key)| (*key).to_owned()).collect();
        let vm = VmResource {
            settings,
            only: Some(managed_keys),
            from: config.image,
            disk_bytes: config.disk_gib.map(|gib| u64::from(gib) * GIB),
            pools: config.pools,
            cloud_init: if cloud_init == CloudInit::default() { None } else { Some(cloud_init) },
            no_cloud_init: false,
            own_volumes: config.own_volumes,
        };
        if vm.from.is_none() && vm.cloud_init.is_some() {
            return Err(ApiError::invalid("the settings for cloud-init need an image").hint("set `image`"));
        }
        Ok(Site { vms: [(config.name, vm)].into(), ..Site::default() })
    }

    fn is_other_spelling(&self, attribute: &str, written: &Value, actual: &Value) -> bool {
        if attribute != "cpu" {
            return false;
        }
        let Some(model) = actual.as_str() else { return false };
        written.as_str().is_some_and(|level| is_of_cpu_level(model, level))
    }

    async fn read(&self, client: &ApiClient, name: &str, prior: &Values) -> Result<Values, ApiError> {
        let vm = client.vm(name).await?;
        let definition = client.vm_definition(name).await?;
        let own = own_volumes(client, &vm, prior).await?;
        let spec = definition.spec;
        let nic = |CreateNic { bridge, vlan, trunk, mac, mtu, model, guard, allow, ips }: &CreateNic| {
            let model = model.unwrap_or_default();
            json!({
                "bridge": bridge, "vlan": vlan, "trunk": trunk, "mac": mac, "mtu": mtu, "model": model,
                "guard": guard.unwrap_or(GuardMode::On),
                "allow": allow.as_deref().unwrap_or_default(),
                "ips": ips.as_deref().unwrap_or_default(),
            })
        };
        from_json(json!({
            "id": name,
            "name": name,
            "memory_mib": spec.memory_mib(),
            "vcpus": spec.vcpus(),
            "cpu": spec.cpu,
            "firmware": spec.firmware(),
            "secure_boot": spec.has_secure_boot(),
            "tpm": spec.has_tpm(),
            "windows": spec.windows,
            "screen": spec.has_screen(),
            "protection": spec.protection,
            "disk_gib": vm.disks.first().map(|disk| disk.size_bytes.div_ceil(GIB)),
            "nics": Vec::from_iter(spec.nics.iter().map(nic)),
            "volumes": Vec::from_iter(spec.volumes.iter().filter(|volume| !own.contains(volume))),
            "buses": Vec::from_iter((0..spec.volumes.len()).map(|position| spec.bus(position))),
            "boot_order": spec.boot_order,
            "tags": spec.tags,
            "notes": spec.notes,
            "running": vm.desired == Desired::Running,
            "host": vm.node.as_ref().unwrap_or(&vm.home),
            "mac_addresses": Vec::from_iter(spec.nics.iter().map(|nic| &nic.mac)),
            "addresses": vm.addresses.unwrap_or_default(),
            "restart_required": vm.next.is_some(),
            "own_volumes": own,
        }))
    }

    fn mark_changing(&self, prior: &Values, planned: &mut Values) {
        let changes = |planned: &Values, name: &str| prior.get(name) != planned.get(name);
        planned.insert("restart_required".to_owned(), unknown());
        // These may create volumes for the firmware variables and the TPM.
        if ["firmware", "secure_boot", "tpm", "windows"].iter().any(|name| changes(planned, name)) {
            planned.insert("own_volumes".to_owned(), unknown());
        }
        if let Some(nics) = planned.get("nics")
            && !nics.is_nil()
            && changes(planned, "nics")
        {
            let macs = planned_macs(nics, prior.get("mac_addresses").unwrap_or(&Value::Nil));
            planned.insert("mac_addresses".to_owned(), macs);
        }
    }

    fn record_update(&self, steps: &[Step], values: &mut Values) {
        if let Some(Value::Array(own)) = values.get_mut("own_volumes") {
            own.extend(steps.iter().flat_map(|step| &step.new_volumes).map(|volume| volume.as_str().into()));
        }
    }

    async fn check_destroy(&self, client: &ApiClient, name: &str, prior: &Values) -> Result<Replaced, ApiError> {
        let vm = client.vm(name).await?;
        let deleted_volumes = deleted_volumes(client, &vm, prior).await?;
        check_deletable(client, &deleted_volumes).await?;
        Ok(Replaced::Vm(Box::new(ReplacedVm { vm, deleted_volumes })))
    }

    async fn destroy(&self, client: &ApiClient, name: &str, prior: &Values) -> Result<(), ApiError> {
        let config: Config = parse(prior)?;
        let vm = client.vm(name).await?;
        let volumes = deleted_volumes(client, &vm, prior).await?;
        // The VM must not be deleted if one of its volumes cannot be.
        check_deletable(client, &volumes).await?;
        delete_vm(client, name, config.force_stop).await?;
        for volume in volumes {
            found(delete_volume(client, &volume, false).await)?;
        }
        Ok(())
    }
}

/// The MAC addresses after a change of the NICs. A NIC that names none keeps that of its position.
fn planned_macs(nics: &Value, current: &Value) -> Value {
    let Some(nics) = nics.as_array() else { return unknown() };
    let mac = |(position, nic): (usize, &Value)| {
        let known = match nic["mac"].as_str() {
            Some(given) => given.parse::<MacAddr>().ok().map(|mac| mac.to_string().into()),
            None if nic.is_map() && nic["mac"].is_nil() => {
                current.as_array().and_then(|macs| macs.get(position)).cloned()
            }
            None => None,
        };
        known.unwrap_or_else(unknown)
    };
    Value::Array(nics.iter().enumerate().map(mac).collect())
}

/// The volumes that were created with the VM or for it.
async fn own_volumes(client: &ApiClient, vm: &VmView, prior: &Values) -> Result<Vec<String>, ApiError> {
    let config: Config = parse(prior)?;
    let Some(recorded) = config.own_volumes else {
        // Nothing is recorded yet. An imported VM owns no volumes, and a new one owns all that are not declared.
        let is_import = prior.is_empty();
        if is_import {
            return Ok(Vec::new());
        }
        return Ok(all_volumes(vm).filter(|volume| !config.volumes.contains(volume)).cloned().collect());
    };

    let mut own = Vec::new();
    for volume in &recorded {
        // Another volume may take the name of one that was deleted.
        let exists =
            all_volumes(vm).any(|attached| attached == volume) || found(client.volume(volume).await)?.is_some();
        if exists && !own.contains(volume) {
            own.push(volume.clone());
        }
    }

    // Firmware and TPM volumes may have been added by hand, or by version 0.4.0, which did not record them.
    if !recorded.is_empty() {
        let nvram = vm.firmware.iter().chain(&vm.tpm).filter(|volume| is_named_after(volume, &vm.name));
        own.extend(nvram.filter(|volume| !recorded.contains(volume)).cloned());
    }
    Ok(own)
}

/// The volumes that are deleted with the VM. A disk that somebody has detached is theirs, but the firmware variables
/// and the TPM state that a change has left behind are not.
async fn deleted_volumes(client: &ApiClient, vm: &VmView, prior: &Values) -> Result<Vec<String>, ApiError> {
    let mut deleted = Vec::new();
    for volume in own_volumes(client, vm, prior).await? {
        let is_attached = all_volumes(vm).any(|attached| *attached == volume);
        let is_nvram = ["firmware", "tpm"].iter().any(|kind| volume.starts_with(&format!("{}-{kind}", vm.name)));
        if is_attached || (is_nvram && client.volume(&volume).await?.vm.is_none()) {
            deleted.push(volume);
        }
    }
    Ok(deleted)
}

fn all_volumes(vm: &VmView) -> impl Iterator<Item = &String> {
    let disks = vm.disks.iter().map(|disk| &disk.volume);
    let isos = vm.discs.iter().map(|iso| &iso.volume);
    disks.chain(isos).chain(&vm.firmware).chain(&vm.tpm)
}
