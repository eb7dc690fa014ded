//! Keeps a prune from deleting the files that a running backup has written or reuses.
//!
//! Each command first writes its own lock file, and then reads the others, so at least one of two
//! concurrent commands sees the other. This needs no atomic operation of the store. A lock is a
//! lease: it contains the time of its last renewal, and expires if its holder is killed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::store::BackupStore;
use crate::{Exit, Failure, parse, text};

const SUFFIX: &str = ".lock";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// The time after a renewal for which the holder relies on its lock.
const VALIDITY_MS: u64 = 5 * 60_000;
/// The time after a renewal for which other commands respect a lock. The difference from
/// [`VALIDITY_MS`] allows for clock skew and slow requests.
const EXPIRY_MS: u64 = 15 * 60_000;
/// The interval at which a waiting backup reads the locks again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The operation that holds a lock.
#[derive(Clone, Copy)]
pub enum Purpose {
    /// A backup shares the location with other backups, and waits for a prune.
    Backup,
    /// A prune fails if any other command holds a lock.
    Prune,
}

impl Purpose {
    fn prefix(self) -> &'static str {
        match self {
            Self::Backup => "backup-",
            Self::Prune => "prune-",
        }
    }
}

/// A lock on a backup location.
#[derive(Clone)]
pub struct Lock {
    store: BackupStore,
    name: String,
    renewed_ms: Arc<AtomicU64>,
}

impl Lock {
    /// Runs `work` under a lock. `work` must call [`Self::check`] before each step that relies on it.
    pub(crate) async fn hold<T, F: Future<Output = Result<T, Failure>>>(
        store: &BackupStore,
        purpose: Purpose,
        work: impl FnOnce(Self) -> F,
    ) -> Result<T, Failure> {
        let lock = Self {
            store: store.clone(),
            name: format!("{}{:016x}{SUFFIX}", purpose.prefix(), rand::random::<u64>()),
            renewed_ms: Arc::new(AtomicU64::new(parse::now_ms())),
        };
        lock.renew().await?;
        // The renewal has its own task, because `work` blocks while it accesses a directory.
        let renewal = tokio::spawn(lock.clone().keep_renewing());
        let acquired = match purpose {
            Purpose::Backup => lock.wait_for_prunes().await,
            Purpose::Prune => lock.exclude_others().await,
        };
        let result = match acquired {
            Ok(()) => Box::pin(work(lock.clone())).await,
            Err(failure) => Err(failure),
        };
        renewal.abort();
        let _cancelled = renewal.await;
        if let Err(error) = store.delete(&lock.name).await {
            tracing::warn!(%error, "failed to delete the lock file; it will expire");
        }
        result
    }

    /// Fails if other commands may have considered the lock expired.
    pub fn check(&self) -> Result<(), Failure> {
        let age_ms = parse::now_ms().abs_diff(self.renewed_ms.load(Ordering::Relaxed));
        if age_ms <= VALIDITY_MS {
            return Ok(());
        }
        let text = format!(
            "the lock {} was not renewed for {}, but is valid for only {}",
            self.name,
            text::duration_ms(age_ms),
            text::duration_ms(VALIDITY_MS)
        );
        Err(Failure::new(Exit::Unavailable, text).hint("run the command again"))
    }

    /// Extends the lock, unless it has lapsed. In a directory, this also makes earlier deletions of
    /// manifests durable, because the write flushes the directory that they share.
    pub(crate) async fn renew(&self) -> Result<(), Failure> {
        let now_ms = parse::now_ms();
        self.store.write(&self.name, now_ms.to_string().as_bytes()).await?;
        self.check()?;
        self.renewed_ms.store(now_ms, Ordering::Relaxed);
        Ok(())
    }

    async fn keep_renewing(self) {
        while self.check().is_ok() {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            if let Err(error) = self.renew().await {
                tracing::warn!(%error, "failed to renew the lock file");
            }
        }
    }

    async fn wait_for_prunes(&self) -> Result<(), Failure> {
        // A prune that starts after this listing sees this lock, and fails.
        for name in self.others(Purpose::Prune).await? {
            if self.is_held(&name).await? {
                tracing::warn!(lock = %name, "waiting until a prune ends or its lock expires");
            }
            while self.is_held(&name).await? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Fails if another lock is held, and deletes the expired ones.
    async fn exclude_others(&self) -> Result<(), Failure> {
        for purpose in [Purpose::Backup, Purpose::Prune] {
            for name in self.others(purpose).await? {
                if self.is_held(&name).await? {
                    let text = format!("nothing was deleted, because another command holds {name}");
                    return Err(Failure::new(Exit::Unavailable, text).hint(format!(
                        "retry when it has ended; the lock of a killed command expires after {}",
                        text::duration_ms(EXPIRY_MS)
                    )));
                }
                self.store.delete(&name).await?;
            }
        }
        Ok(())
    }

    async fn others(&self, purpose: Purpose) -> Result<Vec<String>, Failure> {
        let mut names = self.store.list("").await?;
        names.retain(|name| {
            name.starts_with(purpose.prefix()) && name.ends_with(SUFFIX) && *name != self.name
        });
        Ok(names)
    }

    async fn is_held(&self, name: &str) -> Result<bool, Failure> {
        let Some(bytes) = self.store.read_if_exists(name).await? else { return Ok(false) };
        let renewed_ms: u64 = String::from_utf8_lossy(&bytes).parse().map_err(|_| {
            Failure::failed(format!("the lock file {name} is corrupt"))
                .hint("delete it if no backup or prune is running")
        })?;
        Ok(parse::now_ms().saturating_sub(renewed_ms) < EXPIRY_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn acquire(store: &BackupStore, purpose: Purpose) -> Result<(), Failure> {
        Lock::hold(store, purpose, |lock| std::future::ready(lock.check())).await
    }

    #[tokio::test]
    async fn prune_excludes_other_commands_until_its_lock_expires() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::open(directory.path().to_str().unwrap()).unwrap();
        let now_ms = parse::now_ms();
        store.write("prune-1.lock", now_ms.to_string().as_bytes()).await.unwrap();
        acquire(&store, Purpose::Prune).await.unwrap_err();
        let mut backup = Box::pin(acquire(&store, Purpose::Backup));
        tokio::time::timeout(Duration::from_millis(200), &mut backup).await.unwrap_err();
        store.write("prune-1.lock", (now_ms - EXPIRY_MS).to_string().as_bytes()).await.unwrap();
        backup.await.unwrap();
        acquire(&store, Purpose::Prune).await.unwrap();
        assert!(store.list("").await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn lapsed_lock_cannot_be_renewed() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::open(directory.path().to_str().unwrap()).unwrap();
        let stall = |lock: Lock| async move {
            lock.renewed_ms.fetch_sub(2 * VALIDITY_MS, Ordering::Relaxed);
            lock.renew().await.unwrap_err();
            lock.check()
        };
        Lock::hold(&store, Purpose::Backup, stall).await.unwrap_err();
    }
}
