//! The file descriptor limit (`RLIMIT_NOFILE`) of a server process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The recommended number of descriptors per server. With fewer, a server accepts fewer client
/// connections than usual.
const RECOMMENDED_PER_SERVER: usize = 1 << 14;
/// The value in `<sys/syslimits.h>` of macOS.
const OPEN_MAX: u64 = 10_240;

/// Raises the soft limit to the hard limit, and returns the share of each of the `servers` in this
/// process. The usual soft limit of 1024 exists only for programs that use `select`.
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
    if limit < RECOMMENDED_PER_SERVER * servers {
        tracing::warn!(
            limit,
            "open file limit is low; raise it (ulimit -n, LimitNOFILE) if client connections are \
             rejected"
        );
    }
    limit / servers
}
