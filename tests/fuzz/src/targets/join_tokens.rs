//! Join tokens, as text or as raw fields. The checksum is constant so that the code behind it is reached.

use std::str;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use pollux_wire::join_token::JoinTokenFields;

fn digest(_: &[u8]) -> [u8; 32] {
    [0; 32]
}

fn read(text: &str) {
    if let Ok(token) = JoinTokenFields::read(text, digest) {
        assert_eq!(token.check(), Ok(()));
        assert_eq!(token.write(digest).expect("it was as long before"), text.trim());
    }
}

pub(crate) fn run(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    if kind % 2 == 0 {
        if let Ok(text) = str::from_utf8(bytes) {
            read(text);
        }
    } else {
        read(&format!("pollux1.{}", URL_SAFE_NO_PAD.encode([bytes, &[0; 4]].concat())));
    }
}
