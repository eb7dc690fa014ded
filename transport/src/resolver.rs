//! The resolver of this process, which remembers the addresses of each host name.
//!
//! A lookup can take seconds, as when the first DNS server is down, but an election cannot wait for it. So only
//! the first use of a name waits. Lookups run on their own threads, where no timeout cancels them, and a failed
//! one keeps the previous addresses.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::num::NonZeroUsize;
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The age of its last lookup from which the use of a name starts another one.
const USED_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two lookups of a name that is not in use.
const IDLE_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const NAMES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("it is not zero");

static RESOLVER: LazyLock<Resolver> = LazyLock::new(|| {
    // Without this thread, each use still refreshes its name.
    let _started = thread::Builder::new().name("resolver".to_owned()).spawn(|| {
        loop {
            thread::sleep(IDLE_REFRESH_INTERVAL);
            RESOLVER.refresh_all();
        }
    });
    Resolver::new(Arc::new(|host| {
        Ok((host, 0).to_socket_addrs()?.map(|found| found.ip()).collect())
    }))
});

/// Returns the addresses of `host:port`. It waits for DNS only if the host has never been resolved.
///
/// # Errors
/// Fails if `address` has no port, or if that lookup fails.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    match address.parse() {
        Ok(literal) => Ok(vec![literal]),
        Err(_) => RESOLVER.resolve(address).await,
    }
}

/// Returns an address of `host:port` without waiting, and keeps the host resolved from now on. It prefers
/// IPv4, as Java does.
pub fn remember(address: &str) -> Option<SocketAddr> {
    if let Ok(literal) = address.parse() {
        return Some(literal);
    }
    let (host, port) = split(address).ok()?;
    let name = RESOLVER.use_name(host);
    let ip = name.borrow().ips.iter().copied().min_by_key(IpAddr::is_ipv6)?;
    Some(SocketAddr::new(ip, port))
}

fn split(address: &str) -> io::Result<(&str, u16)> {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let invalid = || format!("invalid address {address:?}: expected host:port");
    parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, invalid()))
}

type LookUp = Arc<dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync>;

struct Resolver {
    look_up: LookUp,
    names: Mutex<LruCache<String, watch::Sender<Name>>>,
}

#[derive(Default)]
struct Name {
    /// The result of the last successful lookup.
    ips: Vec<IpAddr>,
    /// The error of the last failed one.
    error: String,
    is_pending: bool,
    ended_at: Option<Instant>,
}

impl Resolver {
    fn new(look_up: LookUp) -> Self {
        Self { look_up, names: Mutex::new(LruCache::new(NAMES_MAX)) }
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let (host, port) = split(address)?;
        let name = self.use_name(host);
        let mut changes = name.subscribe();
        let name = changes.wait_for(|name| !name.ips.is_empty() || !name.is_pending).await;
        let name = name.expect("this function holds a sender");
        if name.ips.is_empty() {
            return Err(io::Error::other(name.error.clone()));
        }
        Ok(name.ips.iter().map(|ip| SocketAddr::new(*ip, port)).collect())
    }

    fn use_name(&self, host: &str) -> watch::Sender<Name> {
        let name = self.names.lock().get_or_insert_ref(host, Default::default).clone();
        self.refresh(host, &name);
        name
    }

    fn refresh_all(&self) {
        let names = self.names.lock().clone();
        names.iter().for_each(|(host, name)| self.refresh(host, name));
    }

    /// Starts a lookup, unless one is running or has just ended.
    fn refresh(&self, host: &str, name: &watch::Sender<Name>) {
        let is_due = name.send_if_modified(|name| {
            let is_old = name.ended_at.is_none_or(|at| at.elapsed() >= USED_REFRESH_INTERVAL);
            is_old && !std::mem::replace(&mut name.is_pending, true)
        });
        if !is_due {
            return;
        }
        let look_up = self.look_up.clone();
        let host = host.to_owned();
        let shared = name.clone();
        let lookup = move || record(&shared, look_up(&host));
        if let Err(error) = thread::Builder::new().name("lookup".to_owned()).spawn(lookup) {
            record(name, Err(error));
        }
    }
}

fn record(name: &watch::Sender<Name>, found: io::Result<Vec<IpAddr>>) {
    name.send_modify(|name| {
        match found {
            Ok(ips) => name.ips = ips,
            Err(error) => name.error = error.to_string(),
        }
        name.is_pending = false;
        name.ended_at = Some(Instant::now());
    });
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_the_first_use_of_a_name_waits_for_a_lookup() {
        let (answers, answered) = mpsc::channel();
        let answered = Mutex::new(answered);
        let resolver = Resolver::new(Arc::new(move |_| answered.lock().recv().unwrap()));
        let known = || Some(resolver.resolve("a:7").now_or_never()?.unwrap()[0].to_string());
        let name = resolver.use_name("a");
        let answer = async |found: io::Result<Vec<IpAddr>>| {
            answers.send(found).unwrap();
            name.subscribe().wait_for(|name| !name.is_pending).await.unwrap();
            name.send_modify(|name| name.ended_at = None);
        };

        // A caller that gives up does not cancel the lookup.
        assert_eq!(known(), None);
        answer(Ok(vec![[10, 0, 0, 1].into()])).await;
        assert_eq!(known().unwrap(), "10.0.0.1:7");
        answer(Err(io::Error::other("the server is down"))).await;
        assert_eq!(known().unwrap(), "10.0.0.1:7");
        answer(Ok(vec![[10, 0, 0, 2].into()])).await;
        assert_eq!(known().unwrap(), "10.0.0.2:7");
        answer(Ok(Vec::new())).await;
    }

    #[tokio::test]
    async fn the_error_of_a_first_lookup_is_returned() {
        let resolver = Resolver::new(Arc::new(|_| Err(io::Error::other("no such host"))));
        assert_eq!(resolver.resolve("a:7").await.unwrap_err().to_string(), "no such host");
    }
}
