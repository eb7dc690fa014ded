//! How many files and connections a server may have open at once.

use rustix::process::Resource;
use rustix::process::Rlimit;
use rustix::process::getrlimit;
use rustix::process::setrlimit;

/// Below this, fewer clients than usual can connect.
const ENOUGH: usize = 1 << 14;
/// The value in `<sys/syslimits.h>` of macOS.
const OPEN_MAX: u64 = 10_240;

/// Raises the soft limit to the hard one, and returns what each of the `servers` of this process may
/// use. The soft limit is low (1024) only for programs that use `select`.
pub fn raise_limit(servers: usize) -> usize {
    let hard = getrlimit(Resource::Nofile).maximum;
    let set = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum: hard });
    // macOS reports no hard limit, but may reject a soft limit above OPEN_MAX.
    if set(hard).is_err() && getrlimit(Resource::Nofile).current.is_some_and(|it| it < OPEN_MAX) {
        _ = set(Some(OPEN_MAX));
    }
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    if limit < ENOUGH * servers {
        tracing::warn!(
            "only {limit} files and connections may be open at once, of which clients get a part: raise \
             the limit of open files (ulimit -n, LimitNOFILE) if they are turned away"
        );
    }
    limit / servers
}
