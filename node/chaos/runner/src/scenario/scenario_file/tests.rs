use std::collections::BTreeSet;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::{fixtures::watched_vms, lab::guest_definitions::LabGuestProtection};

const EXAMPLE: &str = r#"
seed = 7
within = { lockstep = "2s", restart = "60s" }
reference = { ping = "192.0.2.1" }
[[watch]]
vm = "web"
http = "http://192.0.2.20/health"
stop = "30s"
[[canary]]
protect = "restart"
bridge = "br0"
address = "192.0.2.31/24"
gateway = "192.0.2.1"
[[fault]]
do = "kill"
on = "leader"
for = "60s"
while = "vm migrate web --to n2"
"#;

fn canary(protection: LabGuestProtection, gateway: Option<std::net::Ipv4Addr>) -> CanaryVmSpec {
    let address = if protection == LabGuestProtection::Lockstep { "192.0.2.30/24" } else { "192.0.2.31/24" };
    CanaryVmSpec { protection, bridge: "br0".into(), address: address.parse().unwrap(), gateway }
}

fn read(text: &str) -> Result<ScenarioFile, ScenarioParseError> {
    text.parse()
}

#[test]
fn parses_the_example_file() {
    let file = read(EXAMPLE).unwrap();
    let kill = ScenarioFaultEntry {
        on: Some(FaultTarget::Leader),
        duration: Some(Duration::from_secs(60)),
        command: Some("vm migrate web --to n2".into()),
        ..ScenarioFaultEntry::new(FaultKind::Kill)
    };
    let at = ProbeAddress::Http("http://192.0.2.20/health".parse().unwrap());
    let wanted = ScenarioFile {
        seed: Some(7),
        within: OutageLimits::default(),
        reference: Some(ProbeAddress::Ping([192, 0, 2, 1].into())),
        watches: vec![ScenarioWatchedVm { vm: "web".into(), at, stop: Some(Duration::from_secs(30)) }],
        canaries: vec![canary(LabGuestProtection::Restart, Some([192, 0, 2, 1].into()))],
        faults: vec![kill],
    };
    assert_eq!(file, wanted);
    assert_eq!(file.faults[0].text(), "kill leader 1m");
    assert_eq!(read(""), Ok(ScenarioFile::default()), "all of it is left to chance");
    let killed = |on: &str| read(&format!("[[fault]]\ndo = \"kill-vm\"\non = \"{on}\"")).unwrap().faults[0].on.clone();
    let web = Some(FaultTarget::Owner("web".into()));
    assert_eq!([killed("web"), killed("owner:web")], [web.clone(), web]);
}

#[test]
fn canary_protections_and_addresses_are_unique() {
    let file =
        |canaries: [CanaryVmSpec; 2]| ScenarioFile { canaries: canaries.into(), ..ScenarioFile::default() }.to_string();
    let one = canary(LabGuestProtection::Lockstep, None);
    let other = canary(LabGuestProtection::Restart, None);
    let names: Vec<String> =
        read(&file([one.clone(), other.clone()])).unwrap().canaries.iter().map(CanaryVmSpec::name).collect();
    assert_eq!(names, ["canary-lockstep", "canary-restart"]);
    assert!(read(&file([one.clone(), one.clone()])).is_err_and(|error| error.what.contains("two canaries with")));
    let same = CanaryVmSpec { address: one.address, ..other };
    assert!(read(&file([one, same])).is_err_and(|error| error.what.contains("the address 192.0.2.30")));
}

#[test]
fn parses_the_documented_examples() {
    let hosts = include_str!("../../../../../../docs/hosts.md");
    let monthly = hosts.split("<<END\n").nth(1).and_then(|rest| rest.split("END\n").next());
    let monthly = read(monthly.unwrap()).unwrap();
    assert_eq!((monthly.watches.len(), monthly.faults.len()), (1, 1));

    let manual = include_str!("../../../../../../docs/cli.md");
    let example = manual.split("\n## A scenario of faults\n").nth(1).and_then(|rest| rest.split("```").nth(1));
    let file = read(example.and_then(|text| text.strip_prefix("toml")).unwrap()).unwrap();
    assert_eq!((file.within, file.faults.len()), (OutageLimits::default(), 1), "it has the defaults");
}

#[test]
fn an_error_says_what_where_and_what_to_do() {
    for (text, error) in [
        (
            "sed = 7",
            "line 1: unknown key `sed` in a scenario; use one of seed, within, reference, watch, canary, fault",
        ),
        ("\nseed = \"7\"", "line 2: `seed` is of type string; use a non-negative integer"),
        ("seed = -7", "line 1: `seed` is of type integer; use a non-negative integer"),
        ("fault = 1", "line 1: `fault` is of type integer; use [[fault]] above each"),
        ("within = { restart = \"soon\" }", "use a duration such as 12s or 2m, from 1ms to 1h"),
        (
            "[[fault]]\non = \"n1\"",
            "line 1: a fault is missing `do`; specify kill, kill-vm, pause, restart, cut, slow, lose, full, io-error, \
             io-slow, clock, reset, crash",
        ),
        ("[[fault]]\ndo = \"kil\"", "line 2: `do = \"kil\"` is invalid; use one of kill, kill-vm, pause, "),
        ("[[fault]]\ndo = \"kill\"\nfro = \"2s\"", "line 3: unknown key `fro` in a fault"),
        ("[[fault]]\ndo = \"kill\"\non = \"n1>n2\"", "line 3: `on = \"n1>n2\"` is invalid; `kill` takes one node"),
        ("[[fault]]\ndo = \"cut\"\non = \"n1:n1\"", "or for cut also n1:n2 (both ways)"),
        ("[[fault]]\ndo = \"kill\"\nfor = \"11m\"", "from 1s to 10m"),
        ("[[fault]]\ndo = \"restart\"\nfor = \"1s\"", "remove it: `restart` has no duration"),
        ("[[fault]]\ndo = \"kill-vm\"", "a fault is missing `on`; specify the name of the VM"),
        ("[[fault]]\ndo = \"kill-vm\"\non = \"leader\"", "`kill-vm` takes a VM"),
        ("[[fault]]\ndo = \"kill\"\nwith-vms = true", "line 3: `with-vms` does not apply to `kill`"),
        ("[[watch]]\nvm = \"web\"", "line 1: a watch needs exactly one address; specify one of http, tcp and ping"),
        ("reference = { vm = \"web\" }", "line 1: unknown key `vm` in `reference`; use one of http, tcp, ping"),
        ("reference = {}", "`reference` needs exactly one address"),
        ("[[watch]]\nvm = \"web\"\nping = \"web.example\"", "use an IP address, such as 192.0.2.20"),
        ("[[watch]]\nvm = \"web\"\nhttp = \"http://web.example/\"", "use http:// and an IP address"),
        ("[[canary]]\nbridge = \"br0\"", "line 1: a canary is missing `address`; specify a free one"),
        ("[[canary]]\naddress = \"192.0.2.30\"", "with its prefix length, such as 192.0.2.30/24"),
        (
            "[[canary]]\naddress = \"192.0.2.30/24\"\nprotect = \"lockstep\"\nbridge = \"br0\"\ngateway = \"10.0.0.1\"",
            "line 5: `gateway = \"10.0.0.1\"` is invalid; use an address in the network of 192.0.2.30/24",
        ),
        ("seed = 1\nseed = 2", "line 2: duplicate key"),
        ("[[fault]]\ndo = \"kill", "line 2: "),
    ] {
        let message = read(text).unwrap_err().to_string();
        assert!(message.contains(error), "{text}\n  gives  {message}\n  not    {error}");
    }
}

fn choose<T: Clone>(random: &mut StdRng, of: &[T]) -> T {
    of[random.random_range(0..of.len())].clone()
}

fn maybe<T>(random: &mut StdRng, value: T) -> Option<T> {
    random.random_bool(0.5).then_some(value)
}

fn time(random: &mut StdRng) -> Duration {
    Duration::from_millis(random.random_range(1_000..=600_000))
}

fn target(random: &mut StdRng, fault: FaultKind) -> FaultTarget {
    let targets = [
        FaultTarget::Leader,
        FaultTarget::Node("n-1".into()),
        FaultTarget::Label("rack:1/a.B".into()),
        FaultTarget::Owner("web".into()),
        FaultTarget::Secondary("db2".into()),
        FaultTarget::Between("n1".into(), "n2".into()),
        FaultTarget::Towards { from: "n3".into(), to: "n1".into() },
    ];
    choose(random, &targets.into_iter().filter(|target| is_valid_target(fault, target)).collect::<Vec<_>>())
}

fn random_file(random: &mut StdRng) -> ScenarioFile {
    let entry = |random: &mut StdRng| {
        let site = choose(random, &SiteFault::ALL);
        let site = random.random_ratio(1, 4).then_some(site);
        let bare = site.map_or(ScenarioFaultEntry::new(choose(random, &FaultKind::ALL)), ScenarioFaultEntry::at_site);
        let fault = bare.fault;
        let on = target(random, fault);
        let words = choose(random, &["vm migrate web --to n2", "vm set web --append 'a \"b\" \\ c'", "ä # no comment"]);
        ScenarioFaultEntry {
            fault,
            site,
            on: if fault == FaultKind::KillVm { Some(on) } else { maybe(random, on) },
            duration: bare.lasts().then_some(time(random)),
            after: Some(time(random)),
            with_vms: fault == FaultKind::Pause && random.random_bool(0.5),
            of_log: fault.is_storage_fault() && random.random_bool(0.5),
            command: maybe(random, words.to_owned()),
        }
    };
    let addresses = [
        ProbeAddress::Http("http://[2001:db8::1]:80/a?b=\"c\"".parse().unwrap()),
        ProbeAddress::Tcp("192.0.2.20:22".parse().unwrap()),
        ProbeAddress::Ping("2001:db8::1".parse().unwrap()),
    ];
    let watch = |random: &mut StdRng| {
        let stop = time(random);
        ScenarioWatchedVm { vm: "web".into(), at: choose(random, &addresses), stop: maybe(random, stop) }
    };
    let seed = random.random();
    let again_ms = random.random_range(1..=3_600_000);
    ScenarioFile {
        seed: maybe(random, seed),
        within: OutageLimits { again_ms, ..OutageLimits::default() },
        reference: {
            let address = choose(random, &addresses);
            maybe(random, address)
        },
        watches: (0..random.random_range(0..3)).map(|_| watch(random)).collect(),
        canaries: {
            let gateway = maybe(random, [192, 0, 2, 1].into());
            [LabGuestProtection::Lockstep, LabGuestProtection::Restart].map(|protection| canary(protection, gateway))
                [..random.random_range(0..3)]
                .to_vec()
        },
        faults: (0..random.random_range(0..5)).map(|_| entry(random)).collect(),
    }
}

#[test]
fn random_files_round_trip() {
    for seed in 0..500 {
        let file = random_file(&mut StdRng::seed_from_u64(seed));
        let text = file.to_string();
        assert_eq!(read(&text), Ok(file), "seed {seed}:\n{text}");
    }
}

#[test]
fn corrupt_file_errors_have_valid_line_numbers() {
    for seed in 0..2_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut letters: Vec<char> = random_file(&mut random).to_string().chars().collect();
        for _ in 0..random.random_range(1..4) {
            let at = random.random_range(0..letters.len());
            match random.random_range(0..3) {
                0 => drop(letters.remove(at)),
                1 => letters[at] = choose(&mut random, &['"', '=', '[', '\n', '0', 'x', '\u{0}', 'ß']),
                // Enough is left for two more.
                _ => letters.truncate(at + 3),
            }
        }
        let text: String = letters.into_iter().collect();
        if let Err(error) = read(&text) {
            let lines = text.split('\n').count();
            assert!((1..=lines).contains(&error.line) && !error.todo.is_empty(), "seed {seed}: {error}\n{text}");
        }
    }
}

fn randomizer(seed: u64) -> FaultRandomizer {
    FaultRandomizer::new(seed, &["n1", "n2", "n3"].map(String::from), &watched_vms(&["web", "db", "cron"]))
}

#[test]
fn seeded_choices_repeat_and_round_trip() {
    let faults = |seed| {
        let mut faults_rng = randomizer(seed).with_all_kinds();
        (0..300).map(|_| faults_rng.fault()).collect::<Vec<_>>()
    };
    let chosen = faults(7);
    assert_eq!(chosen, faults(7));
    assert_ne!(chosen, faults(8));

    let file = ScenarioFile { seed: Some(7), faults: chosen, ..ScenarioFile::default() };
    let replay = read(&file.to_string()).unwrap();
    assert_eq!(replay, file);
    let mut other = randomizer(8);
    let decided: Vec<ScenarioFaultEntry> = replay.faults.iter().map(|entry| other.complete(entry)).collect();
    assert_eq!(decided, file.faults, "nothing is left to chance");
}

#[test]
fn random_faults_cover_every_target_kind() {
    let mut faults_rng = randomizer(1);
    let texts: Vec<String> = (0..300).map(|_| faults_rng.fault().text()).collect();
    for wanted in ["leader", "owner:web", "owner:db", "second:web", "n1 ", ">", "with its VMs", "kill", "pause", "cut"]
    {
        assert!(texts.iter().any(|text| text.contains(wanted)), "{wanted}");
    }
    assert!(!texts.iter().any(|text| text.contains("cron") || text.contains("second:db")));
    assert!(!texts.iter().any(|text| text.starts_with("reset")), "a host is reset only on request");
}

#[test]
fn lab_draws_every_kind_in_each_cycle() {
    let kinds =
        |mut faults_rng: FaultRandomizer| (0..15).map(|_| faults_rng.fault().fault.name()).collect::<BTreeSet<_>>();
    let all = FaultKind::ALL.into_iter().filter(|kind| *kind != FaultKind::Reset).map(FaultKind::name);
    assert_eq!(kinds(randomizer(1).with_all_kinds()), all.collect());
    assert_eq!(kinds(randomizer(1)), ["cut", "kill", "pause"].into(), "storage faults occur only on request");
}

#[test]
fn storage_fault_can_target_the_log() {
    let text = |fault: &str| {
        read(&format!("[[fault]]\n{fault}")).map(|file| file.faults[0].text()).map_err(|error| error.todo)
    };
    assert_eq!(text("do = 'full'\non = 'n1'\nof = 'log'"), Ok("full log of n1".to_owned()));
    assert_eq!(text("do = 'full'\non = 'n1'\nof = 'pools'"), Ok("full n1".to_owned()));
    assert_eq!(text("do = 'full'\nof = 'disk'"), Err("use pools or log".to_owned()));
    assert_eq!(text("do = 'cut'\nof = 'log'"), Err("remove it: `cut` is not a storage fault".to_owned()));
}

#[test]
fn keywords_are_read_in_any_letter_case() {
    let text = "[[fault]]\ndo = 'IO-Slow'\non = 'Leader'\nof = 'LOG'";
    assert_eq!(text.parse::<ScenarioFile>().unwrap(), text.to_lowercase().parse().unwrap());
}
