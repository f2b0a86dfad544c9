//! Every button of the web UI shows a command that parses, and that makes the same request as the button.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
};

use pollux_system_tests::{ADDRESS, TestCluster, exit, guest_image};
use serde::Deserialize;
use serde_json::{Value, json};

/// Dialogs whose commands only have to parse. The CLI reads their files and keys itself, types by VNC, or sends one
/// request for each VM where the dialog sends one for all.
const OTHER_REQUESTS: [&str; 8] =
    ["newVm", "fromImage", "insert", "addImage", "importVolume", "type", "ctrlAltDel", "bulk"];

/// A dialog as the user has filled it in.
#[derive(Debug, Deserialize)]
struct Submission {
    label: String,
    flow: String,
    command: String,
    /// `None`: the dialog has refused it, or had nothing to change.
    request: Option<String>,
    #[serde(default)]
    body: Value,
    /// The dialog itself has refused a combination of fields.
    is_contradictory: bool,
}

/// A socket that passes reads on to a daemon, and records and refuses all other requests.
struct RecordingProxy {
    socket: PathBuf,
    recorded: mpsc::Receiver<(String, Value)>,
}

impl RecordingProxy {
    fn start(dir: &Path, daemon: PathBuf) -> Self {
        let socket = dir.join("recording.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let (record, recorded) = mpsc::sync_channel(64);
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                // A client may hang up early.
                let _ = Self::serve(&client, &daemon, &record);
            }
        });
        Self { socket, recorded }
    }

    fn serve(mut client: &UnixStream, daemon: &Path, record: &mpsc::SyncSender<(String, Value)>) -> io::Result<()> {
        let mut reader = BufReader::new(client);
        let head: Vec<String> =
            reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let length = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        reader.read_exact(&mut body)?;
        let Some(request) = head.first().and_then(|line| line.strip_suffix(" HTTP/1.1")) else { return Ok(()) };

        if request.starts_with("GET ") || request.ends_with("/preflight") || request.ends_with("-plans") {
            let mut upstream = UnixStream::connect(daemon)?;
            write!(upstream, "{}\r\nconnection: close\r\n\r\n", head.join("\r\n"))?;
            upstream.write_all(&body)?;
            return io::copy(&mut upstream, &mut client).map(drop);
        }
        let _ = record.send((request.to_owned(), serde_json::from_slice(&body).unwrap_or_else(|_| json!({}))));
        let refusal = json!({ "kind": "conflict", "message": "recorded", "todo": "" }).to_string();
        write!(
            client,
            "HTTP/1.1 409 Conflict\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{refusal}",
            refusal.len()
        )
    }
}

/// True if the API takes this value for a field that a request omits.
fn is_default(field: &str, value: &Value) -> bool {
    let schemas = pollux_http::openapi_document()["components"]["schemas"].as_object().unwrap();
    let is_empty = [json!(null), json!(false), json!(0), json!(""), json!([]), json!({})].contains(value);
    is_empty || schemas.values().any(|schema| schema["properties"][field]["default"] == *value)
}

/// True if the two values of a field mean the same.
fn is_same(field: &str, one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Object(left), Value::Object(right)) => {
            left.keys().chain(right.keys()).all(|key| is_same(key, &one[key], &other[key]))
        }
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(one, other)| is_same(field, one, other))
        }
        (Value::Null, present) | (present, Value::Null) => is_default(field, present),
        // The shell ends a here-string with a newline.
        (Value::String(one), Value::String(other)) => one.trim_end() == other.trim_end(),
        _ => one == other,
    }
}

/// A request's method and path, with its body and its query as one object.
fn normalized(request: &str, body: &Value) -> Value {
    let request = request.replace("%2C", ",").replace("%3A", ":");
    let (route, query) = request.split_once('?').unwrap_or((&request, ""));
    let mut fields = body.clone();
    for (name, value) in query.split('&').filter_map(|parameter| parameter.split_once('=')) {
        fields[name] = serde_json::from_str(value).unwrap_or_else(|_| json!(value));
    }
    json!({ "route": route, "fields": fields })
}

/// True if a body has the fields that the API requires for its request.
fn is_complete(request: &str, body: &Value) -> bool {
    let document = pollux_http::openapi_document();
    let (method, path) = request.split('?').next().unwrap().split_once(' ').unwrap();
    let fits = |template: &str| {
        let mut parts = template.split('/').zip(path.split('/'));
        template.split('/').count() == path.split('/').count()
            && parts.all(|(expected, part)| expected == part || expected.starts_with('{'))
    };
    let routes = document["paths"].as_object().unwrap().iter().filter(|(template, _)| fits(template));
    let schemas = routes.filter_map(|(_, route)| {
        let reference = &route[method.to_lowercase()]["requestBody"]["content"]["application/json"]["schema"]["$ref"];
        document.pointer(reference.as_str()?.trim_start_matches('#'))
    });
    let mut required = schemas.filter_map(|schema| schema["required"].as_array()).flatten();
    required.all(|field| body.get(field.as_str().unwrap()).is_some())
}

/// Runs the command of a submission, and describes how it differs from the dialog.
fn compare(cluster: &TestCluster, proxy: &RecordingProxy, dir: &Path, submission: &Submission) -> Result<(), String> {
    let Submission { command, .. } = submission;
    let only_parses = OTHER_REQUESTS.contains(&submission.flow.as_str());
    // A command that asks for a confirmation gets it. A planned failover does not ask, and refuses one.
    let wrapper = if only_parses {
        r#"pollux() { command pollux "$@" --help; }"#
    } else {
        r#"pollux() { if [ "$2" != failover ] && command pollux "$@" --help | grep -q -e --yes; then set -- "$@" --yes; fi; command pollux "$@"; }"#
    };
    let script = format!("cd {}; export POLLUX_SOCKET={}; {wrapper}; {command}", dir.display(), proxy.socket.display());
    let output = cluster.host("n1").exec(&["bash", "-c", &script]).unwrap();
    let recorded: Vec<_> = proxy.recorded.try_iter().collect();

    let is_right = match (&submission.request, recorded.first()) {
        _ if submission.is_contradictory => true,
        _ if only_parses => output.code == Some(exit::OK),
        (Some(expected), Some((request, body))) => {
            is_complete(expected, &submission.body)
                && is_same("", &normalized(expected, &submission.body), &normalized(request, body))
        }
        (Some(_), None) => false,
        (None, _) => true,
    };
    if is_right { Ok(()) } else { Err(format!("{submission:?}\n  the command sent {recorded:?}\n  {}", output.stderr)) }
}

/// Gives the cluster one of each object in each state that has its own buttons.
fn populate(cluster: &TestCluster, dir: &Path) {
    let run = |line: &str| drop(cluster.run("n1", line).code(exit::OK));
    cluster.add_pools();
    for volume in ["data", "spare", "base", "gone", "old"] {
        cluster.create_volume(volume, "1M", &["n1", "n2"]);
    }
    cluster.create_volume_in("small", "root", "1M", &["n1"]);
    let _ = cluster.create_vm(
        "web",
        "n1",
        ADDRESS,
        &["--volume", "data", "--max-vcpus", "4", "--max-memory", "4G", "--iops", "900"],
    );
    run("vm protect web lockstep");
    let iso = dir.join("sample.iso");
    guest_image::grub_iso(&iso, "sample");
    run("vm create off --volume root --nic br0,vlan=5 --nic br0,model=e1000e --screen --no-start");
    run(&format!("vm insert off {}", iso.display()));
    run("snapshot create off monday");
    run("image add debian --volume base --yes");
    run("vm create lost --volume old --no-start");

    for name in ["vault", "unconfirmed"] {
        fs::create_dir(dir.join(name)).unwrap();
        run(&format!("repo add {name} {} --allow-unsafe-storage", dir.join(name).display()));
    }
    run("backup job create nightly --vms all --except off --to vault --at 02:00");
    run("backup create off --to vault");
    run("backup create lost --to vault");
    run("vm delete lost --volumes --yes");
    run("volume delete gone --yes");
    run("volume move spare --from n1:fast --to n3:fast --keep 1h --detach");
    run("user add bob --role viewer --tag shop --net br0");
    run("node drain n4 --detach");

    // The files that commands name in place of the secrets that the test types.
    fs::write(dir.join("recovery-key.txt"), "other").unwrap();
    fs::write(dir.join("credentials.txt"), "").unwrap();
    fs::write(dir.join("pollux.keyring"), "[client.pollux]\nkey = other\n").unwrap();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn every_button_makes_the_request_of_its_command() {
    let cluster = TestCluster::start(4);
    let pool = cluster.reflink_pool("n1");
    let dir = tempfile::tempdir().unwrap();
    populate(&cluster, dir.path());
    let proxy = RecordingProxy::start(dir.path(), cluster.host("n4").socket().unwrap());
    let browser = cluster.browser();
    browser.sign_in();

    let pages = "/ /vms /vms/web /vms/off /hosts/n1 /hosts/n4 /storage /volumes/data /volumes/spare /backups /backups/off \
                 /backups/lost /repositories/vault /recycle-bin /users";
    let mut commands = BTreeSet::new();
    let mut labels = BTreeSet::new();
    let mut differences = Vec::new();
    for page in pages.split_whitespace() {
        browser.open(page);
        browser.wait_for("!document.body.innerText.includes('Reading the repository')");
        let script = include_str!("web_ui_commands.js");
        let _ = browser.eval(&format!("void (\n{script}).then((results) => (window.results = results))"));
        browser.wait_for("window.results");
        let submissions: Vec<Submission> = serde_json::from_value(browser.eval("window.results")).unwrap();

        for submission in submissions.iter().filter(|submission| commands.insert(submission.command.clone())) {
            differences.extend(compare(&cluster, &proxy, dir.path(), submission).err());
            if submission.request.is_some() || OTHER_REQUESTS.contains(&submission.flow.as_str()) {
                labels.insert(submission.label.clone());
            }
        }
    }

    assert!(differences.is_empty(), "{}", differences.join("\n"));
    assert!(labels.len() >= 55, "some buttons were not reached, or sent nothing: {labels:?}");
    drop((browser, cluster));
    pool.wait_detached();
}

#[test]
fn a_request_with_another_value_is_a_difference() {
    assert!(is_same("", &json!({ "to": "n2" }), &json!({ "to": "n2", "force": false, "pools": [] })));
    assert!(!is_same("", &json!({ "to": "n2" }), &json!({ "to": "n2", "force": true })));
    assert!(!is_same("", &json!({ "limits": { "iops": 1 } }), &json!({ "limits": { "iops": 2 } })));
}

#[test]
fn a_request_without_a_required_field_is_incomplete() {
    assert!(is_complete("POST /v1/volumes", &json!({ "name": "data", "size_bytes": 512 })));
    assert!(!is_complete("POST /v1/volumes", &json!({ "name": "data" })));
}
