//! `pollux_vm`.

use async_trait::async_trait;
use pollux_api::{
    ApiError, CloudInit, CreateNic, Desired, ErrorKind, Firmware, Protection, VmView, vm_file::VmSpecFile,
};
use pollux_http::client::ApiClient;
use pollux_provision::{Site, VmResource, delete_vm, delete_volume};
use rmpv::Value;
use serde::Deserialize;
use serde_json::json;

use crate::{
    attributes::{
        AttributeSpec,
        Type::{Bool, Number, ObjectList, Text, TextList, TextSet},
        Usage, Values, from_json, parse,
    },
    resource::Kind,
    volume::GIB,
};

/// The attributes that are changed in place, with their keys in a VM's file.
const FILE_KEYS: [(&str, &str); 13] = [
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
    tags: Vec<String>,
    notes: Option<String>,
    running: Option<bool>,
    force_stop: bool,
    node: Option<String>,
    pools: Vec<String>,
    ssh_keys: Vec<String>,
    user_data: String,
    ip: Vec<String>,
    /// `None` while the VM is new, and when it is imported.
    own_volumes: Option<Vec<String>>,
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
            AttributeSpec("mac", Text, Usage::Optional, "Its MAC address, in lower case."),
            AttributeSpec("mtu", Number, Usage::Optional, "Its MTU, if not 1500."),
            AttributeSpec("model", Text, Usage::Optional, "e1000e for a guest without virtio drivers."),
        ];
        vec![
            AttributeSpec("id", Text, Usage::Computed, "Its name."),
            AttributeSpec("name", Text, Usage::Identity, "Its name."),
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
            AttributeSpec("cpu", Text, Usage::Optional, "QEMU's CPU model."),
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
            AttributeSpec("tags", TextSet, Usage::Optional, "Its tags, in lower case."),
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
                "Cut its power when it is destroyed, instead of shutting the guest down.",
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
            nic: config.nics,
            volumes: config.volumes,
            tags: config.tags,
            notes: config.notes,
            start: config.running,
            node: config.node,
            ..VmSpecFile::default()
        };
        let cloud_init =
            CloudInit { hostname: None, ssh_keys: config.ssh_keys, user_data: config.user_data, addresses: config.ip };
        let vm = VmResource {
            settings,
            only: Some(FILE_KEYS.iter().filter(|(name, _)| is_set(name)).map(|(_, key)| (*key).to_owned()).collect()),
            from: config.image,
            disk_bytes: config.disk_gib.map(|gib| u64::from(gib) * GIB),
            pools: config.pools,
            cloud_init: Some(cloud_init).filter(|it| *it != CloudInit::default()),
            no_cloud_init: false,
        };
        if vm.from.is_none() && vm.cloud_init.is_some() {
            return Err(ApiError::invalid("the settings for cloud-init need an image").todo("set `image`"));
        }
        Ok(Site { vms: [(config.name, vm)].into(), ..Site::default() })
    }

    async fn read(&self, client: &ApiClient, name: &str, prior: &Values) -> Result<Values, ApiError> {
        let ((vm, definition), config) =
            (tokio::try_join!(client.vm(name), client.vm_definition(name))?, parse::<Config>(prior)?);
        let is_new = prior.get("own_volumes").is_some_and(Value::is_ext);
        let own = config.own_volumes.unwrap_or_else(|| {
            all_volumes(&vm).filter(|volume| is_new && !config.volumes.contains(volume)).cloned().collect()
        });
        let spec = definition.spec;
        let nic = |CreateNic { bridge, vlan, trunk, mac, mtu, model }: &CreateNic| {
            let model = model.unwrap_or_default();
            json!({ "bridge": bridge, "vlan": vlan, "trunk": trunk, "mac": mac, "mtu": mtu, "model": model })
        };
        from_json(json!({
            "id": name,
            "name": name,
            "memory_mib": spec.memory_mib(),
            "vcpus": spec.vcpus(),
            "cpu": config.cpu.filter(|alias| alias == "graphical").unwrap_or_else(|| spec.cpu.clone()),
            "firmware": spec.firmware(),
            "secure_boot": spec.has_secure_boot(),
            "tpm": spec.has_tpm(),
            "windows": spec.windows,
            "screen": spec.has_screen(),
            "protection": spec.protection,
            "disk_gib": vm.disks.first().map(|disk| disk.size_bytes.div_ceil(GIB)),
            "nics": Vec::from_iter(spec.nics.iter().map(nic)),
            "volumes": Vec::from_iter(spec.volumes.iter().filter(|volume| !own.contains(volume))),
            "tags": spec.tags,
            "notes": config.notes.filter(|notes| notes.trim_end() == spec.notes).unwrap_or_else(|| spec.notes.clone()),
            "running": vm.desired == Desired::Running,
            "host": vm.node.as_ref().unwrap_or(&vm.home),
            "mac_addresses": Vec::from_iter(spec.nics.iter().map(|nic| &nic.mac)),
            "addresses": vm.addresses.unwrap_or_default(),
            "restart_required": vm.next.is_some(),
            "own_volumes": own,
        }))
    }

    async fn destroy(&self, client: &ApiClient, name: &str, prior: &Values) -> Result<(), ApiError> {
        let (config, vm): (Config, _) = (parse(prior)?, client.vm(name).await?);
        delete_vm(client, name, config.force_stop).await?;
        // A volume that somebody has detached is theirs.
        for volume in all_volumes(&vm).filter(|volume| config.own_volumes.iter().flatten().any(|own| own == *volume)) {
            match delete_volume(client, volume, false).await {
                Err(error) if error.kind != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}

fn all_volumes(vm: &VmView) -> impl Iterator<Item = &String> {
    vm.disks
        .iter()
        .map(|disk| &disk.volume)
        .chain(vm.discs.iter().map(|iso| &iso.volume))
        .chain(&vm.firmware)
        .chain(&vm.tpm)
}
