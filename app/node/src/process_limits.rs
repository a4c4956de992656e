//! Limits of the operating system for this process: open files, core dumps.

use causeway_config::plan::Plan;

/// Maximum number of open files to request: programs started by checks inherit the limit, and some
/// close every number up to it.
const MAX_OPEN_FILES: u64 = 65_536;

/// The open files that each part of a node may use. They leave an eighth for DNS, gossip and the
/// disk.
pub(crate) struct FileShares {
    /// The connections of a listener of HTTP or RPC.
    listener: usize,
    /// The connections to and from other datacenters, and the sockets of virtual addresses.
    pub(crate) tunnel: usize,
}

impl FileShares {
    pub(crate) fn of(plan: &Plan) -> Self {
        // A client agent serves no RPC, and each of its watches may need a file of both shares.
        let serves_rpc = plan.server || plan.gateway.is_some();
        let sixteenths = if serves_rpc { [4, 6] } else { [7, 7] };
        let [listener, tunnel] = sixteenths.map(|share| open_files() / 16 * share);
        Self { listener, tunnel }
    }

    /// The connections of a listener that has this upper bound.
    pub(crate) fn connections(&self, max: usize) -> usize {
        self.listener.clamp(64, max)
    }
}

/// The allowed number of open files. First raises the soft limit as far as permitted (systemd
/// starts services with 1024 and permits more).
fn open_files() -> usize {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let found = getrlimit(Resource::Nofile);
    let desired = found
        .maximum
        .map_or(MAX_OPEN_FILES, |maximum| maximum.min(MAX_OPEN_FILES));
    let mut files = found.current.unwrap_or(MAX_OPEN_FILES);
    if files < desired
        && setrlimit(
            Resource::Nofile,
            Rlimit {
                current: Some(desired),
                ..found
            },
        )
        .is_ok()
    {
        files = desired;
    }
    usize::try_from(files).unwrap_or(usize::MAX)
}

/// Disables core dumps, which would expose tokens and keys. To get one, raise the limit:
/// `prlimit --core=unlimited --pid PID`. The limit is one byte, since dumps to a pipe ignore a
/// limit of 0 (core(5)).
pub fn disable_core_dumps() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let found = getrlimit(Resource::Core);
    // Fails only if the limit is already lower.
    let _ = setrlimit(
        Resource::Core,
        Rlimit {
            current: Some(found.maximum.map_or(1, |max| max.min(1))),
            ..found
        },
    );
}
