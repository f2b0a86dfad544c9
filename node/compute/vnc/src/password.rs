//! VNC authentication (RFC 6143, 7.2.2) in front of a screen that has none. It is weak, and fit only for loopback.

use std::{fmt, io};

use des::{
    Des,
    cipher::{BlockCipherEncrypt as _, KeyInit as _},
};
use rand::{RngExt as _, distr::Alphanumeric};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::rfb::{NO_SECURITY, VERSION};

const VNC_AUTHENTICATION: u8 = 2;

/// Eight letters and digits: VNC uses no more.
#[derive(Clone, Copy)]
pub struct VncPassword([u8; 8]);

impl VncPassword {
    /// Draws a new password.
    #[must_use]
    pub fn random() -> Self {
        Self(std::array::from_fn(|_| rand::rng().sample(Alphanumeric)))
    }

    fn response(self, mut challenge: [u8; 16]) -> [u8; 16] {
        // Every implementation mirrors the bits of the key, though the RFC does not say so.
        let cipher = Des::new(&self.0.map(u8::reverse_bits).into());
        let (blocks, _) = challenge.as_chunks_mut::<8>();
        for block in blocks {
            cipher.encrypt_block(block.into());
        }
        challenge
    }

    /// Does the handshake with a new viewer, up to its `ClientInit`.
    ///
    /// # Errors
    /// The viewer leaves, or does not know the password.
    pub async fn check(self, viewer: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
        let mut version = [0; 12];
        let mut response = [0; 16];
        let challenge = rand::random();
        viewer.write_all(VERSION).await?;
        viewer.read_exact(&mut version).await?;

        // From RFB 3.7 on the viewer chooses from a list of security types. Before, the server names one.
        if [VERSION, b"RFB 003.007\n"].contains(&&version) {
            viewer.write_all(&[1, VNC_AUTHENTICATION]).await?;
            viewer.read_u8().await?;
        } else {
            viewer.write_u32(VNC_AUTHENTICATION.into()).await?;
        }

        let expected = self.response(challenge);
        viewer.write_all(&challenge).await?;
        viewer.read_exact(&mut response).await?;

        let is_wrong = response != expected;
        viewer.write_u32(is_wrong.into()).await?;
        if !is_wrong {
            return Ok(());
        }
        // Only RFB 3.8 gives a reason, after its length.
        if version == *VERSION {
            viewer.write_all(b"\0\0\0\x0ewrong password").await?;
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, "wrong password"))
    }
}

impl fmt::Display for VncPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.escape_ascii().fmt(f)
    }
}

/// Brings a new connection to a [`VncRelay`](crate::VncRelay) as far as [`VncPassword::check`] brings the viewer.
///
/// # Errors
/// The connection ends.
pub async fn skip_security(screen: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
    screen.write_all(&[&VERSION[..], &[NO_SECURITY]].concat()).await?;
    screen.flush().await?;
    // Its version, its one security type, and the result.
    screen.read_exact(&mut [0; 12 + 2 + 4]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_response_is_des_with_a_mirrored_key() {
        // The example of FIPS 81, appendix B.
        let password = VncPassword(0x0123_4567_89ab_cdef_u64.to_be_bytes().map(u8::reverse_bits));
        let response = password.response(*b"Now is the time ");
        assert_eq!(u128::from_be_bytes(response), 0x3fa4_0e8a_984d_4815_6a27_1787_ab88_83f9);
    }

    #[tokio::test]
    async fn old_and_new_viewers_get_in_with_the_password_only() {
        let right = VncPassword::random();
        for (hello, greeting) in [(&b"RFB 003.003\n"[..], 16), (b"RFB 003.008\n\x02", 14)] {
            for (typed, result) in [(right, 0), (VncPassword(*b"--------"), 1)] {
                let (mut viewer, mut server) = tokio::io::duplex(64);
                let mut checks = tokio::task::JoinSet::new();
                checks.spawn(async move { right.check(&mut server).await });
                let mut received = vec![0; greeting + 16];
                viewer.write_all(hello).await.unwrap();
                viewer.read_exact(&mut received).await.unwrap();
                viewer.write_all(&typed.response(*received.last_chunk().unwrap())).await.unwrap();
                assert_eq!(viewer.read_u32().await.unwrap(), result);
                assert_eq!(checks.join_all().await[0].is_ok(), result == 0);
            }
        }
    }
}
