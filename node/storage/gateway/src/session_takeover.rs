//! Takes a replica over on storage that keeps one session for it, as an NFS server does (ADR 0081).
//!
//! ```text
//!   peek at the claim --> replace the session --> read the claim --> write its own
//!     '--> it is newer: give up,                    '--> it is newer: give up. The newer gateway
//!          and disturb nobody                            has been interrupted, and takes over again
//! ```
//!
//! All requests after the first belong to the session, so they fail once another gateway has replaced it. Therefore a
//! gateway may hang between any two steps, and nobody can change the claim between its read and its write.

use crate::record::GatewayClaim;

/// One host's view of one replica.
#[expect(async_fn_in_trait, reason = "the futures of each implementation are known where it is used")]
pub trait SessionStorage {
    /// The means of all further requests.
    type Session;
    /// The storage has refused a request, or its outcome is unknown.
    type Error;

    /// The stored claim, as far as it can be read without the replica's session. It may be outdated at once.
    async fn peek_claim(&self) -> Option<GatewayClaim>;

    /// Begins a session. Once this returns, no request of an earlier one takes effect.
    async fn replace_session(&self) -> Result<Self::Session, Self::Error>;

    /// `None`: the replica has never had a gateway.
    async fn read_claim(&self, session: &mut Self::Session) -> Result<Option<GatewayClaim>, Self::Error>;

    /// Stores a claim durably.
    async fn write_claim(&self, session: &mut Self::Session, claim: GatewayClaim) -> Result<(), Self::Error>;
}

/// The host must not use the replica.
#[derive(Debug, thiserror::Error)]
pub enum SessionTakeoverError<E> {
    /// This claim will never succeed.
    #[error("{0} has become its gateway")]
    Superseded(GatewayClaim),
    /// The host may try again.
    #[error(transparent)]
    Storage(#[from] E),
}

/// Makes this host the replica's gateway, for as long as the returned session lasts.
///
/// # Errors
/// See [`SessionTakeoverError`].
pub async fn take_over_session<S: SessionStorage>(
    storage: &S,
    claim: GatewayClaim,
) -> Result<S::Session, SessionTakeoverError<S::Error>> {
    let check = |stored: Option<GatewayClaim>| match stored {
        Some(stored) if !claim.may_follow(stored) => Err(SessionTakeoverError::Superseded(stored)),
        Some(_) | None => Ok(()),
    };

    // Safety does not depend on this. It keeps a host that wakes from a hang from interrupting its successor.
    check(storage.peek_claim().await)?;
    let mut session = storage.replace_session().await?;
    check(storage.read_claim(&mut session).await?)?;
    storage.write_claim(&mut session, claim).await?;
    Ok(session)
}
