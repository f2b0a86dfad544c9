//! An NFS server as far as fencing depends on it, and its clients.
//!
//! The server has one session for each name of a client. It checks a write's session on arrival, and carries it out
//! later. A new session waits for the writes of the old one that have passed the check.

use std::{cell::RefCell, collections::BTreeMap, fmt, rc::Rc};

use pollux_gateway::{GatewayClaim, SessionStorage, SessionTakeoverError, take_over_session};
use pollux_wire::id::NodeId;

use super::{
    GatewayMilestone, GatewayNegativeControl,
    oracle::{BLOCKS, Oracle, Rank},
    storage_model::{REQUESTS_MAX, StorageModel, WorkerLife, next_request},
};
use crate::SeededSimRng;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Session {
    /// The name of its client: the same on all hosts, unless that is the defect.
    owner: Option<NodeId>,
    number: u64,
}

/// The server has ended the session.
struct BadSession;

struct Write {
    session: Session,
    rank: Rank,
    block: usize,
    /// It has passed the check of its session.
    is_in_progress: bool,
}

pub(super) struct NfsModel {
    oracle: Oracle,
    sessions: BTreeMap<Option<NodeId>, Session>,
    sessions_created: u64,
    claim: Option<GatewayClaim>,
    writes: Vec<Write>,
}

struct ModelClient {
    server: Rc<RefCell<NfsModel>>,
    claim: GatewayClaim,
}

impl StorageModel for NfsModel {
    fn new(oracle: Oracle) -> Self {
        Self { oracle, sessions: BTreeMap::new(), sessions_created: 0, claim: None, writes: Vec::new() }
    }

    fn oracle(&mut self) -> &mut Oracle {
        &mut self.oracle
    }

    fn start_worker(server: Rc<RefCell<Self>>, claim: GatewayClaim, rng: SeededSimRng) -> WorkerLife {
        Box::pin(async move {
            let _ = ModelClient { server, claim }.live(rng).await;
        })
    }

    /// The server restarts.
    fn change(&mut self, _rng: &mut SeededSimRng) {
        self.oracle.log(&"the server", format_args!("restarts"));
        self.sessions.clear();
        self.writes.retain(|write| !write.is_in_progress);
    }

    fn deliver_some_write(&mut self, rng: &mut SeededSimRng) {
        if !self.writes.is_empty() {
            self.advance_write(rng.index(self.writes.len()));
        }
    }
}

impl NfsModel {
    fn check(&self, session: Session) -> Result<(), BadSession> {
        if self.sessions.get(&session.owner) == Some(&session) { Ok(()) } else { Err(BadSession) }
    }

    fn advance_write(&mut self, index: usize) {
        let write = self.writes.swap_remove(index);
        if write.is_in_progress {
            self.oracle.on_write(&write.session, write.rank, write.block);
        } else if self.check(write.session).is_ok() {
            self.writes.push(Write { is_in_progress: true, ..write });
        } else {
            self.oracle.reach(GatewayMilestone::LateWriteRefused);
        }
    }

    fn replace_session(&mut self, claim: GatewayClaim) -> Session {
        let owner = self.oracle.has(GatewayNegativeControl::ClientNamePerHost).then_some(claim.node);
        let is_awaited = |write: &Write| write.is_in_progress && write.session.owner == owner;
        if !self.oracle.has(GatewayNegativeControl::ServerDoesNotWait) {
            while let Some(index) = self.writes.iter().position(is_awaited) {
                self.advance_write(index);
            }
        }

        self.sessions_created += 1;
        let session = Session { owner, number: self.sessions_created };
        self.sessions.insert(owner, session);
        self.oracle.log(&session, format_args!("begins for {claim}"));
        session
    }

    fn on_takeover(&mut self, session: Session, claim: GatewayClaim) -> Rank {
        if let Some(newer) = self.oracle.last_gateway.filter(|last| last.generation > claim.generation) {
            self.oracle.report_violation(format!("{claim} has replaced the newer gateway {newer} (rule 39)"));
        }
        self.oracle.on_takeover(&session, claim)
    }
}

impl ModelClient {
    async fn live(self, mut rng: SeededSimRng) -> Result<(), BadSession> {
        let session = match take_over_session(&self, self.claim).await {
            Ok(session) => session,
            Err(SessionTakeoverError::Storage(refusal)) => return Err(refusal),
            Err(SessionTakeoverError::Superseded(_)) => {
                self.server.borrow_mut().oracle.reach(GatewayMilestone::Superseded);
                return Ok(());
            }
        };
        let rank = self.server.borrow_mut().on_takeover(session, self.claim);

        for _ in 0..rng.below(REQUESTS_MAX) {
            let block = rng.index(BLOCKS);
            let mut server = next_request(&self.server).await;
            if rng.chance(500) {
                server.writes.push(Write { session, rank, block, is_in_progress: false });
            } else {
                server.check(session)?;
                server.oracle.on_read(&session, rank, block);
            }
        }
        Ok(())
    }
}

impl SessionStorage for ModelClient {
    type Session = Session;
    type Error = BadSession;

    async fn peek_claim(&self) -> Option<GatewayClaim> {
        next_request(&self.server).await.claim
    }

    async fn replace_session(&self) -> Result<Session, BadSession> {
        Ok(next_request(&self.server).await.replace_session(self.claim))
    }

    async fn read_claim(&self, session: &mut Session) -> Result<Option<GatewayClaim>, BadSession> {
        let server = next_request(&self.server).await;
        server.check(*session)?;
        Ok(server.claim.filter(|_| !server.oracle.has(GatewayNegativeControl::ClaimOnlyPeeked)))
    }

    async fn write_claim(&self, session: &mut Session, claim: GatewayClaim) -> Result<(), BadSession> {
        let mut server = next_request(&self.server).await;
        server.check(*session)?;
        server.claim = Some(claim);
        Ok(())
    }
}

impl fmt::Display for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "session-{}", self.number)
    }
}
