//! Random configurations and changes for OpenTofu. A plan that passes can be applied, the next plan is empty, and an
//! object is destroyed only if a replacing attribute has changed.
//!
//! `POLLUX_SEED` and `POLLUX_ROUNDS` choose another run.

use std::{collections::BTreeMap, fmt::Write as _, fs};

use fastrand::Rng;

use super::Workplace;

/// The attributes of a VM with their possible values, some of them invalid. An empty one omits the attribute.
const ATTRIBUTES: [(&str, &[&str]); 20] = [
    ("image", &["pollux_image.base.name", "pollux_image.base.id", r#""golden""#, r#""bsae""#]),
    ("ssh_keys", &["", "[]", r#"["ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIA"]"#]),
    ("user_data", &["", r#""""#, r##""#cloud-config\n# ${pollux_volume.VM-disk.serial}\n""##, r#""nonsense""#]),
    ("ip", &["", "[]", r#"["192.0.2.20/24"]"#, r#"["192.0.2"]"#]),
    ("memory_mib", &["", "64", "96", "1"]),
    ("vcpus", &["", "1", "2"]),
    ("cpu", &["", r#""x86-64-v2""#, r#""qemu64""#]),
    ("firmware", &["", r#""uefi""#, r#""UEFI""#, r#""bios""#, r#""seabios""#]),
    ("secure_boot", &["", "true", "false"]),
    ("tpm", &["", "true", "false"]),
    ("windows", &["", "true", "false"]),
    ("screen", &["", "true", "false"]),
    ("protection", &["", r#""none""#, r#""restart""#, r#""lockstep""#]),
    ("disk_gib", &["", "1", "2"]),
    ("buses", &["", "[]", r#"["sata"]"#, r#"["virtio", "sata"]"#]),
    ("boot_order", &["", "[]", r#"["CDROM", "disk2"]"#, r#"["disk9"]"#]),
    ("tags", &["", "[]", r#"["Shop", "eu"]"#]),
    ("notes", &["", r#""""#, r#""two\r\nlines\n""#]),
    (
        "volumes",
        &[
            "",
            "[]",
            "[pollux_volume.VM-disk.name]",
            "[pollux_volume.VM-disk.name, pollux_volume.VM-logs.id]",
            "[pollux_volume.VM-logs.name, pollux_volume.VM-disk.name]",
        ],
    ),
    (
        "nics",
        &[
            "",
            "[]",
            r#"[{ bridge = "br0", mac = "52:54:00:AB:CD:0NUMBER" }]"#,
            r#"[{ bridge = "br0", trunk = "22,20,21" }, { bridge = "br0", model = "e1000e", mtu = 1400 }]"#,
        ],
    ),
];
const REPLACING: [&str; 4] = ["image", "ssh_keys", "user_data", "ip"];
const VMS: [&str; 2] = ["web", "db"];

/// The attributes of each VM, and the size of the volumes.
#[derive(Clone)]
struct Configuration {
    vms: [BTreeMap<&'static str, &'static str>; 2],
    volume_gib: u32,
}

impl Configuration {
    fn change(&mut self, random: &mut Rng) {
        self.volume_gib += u32::from(random.u8(..8) == 0);
        let vm = &mut self.vms[random.usize(..VMS.len())];
        for _ in 0..random.u8(1..=3) {
            let (attribute, values) = ATTRIBUTES[random.usize(..ATTRIBUTES.len())];
            vm.insert(attribute, values[random.usize(..values.len())]);
        }
    }

    /// The values whose change replaces a VM. Different spellings of one value are equal.
    fn replacing_values(&self, vm: usize) -> [String; 4] {
        REPLACING.map(|attribute| match self.vms[vm].get(attribute).copied() {
            None | Some("[]" | r#""""#) => String::new(),
            Some(value) => value.replace(".id", ".name"),
        })
    }

    fn text(&self) -> String {
        let mut text = include_str!("../../../fixtures/automation/main.tf")
            .split("resource \"pollux_volume")
            .next()
            .unwrap()
            .to_owned();
        for (number, (name, attributes)) in VMS.iter().zip(&self.vms).enumerate() {
            for volume in [format!("{name}-disk"), format!("{name}-logs")] {
                let settings = format!("name = \"{volume}\"\nsize_gib = {}", self.volume_gib);
                writeln!(text, "resource \"pollux_volume\" \"{volume}\" {{\n{settings}\n}}").unwrap();
            }
            writeln!(
                text,
                "resource \"pollux_vm\" \"{name}\" {{\nname = \"{name}\"\nrunning = false\nallow_replace = true"
            )
            .unwrap();
            for (attribute, value) in attributes.iter().filter(|(_, value)| !value.is_empty()) {
                let value = value.replace("VM", name).replace("NUMBER", &number.to_string());
                writeln!(text, "{attribute} = {value}").unwrap();
            }
            text.push_str("}\n");
        }
        text
    }
}

fn from_environment(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().unwrap())
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_plan_that_passes_is_applied_and_settles() {
    let place = Workplace::new();
    let tofu = place.install_tofu();
    place.succeed("pollux volume create golden --size 8M --pool n1:small");
    place
        .succeed("pollux vm create golden --volume golden --no-start --memory 128M --screen --nic br0 --firmware uefi");
    place.succeed("pollux image add golden --vm golden --yes");
    let ids = |kind: &str, name: &str| place.json(&format!("{kind} show {name}"))["id"].clone();

    let seed = from_environment("POLLUX_SEED", 1);
    let mut random = Rng::with_seed(seed);
    let vm = BTreeMap::from([("image", "pollux_image.base.name")]);
    let mut applied = Configuration { vms: [vm.clone(), vm], volume_gib: 1 };
    fs::write(place.dir.join("main.tf"), applied.text()).unwrap();
    place.succeed(&format!("{tofu} apply -auto-approve"));
    let volume_id = ids("volume", "web-disk");

    let mut outcomes = BTreeMap::<&str, u32>::new();
    for round in 0..from_environment("POLLUX_ROUNDS", 60) {
        let mut next = applied.clone();
        next.change(&mut random);
        fs::write(place.dir.join("main.tf"), next.text()).unwrap();
        let before = VMS.map(|name| ids("vm", name));
        let (code, plan) = place.run(&format!("{tofu} plan -out=plan"));
        let context = format!("seed {seed}, round {round}:\n{}\n{plan}", next.text());
        if code != 0 || plan.contains("this change may fail") {
            assert!(!plan.contains("Provider produced"), "{context}");
            *outcomes.entry("refused").or_default() += 1;
            continue;
        }

        let (code, output) = place.run(&format!("{tofu} apply plan"));
        assert_eq!(code, 0, "{context}\n{output}");
        let (code, output) = place.run(&format!("{tofu} plan -detailed-exitcode"));
        assert_eq!(code, 0, "{context}\nthe next plan: {output}");
        for (number, name) in VMS.iter().enumerate() {
            let is_replaced = ids("vm", name) != before[number];
            assert_eq!(is_replaced, next.replacing_values(number) != applied.replacing_values(number), "{context}");
            *outcomes.entry(if is_replaced { "replaced" } else { "kept" }).or_default() += 1;
        }
        applied = next;
    }
    assert_eq!(ids("volume", "web-disk"), volume_id);
    assert_eq!(outcomes.len(), 3, "each outcome occurs: {outcomes:?}");

    fs::write(place.dir.join("main.tf"), applied.text()).unwrap();
    place.succeed(&format!("{tofu} destroy -auto-approve"));
    place.succeed("pollux image delete golden --yes");
    place.assert_empty();
}
