//! Limits of the operating system for this process: open files, core dumps.

/// Maximum number of open files to request: programs started by checks inherit the limit, and some
/// close every number up to it.
const MAX_OPEN_FILES: u64 = 65_536;

/// Maximum connections for a listener of HTTP or RPC: a quarter of the allowed open files. With the
/// tunnel's share, that leaves an eighth for DNS, gossip and the disk. `max`: upper bound.
pub fn max_connections(max: usize) -> usize {
    (open_files() / 4).clamp(64, max)
}

/// The open files that connections to and from other datacenters may use.
pub(crate) fn tunnel_files() -> usize {
    open_files() / 8 * 3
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
