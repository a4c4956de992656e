//! The move of this datacenter from Consul: the state that the services and the leader share.
//!
//! Keys and sessions have one owner at every moment: Consul until the log has the takeover, and
//! this datacenter from then on. `rpc::moving` forwards calls, `leader::moving` mirrors the catalog
//! and takes over, and `store::moving` applies their commands. No acknowledged write is lost,
//! because of three rules:
//!
//! 1. A write is forwarded while it shares [`Mover::gate`], and the leader enters the phase
//!    `Holding` only while it has the gate alone.
//! 2. A forwarded write is acknowledged only if this server still leads after Consul's response,
//!    and `Holding` has not begun. So any leader's last copy is read after that write.
//! 3. The store accepts the takeover only in `Holding`, and writes resume only after the log has
//!    left that phase. So a takeover whose outcome was unknown cannot follow a later write.

pub(crate) mod copies;
pub(crate) mod late;

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::consul::{Connect, ConsulServers, MIRRORED_SERF_HEALTH};
use causeway_proto::member::{Member, MemberStatus, Members, tag};
use causeway_proto::moving::{Machine, Source};
use causeway_proto::rejection::Reason;
use causeway_proto::session::Session;
use parking_lot::Mutex;
use tokio::sync::{RwLock, watch};
use tonic::Status;

use crate::store::{SERF_CHECK, State};

/// The results of the leader's work, for `move status`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    /// The start of the last comparison after which both catalogs agreed.
    pub(crate) mirrored_at: Option<Instant>,
    /// The start of the first of the reads of Consul's catalog that have failed in a row.
    pub(crate) cut_since: Option<Instant>,
    /// The error of the last comparison.
    pub(crate) error: String,
    pub(crate) consul_members: Vec<Machine>,
    pub(crate) obstacles: Vec<String>,
    /// Since when writes are held. A takeover is visible shortly before they resume.
    pub(crate) holding_since: Option<Instant>,
    /// The time for which writes were held.
    pub(crate) held: Option<Duration>,

    /// The warnings of the last comparison of the copies, and what it was made for.
    pub(crate) copies: Option<(copies::Basis, Vec<String>)>,

    /// The signs that Consul was used after the takeover.
    pub(crate) late_uses: Vec<String>,
    /// Consul's data at the takeover, if this leader made it.
    pub(crate) baseline: Option<Arc<late::Baseline>>,
}

/// A server's part in a move.
#[derive(Default)]
pub(crate) struct Mover {
    /// `None`: this server cannot talk to Consul, as in simulations.
    connect: Option<Connect>,
    members: Option<watch::Receiver<Members>>,
    client: Mutex<Option<(Source, Arc<dyn ConsulServers>)>>,
    /// Shared by the writes that are on their way to Consul.
    pub(crate) gate: RwLock<()>,
    pub(crate) progress: Mutex<Progress>,
}

impl Mover {
    pub(crate) fn new(connect: Option<Connect>, members: watch::Receiver<Members>) -> Self {
        Self {
            connect,
            members: Some(members),
            ..Self::default()
        }
    }

    /// Creates a client for a source.
    pub(crate) fn connect(
        &self,
        state: &State,
        source: &Source,
    ) -> Result<Arc<dyn ConsulServers>, Status> {
        let missing = || Reason::Refused.status("this server cannot connect to Consul");
        self.connect.ok_or_else(missing)?(state.datacenter(), source)
    }

    /// The client for the source in this state.
    pub(crate) fn consul(&self, state: &State) -> Result<Arc<dyn ConsulServers>, Status> {
        let source = state.moving().and_then(|it| it.source.as_ref());
        let missing = if state.is_moving() { RESTORED } else { NO_MOVE };
        let source = source.ok_or_else(|| Reason::Refused.status(missing))?;
        let mut client = self.client.lock();
        if let Some((_, consul)) = client
            .as_ref()
            .filter(|(connected_to, _)| connected_to == source)
        {
            return Ok(Arc::clone(consul));
        }
        let consul = self.connect(state, source)?;
        *client = Some((source.clone(), Arc::clone(&consul)));
        Ok(consul)
    }

    /// The members of this datacenter that have neither left nor gone back to Consul. Gateways
    /// count as servers: they have no Consul agent to go back to.
    pub(crate) fn machines(&self, state: &State) -> Vec<Machine> {
        let members = self.members.as_ref().map(|it| it.borrow().clone());
        let is_back = |member: &Member| {
            !member.is_alive() && state.node(&member.name).is_none_or(|row| row.is_mirrored())
        };
        members
            .unwrap_or_default()
            .iter()
            .filter(|member| member.status != MemberStatus::Left && !is_back(member))
            .map(|member| Machine {
                name: member.name.clone(),
                runs_consul: false,
                is_server: member.is_server() || member.tags.contains_key(tag::GATEWAY),
                status: member.status.as_str().to_owned(),
            })
            .collect()
    }
}

/// The error for a call that needs a move.
pub(crate) const NO_MOVE: &str = "no move from Consul is in progress; see `causeway move start`";

/// The error for a move without a source.
const RESTORED: &str = "the move from Consul was restored from a snapshot, which has no addresses \
                        or credentials for Consul; repeat `causeway move start`";

/// Gives a session of Consul the check that its client asked for.
pub(crate) fn unmirror_checks(session: &mut Session) {
    rename_check(session, MIRRORED_SERF_HEALTH, SERF_CHECK);
}

/// Makes a session depend on the check that its node has in Consul.
pub(crate) fn mirror_checks(session: &mut Session) {
    rename_check(session, SERF_CHECK, MIRRORED_SERF_HEALTH);
}

fn rename_check(session: &mut Session, from: &str, to: &str) {
    for check in session.node_checks.iter_mut().filter(|id| *id == from) {
        to.clone_into(check);
    }
}

/// Lists the first few of these names.
pub(crate) fn some_of<'a>(names: impl IntoIterator<Item = &'a str>) -> Option<String> {
    const SHOWN: usize = 10;
    let mut names = names.into_iter();
    let shown = names.by_ref().take(SHOWN).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 if shown.is_empty() => None,
        0 => Some(shown),
        more => Some(format!("{shown} and {more} more")),
    }
}
