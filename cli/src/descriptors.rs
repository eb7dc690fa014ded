//! The file descriptor limit (`RLIMIT_NOFILE`) of a server process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The recommended number of descriptors per server. A lower limit causes a warning, because a
/// server derives its maximum number of connections from the limit.
const RECOMMENDED_PER_SERVER: usize = 1 << 14;
/// The fallback soft limit for macOS, as defined in its `<sys/syslimits.h>`.
const OPEN_MAX: u64 = 10_240;

/// Raises the soft limit to the hard limit, and divides it among the `servers` (brokers and name
/// servers) in this process. Returns the number of descriptors per server. The usual soft limit of
/// 1024 exists only for programs that use `select`.
pub fn raise_limit(servers: usize) -> usize {
    let hard = getrlimit(Resource::Nofile).maximum;
    let set = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum: hard });
    // macOS reports no hard limit, but may reject a soft limit above OPEN_MAX.
    if set(hard).is_err() && getrlimit(Resource::Nofile).current.is_some_and(|soft| soft < OPEN_MAX)
    {
        _ = set(Some(OPEN_MAX));
    }
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    // Only `raftmq dev` runs several servers, and it has few clients.
    if servers == 1 && limit < RECOMMENDED_PER_SERVER {
        tracing::warn!(
            limit,
            "open file limit is low; raise it (ulimit -n, LimitNOFILE) if client connections are \
             rejected"
        );
    }
    limit / servers
}
