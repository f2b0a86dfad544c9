//! NBD interoperability with libnbd, QEMU and fio. Needs Debian's libnbd-bin, qemu-utils and fio.

use std::{fs, os::unix::fs::MetadataExt as _, process::Output};

use crate::fixture::*;
use pollux_disk::{IoEngineKind, Pool, Replica};
use serde_json::Value;
use tokio::{net::UnixListener, process::Command};
use tokio_util::sync::CancellationToken;

const SIZE: u64 = 64 * MIB;

async fn run_program(argv: &[&str]) -> Output {
    let (name, arguments) = argv.split_first().unwrap();
    let output = Command::new(name).args(arguments).kill_on_drop(true).output().await;
    output.unwrap_or_else(|error| panic!("{name} does not start ({error}); run deploy/packages"))
}

/// Runs a program that must succeed.
async fn run_ok(argv: &[&str]) -> String {
    let output = run_program(argv).await;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{argv:?}: {text}{}", String::from_utf8_lossy(&output.stderr));
    text
}

/// Serves a new replica to `test`, which gets the URI and the pool's directory.
fn with_server<F: Future<Output = ()>>(kind: IoEngineKind, test: impl FnOnce(String, std::path::PathBuf) -> F) {
    run(async {
        let dir = TestPool::new();
        let disk: Replica = dir.replica(SIZE, kind).await;
        let socket = dir.path("socket");
        let stop = CancellationToken::new();
        let uri = format!("nbd+unix:///web-0?socket={}", socket.display());
        let serving = serve_each(UnixListener::bind(&socket).unwrap(), disk, stop.clone());
        let test = async {
            test(uri, dir.directory.path().to_owned()).await;
            stop.cancel();
        };
        tokio::join!(test, serving);
    });
}

#[test]
fn nbdinfo_sees_what_is_offered() {
    with_server(IoEngineKind::Best, |uri, _| async move {
        let info: Value = serde_json::from_str(&run_ok(&["nbdinfo", "--json", &uri]).await).unwrap();
        assert_eq!(info["protocol"], "newstyle-fixed");
        assert_eq!(info["TLS"], false);
        assert_eq!(info["structured"], true);
        let export = &info["exports"][0];
        assert_eq!(export["export-size"], SIZE);
        for able in ["can_flush", "can_fua", "can_trim", "can_zero", "can_fast_zero", "can_df"] {
            assert_eq!(export[able], true, "{able}");
        }
        for unable in ["is_read_only", "can_multi_conn", "can_cache", "is_rotational"] {
            assert_eq!(export[unable], false, "{unable}");
        }
        assert_eq!(export["contexts"], serde_json::json!(["base:allocation"]));
        assert_eq!((&export["block_size_minimum"], &export["block_size_preferred"]), (&512.into(), &4096.into()));
        assert_eq!(export["block_size_maximum"], 32 << 20);

        let list: Value = serde_json::from_str(&run_ok(&["nbdinfo", "--list", "--json", &uri]).await).unwrap();
        assert_eq!(list["exports"][0]["export-name"], "web-0");
        let wrong = run_program(&["nbdinfo", &uri.replace("web-0", "other")]).await;
        assert!(!wrong.status.success(), "an export that is not there was found");
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn nbdcopy_round_trip_preserves_holes() {
    for kind in ENGINES {
        with_server(kind, |uri, dir| async move {
            // A quarter data, in pieces, the rest holes; and one block of zeros that is no hole.
            let image = dir.join("image");
            let back = dir.join("back");
            let mut bytes = vec![0; usize::try_from(SIZE).unwrap()];
            for piece in 0..16 {
                let at = piece * 4 * (1 << 20);
                bytes[at..at + (1 << 20)].copy_from_slice(&pattern(MIB, 200 + u8::try_from(piece).unwrap()));
            }
            fs::write(&image, &bytes).unwrap();
            let image = image.to_str().unwrap();
            let back = back.to_str().unwrap();

            run_ok(&["nbdcopy", "--flush", image, &uri]).await;
            run_ok(&["nbdcopy", &uri, back]).await;

            assert!(fs::read(back).unwrap() == bytes);
            let allocated = |path: &std::path::Path| fs::metadata(path).unwrap().blocks() * 512;
            assert!(allocated(&dir.join("v/data")) <= 16 * MIB + 65536, "zeros became data");
            let map: Value = serde_json::from_str(&run_ok(&["nbdinfo", "--map", "--json", &uri]).await).unwrap();
            let map = map.as_array().unwrap();
            assert_eq!(map.len(), 32, "{map:?}");
            let length = |extent: &Value| if extent["type"] == 0 { MIB } else { 3 * MIB };
            assert!(map.iter().all(|extent| extent["length"] == length(extent)));
            assert_eq!(map.iter().filter(|extent| extent["type"] == 3).count(), 16);
        });
    }
}

#[test]
fn qemu_reads_writes_zeroes_trims_and_flushes() {
    for kind in ENGINES {
        with_server(kind, |uri, _| async move {
            let commands = [
                "write -P 0xa5 0 1M",
                "write -f -P 0x5a 1M 64k",
                "write -z 512 8192",
                "write -z -u 2M 1M",
                "discard 512k 256k",
                "aio_write -P 7 8M 4k",
                "aio_write -P 8 9M 4k",
                "aio_flush",
                "flush",
                "read -P 0xa5 0 512",
                "read -P 0 512 8192",
                "read -P 0xa5 8704 496k",
                "read -P 0 512k 256k",
                "read -P 0x5a 1M 64k",
                "read -P 7 8M 4k",
                "read -P 8 9M 4k",
                "read -P 0 32M 32M",
            ];
            let mut argv = vec!["qemu-io", "-f", "raw"];
            argv.extend(commands.into_iter().flat_map(|command| ["-c", command]));
            argv.push(&uri);
            let output = run_ok(&argv).await;
            assert!(!output.contains("verification failed") && !output.to_lowercase().contains("error"), "{output}");
            let map = run_ok(&["qemu-img", "map", "--output=json", "-f", "raw", &uri]).await;
            let map: Value = serde_json::from_str(&map).unwrap();
            let holes = map.as_array().unwrap().iter().filter(|extent| extent["data"] == false);
            let holes: u64 = holes.map(|hole| hole["length"].as_u64().unwrap()).sum();
            assert!(holes > 60 * MIB, "{map}");
        });
    }
}

#[test]
fn qemu_gets_enospc_and_recovers() {
    with_tmpfs(4 * MIB, |path| {
        run(async {
            let pool = Pool::open(path).unwrap();
            pool.create("v", SIZE).unwrap();
            let disk = pool.open_replica("v", SIZE, IoEngineKind::Best).await.unwrap();
            let socket = path.join("socket");
            let stop = CancellationToken::new();
            let uri = format!("nbd+unix:///?socket={}", socket.display());
            let serving = serve_each(UnixListener::bind(&socket).unwrap(), disk, stop.clone());
            let test = async {
                let io = ["qemu-io", "-f", "raw", "-c", "write -P 1 0 2M", "-c", "write -P 2 2M 8M", "-c"];
                let output = run_program(&[&io[..], &["read -P 1 0 2M", &uri]].concat()).await;
                let output = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
                assert!(output.contains("write failed: No space left on device"), "{output}");
                assert!(output.contains("read 2097152/2097152") && !output.contains("verification"), "{output}");

                let again = ["qemu-io", "-f", "raw", "-c", "discard 2M 8M", "-c", "write -P 3 2M 1M", "-c"];
                run_ok(&[&again[..], &["read -P 3 2M 1M", &uri]].concat()).await;
                stop.cancel();
            };
            tokio::join!(test, serving);
        });
    });
}

#[test]
fn qemu_img_converts_into_a_volume_and_finds_it_equal() {
    with_server(IoEngineKind::Best, |uri, dir| async move {
        let raw = dir.join("raw");
        let cow = dir.join("cow");
        // Every other MiB.
        let bytes: Vec<u8> = (0..4).flat_map(|_| [pattern(MIB, 247), vec![0; 1 << 20]].concat()).collect();
        fs::write(&raw, bytes).unwrap();
        let raw = raw.to_str().unwrap();
        let cow = cow.to_str().unwrap();
        run_ok(&["qemu-img", "resize", "-q", "-f", "raw", raw, &SIZE.to_string()]).await;
        run_ok(&["qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, cow]).await;
        run_ok(&["qemu-img", "convert", "-n", "-f", "qcow2", "-O", "raw", cow, &uri]).await;
        // One client at a time, so that the comparison is with the file.
        run_ok(&["qemu-img", "compare", "-f", "qcow2", "-F", "raw", cow, &uri]).await;
        assert!(fs::metadata(dir.join("v/data")).unwrap().blocks() * 512 <= 5 * MIB);
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn fio_finds_everything_it_wrote() {
    for kind in ENGINES {
        with_server(kind, |uri, _| async move {
            let uri = format!("--uri={uri}");
            let common = ["fio", "--name=verify", "--ioengine=nbd", &uri, "--iodepth=16", "--output-format=terse"];
            let verify = ["--verify=crc32c", "--verify_fatal=1", "--verify_state_save=0", "--randrepeat=1"];
            for workload in [
                &["--size=16M", "--rw=randwrite", "--bs=4k", "--fsync=64", "--verify_backlog=256"][..],
                &["--size=32M", "--rw=randwrite", "--bsrange=512-256k", "--bs_unaligned=0", "--blockalign=512"],
                &["--size=64M", "--rw=write", "--bs=1M"],
            ] {
                run_ok(&[&common[..], &verify, workload].concat()).await;
            }
        });
    }
}
