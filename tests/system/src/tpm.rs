//! Commands for a guest's TPM, which keeps one value for the tests. `tests/releases/make` writes the same index.

use std::time::Duration;

use crate::TestGuestClient;

/// Longest wait for a command in the guest.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// The owner, an index of its storage, and the session of the owner's empty password (TPM 2.0, part 3, section 31).
const OWNER: &str = "40000001";
const INDEX: &str = "01000001";
const SESSION: &str = "00000009 40000009 0000 00 0000";

/// Sends the TPM a command, without its tag and length. Returns the response from its code on. Both are in hexadecimal.
fn send(guest: &TestGuestClient, command: &str) -> String {
    let command = command.replace(' ', "");
    let packet = format!("8002{:08x}{command}", 6 + command.len() / 2);
    let line = format!(
        "echo {packet} | busybox xxd -r -p > /command && exec 3<> /dev/tpm0 && busybox dd if=/command bs=4096 2> /dev/null >&3 && \
         busybox dd bs=4096 count=1 2> /dev/null <&3 | busybox xxd -p"
    );
    let ran = guest.run(&line, COMMAND_TIMEOUT);
    assert!(ran.code == 0 && ran.output.len() >= 20, "{}", ran.output);
    ran.output[12..].trim().to_owned()
}

/// Defines the index: four bytes that the owner reads and writes.
pub fn define(guest: &TestGuestClient) {
    send(guest, &format!("0000012a {OWNER} {SESSION} 0000 000e {INDEX} 000b 02020002 0000 0004"));
}

/// Writes the value.
///
/// # Panics
/// If the TPM refuses.
pub fn write(guest: &TestGuestClient, value: u32) {
    let response = send(guest, &format!("00000137 {OWNER} {INDEX} {SESSION} 0004 {value:08x} 0000"));
    assert!(response.starts_with("00000000"), "{response}");
}

/// Reads the value; `None` if there is none.
///
/// # Panics
/// If the response is malformed.
#[must_use]
pub fn read(guest: &TestGuestClient) -> Option<u32> {
    let response = send(guest, &format!("0000014e {OWNER} {INDEX} {SESSION} 0004 0000"));
    response.starts_with("00000000").then(|| u32::from_str_radix(&response[20..28], 16).expect("it is hexadecimal"))
}

/// Extends the register that [`measurement`] reads.
pub fn extend(guest: &TestGuestClient) {
    send(guest, &format!("00000182 00000010 {SESSION} 00000001 000b {}", "5a".repeat(32)));
}

/// A register that a reset clears.
#[must_use]
pub fn measurement(guest: &TestGuestClient) -> String {
    guest.run("busybox cat /sys/class/tpm/tpm0/pcr-sha256/16", COMMAND_TIMEOUT).output
}
