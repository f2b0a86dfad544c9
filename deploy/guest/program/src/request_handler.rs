//! Request handling for the counter, the register and the workloads, independent of sockets.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use crate::{
    disk_workload::DiskWorkload,
    memory_workload::{DirtyMemoryWorkload, PageFill},
    power::TestGuestPowerAction,
    shell,
    traffic_generator::{self, TrafficFloodKind},
};

/// Keys the register holds at most.
const KEYS_MAX: usize = 65_536;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TestGuestResponse {
    Line(String),
    /// `OK`, and then this.
    Power(TestGuestPowerAction),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TestGuestCommandAllowlist {
    Everything,
    /// Those that a ledger needs, and none that does something to the machine or its network.
    Ledger,
}

impl TestGuestCommandAllowlist {
    fn allows(self, line: &str) -> bool {
        let word = line.split_ascii_whitespace().next();
        self == Self::Everything || matches!(word, Some("PING" | "HELLO" | "INC" | "GET" | "PUT"))
    }
}

/// The state behind the line protocol, one per boot.
pub(crate) struct TestGuestService {
    boot: u64,
    remote: TestGuestCommandAllowlist,
    last_request: Mutex<Instant>,
    counter: AtomicU64,
    register: Mutex<TestGuestKeyValueStore>,
    memory: DirtyMemoryWorkload,
    disk: DiskWorkload,
}

#[derive(Default)]
struct TestGuestKeyValueStore {
    version: u64,
    values: BTreeMap<String, String>,
}

impl TestGuestService {
    pub(crate) fn new(boot: u64, remote: TestGuestCommandAllowlist) -> Self {
        Self {
            boot,
            remote,
            last_request: Mutex::new(Instant::now()),
            counter: AtomicU64::new(0),
            register: Mutex::default(),
            memory: DirtyMemoryWorkload::default(),
            disk: DiskWorkload::default(),
        }
    }

    /// Time since the last request, or else since the boot.
    pub(crate) fn idle(&self) -> Duration {
        self.last_request.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }

    pub(crate) fn memory(&self) -> &DirtyMemoryWorkload {
        &self.memory
    }

    /// Executes one request and returns the response.
    pub(crate) fn handle(&self, line: &str) -> TestGuestResponse {
        *self.last_request.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        self.execute(line).unwrap_or_else(|reason| TestGuestResponse::Line(format!("ERR {reason}")))
    }

    fn execute(&self, line: &str) -> Result<TestGuestResponse, String> {
        if !self.remote.allows(line) {
            return Err("this guest only keeps a ledger".to_owned());
        }
        // Pass its whitespace to the shell unchanged.
        if let Some(command) = line.strip_prefix("RUN ") {
            return shell::run(command).map(TestGuestResponse::Line);
        }
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        let result = match words.as_slice() {
            ["PING"] => Ok("PONG".to_owned()),
            ["HELLO"] => Ok(format!("boot {:016x} counter {}", self.boot, self.counter.load(Ordering::SeqCst))),
            ["INC"] => Ok((self.counter.fetch_add(1, Ordering::SeqCst) + 1).to_string()),
            ["GET"] => Ok(self.counter.load(Ordering::SeqCst).to_string()),
            ["GET", key] => self.register().values.get(*key).cloned().ok_or_else(|| "no such key".to_owned()),
            ["PUT", key, value] => self.put(key, value),
            ["FILL", size, "random"] => self.memory.fill(number(size)?, PageFill::Random).map(pages),
            ["FILL", size, "text"] => self.memory.fill(number(size)?, PageFill::Text).map(pages),
            ["FILL", _, other] => Err(format!("contents are random or text, not {other}")),
            ["DIRTY", size, rate] => self.memory.dirty(number(size)?, number(rate)?).map(pages),
            ["FLOOD", kind, to, bytes, seconds] => flood(kind, to, bytes, seconds),
            ["NET"] => traffic_generator::counters().map(|[a, b, c, d]| format!("OK {a} {b} {c} {d}")),
            ["TIME"] => Ok(format!("OK {}", crate::qemu_guest_agent::now().as_millis())),
            ["CHECK"] => self.memory.check().map(pages),
            ["DISK", device, blocks, rate] => self.disk.start(device, number(blocks)?, number(rate)? as u64),
            ["DISK"] => self.disk.report(),
            ["DISKHURRY", ms] => self.disk.burst(Duration::from_millis(number(ms)? as u64)),
            ["DISKCHECK"] => self.disk.check(),
            ["DISKFLUSH"] => self.disk.flush_sum(),
            ["DISKFLUSH", "each"] => self.disk.flush_each(),
            ["DISKADOPT", device, blocks] => self.disk.adopt(device, number(blocks)?),
            ["DISKBENCH", device, kind @ ("read" | "write"), bytes, depth, ms] => {
                let time = Duration::from_millis(number(ms)? as u64);
                let requests =
                    crate::disk_benchmark::run(device, *kind == "write", number(bytes)?, number(depth)?, time);
                requests.map(|requests| format!("OK {requests}"))
            }
            ["POWEROFF"] => return Ok(TestGuestResponse::Power(TestGuestPowerAction::Off)),
            ["REBOOT"] => return Ok(TestGuestResponse::Power(TestGuestPowerAction::Reboot)),
            ["PANIC"] => return Ok(TestGuestResponse::Power(TestGuestPowerAction::Panic)),
            _ => Err("not a request; see the documentation of pollux-guest".to_owned()),
        };
        result.map(TestGuestResponse::Line)
    }

    fn put(&self, key: &str, value: &str) -> Result<String, String> {
        let mut register = self.register();
        if register.values.len() >= KEYS_MAX && !register.values.contains_key(key) {
            return Err(format!("the register holds {KEYS_MAX} keys and is full"));
        }
        if value == "ERR" {
            return Err("this value would read like an error".to_owned());
        }
        register.values.insert(key.to_owned(), value.to_owned());
        register.version += 1;
        Ok(format!("OK {}", register.version))
    }

    fn register(&self) -> MutexGuard<'_, TestGuestKeyValueStore> {
        // No code panics with the lock held, so poisoned state is still consistent.
        self.register.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn flood(kind: &str, to: &str, bytes: &str, seconds: &str) -> Result<String, String> {
    let kind = match kind {
        "udp" => TrafficFloodKind::Datagrams,
        "tcp" => TrafficFloodKind::Stream,
        other => return Err(format!("a flood is udp or tcp, not {other}")),
    };
    traffic_generator::flood(kind, to, number(bytes)?, number(seconds)?).map(|writes| format!("OK {writes}"))
}

fn number(word: &str) -> Result<usize, String> {
    word.parse().map_err(|_| format!("{word} is not a number"))
}

fn pages(count: usize) -> String {
    format!("OK {count}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(service: &TestGuestService, request: &str) -> String {
        match service.handle(request) {
            TestGuestResponse::Line(line) => line,
            TestGuestResponse::Power(action) => panic!("{request} would have done {action:?}"),
        }
    }

    #[test]
    fn counter_increments_and_appears_in_hello() {
        let service = TestGuestService::new(0xabc, TestGuestCommandAllowlist::Everything);
        assert_eq!(line(&service, "PING"), "PONG");
        assert_eq!(line(&service, "HELLO"), "boot 0000000000000abc counter 0");
        assert_eq!(line(&service, "INC"), "1");
        assert_eq!(line(&service, "INC"), "2");
        assert_eq!(line(&service, "GET"), "2");
        assert_eq!(line(&service, "HELLO\r"), "boot 0000000000000abc counter 2");
    }

    #[test]
    fn register_returns_the_last_value() {
        let service = TestGuestService::new(1, TestGuestCommandAllowlist::Everything);
        assert_eq!(line(&service, "GET a"), "ERR no such key");
        assert_eq!(line(&service, "PUT a one"), "OK 1");
        assert_eq!(line(&service, "PUT b two"), "OK 2");
        assert_eq!(line(&service, "PUT a three"), "OK 3");
        assert_eq!(line(&service, "GET a"), "three");
        assert_eq!(line(&service, "GET b"), "two");
    }

    #[test]
    fn the_register_is_bounded_but_known_keys_stay_writable() {
        let service = TestGuestService::new(1, TestGuestCommandAllowlist::Everything);
        for key in 0..KEYS_MAX {
            line(&service, &format!("PUT k{key} v"));
        }
        assert!(line(&service, "PUT another v").starts_with("ERR "));
        assert!(line(&service, "PUT k0 w").starts_with("OK "));
    }

    #[test]
    fn run_preserves_command_whitespace() {
        let service = TestGuestService::new(1, TestGuestCommandAllowlist::Everything);
        assert_eq!(line(&service, "RUN printf '%s' 'a  b'"), "EXIT 0 a  b");
        assert!(line(&service, "RUN").starts_with("ERR "));
    }

    #[test]
    fn parses_power_requests_and_refuses_invalid_ones() {
        let service = TestGuestService::new(1, TestGuestCommandAllowlist::Everything);
        assert_eq!(service.handle("POWEROFF"), TestGuestResponse::Power(TestGuestPowerAction::Off));
        assert_eq!(service.handle("REBOOT"), TestGuestResponse::Power(TestGuestPowerAction::Reboot));
        assert_eq!(service.handle("PANIC"), TestGuestResponse::Power(TestGuestPowerAction::Panic));
        for nonsense in
            ["", "POWEROFF now", "inc", "PUT a", "PUT a ERR", "DIRTY 1", "DIRTY x 1", "FILL 1 water", "FLOOD ip x 1 1"]
        {
            assert!(line(&service, nonsense).starts_with("ERR "), "{nonsense}");
        }
    }

    #[test]
    fn a_guest_that_only_keeps_a_ledger_does_nothing_else() {
        let service = TestGuestService::new(1, TestGuestCommandAllowlist::Ledger);
        assert_eq!((line(&service, "INC"), line(&service, "GET")), ("1".to_owned(), "1".to_owned()));
        assert_eq!((line(&service, "PUT k v"), line(&service, "GET k")), ("OK 1".to_owned(), "v".to_owned()));
        for request in ["RUN true", " RUN true", "POWEROFF", "PANIC", "FILL 1 random", "DISK"] {
            assert!(line(&service, request).starts_with("ERR "), "{request}");
        }
        // The test's own socket, should this be carried out.
        let target = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
        let flood = format!("FLOOD udp {} 9 1", target.local_addr().expect("an address"));
        assert!(line(&service, &flood).starts_with("ERR "));
        target.set_nonblocking(true).expect("set");
        assert!(target.recv(&mut [0; 16]).is_err(), "it was carried out");
    }
}
