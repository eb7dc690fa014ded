//! Content-addressed storage for backups, in a directory or an object store bucket.
//!
//! A backup exists once its backup manifest (the list of its files) exists, so the manifest is
//! written last. All other content is stored in `files/` under its MD5 hash. Backups therefore
//! share identical files, and `md5sum` can verify them.

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures::future::join_all;
use md5::{Digest as _, Md5};
use raftmq_proto::raftmq::StoredObject;
use raftmq_raft_store::objects::{ObjectStore, object_name};
use serde::{Deserialize, Serialize};

use crate::{Exit, Failure};

const MANIFEST_SUFFIX: &str = ".json";
/// The number of tiered storage objects that are checked concurrently.
const CHECK_CONCURRENCY: usize = 16;

/// The hash and the size of a stored file.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub struct Content {
    pub md5: String,
    pub bytes: u64,
}

/// The location of backups: a directory or a bucket.
#[derive(Clone)]
pub struct BackupStore(Arc<ObjectStore>);

impl BackupStore {
    /// Opens the store at `url`, a directory or a URL such as `s3://bucket/folder`.
    pub fn open(url: &str) -> Result<Self, Failure> {
        if url.is_empty() {
            // This is typically an unset variable in a script, and would write the files to the
            // current directory.
            return Err(Failure::usage("LOCATION is empty: expected a directory or a URL"));
        }
        ObjectStore::open(url).map(|objects| Self(Arc::new(objects))).map_err(Failure::usage)
    }

    /// Returns the underlying object store.
    pub fn objects(&self) -> &Arc<ObjectStore> {
        &self.0
    }

    /// Returns the number of bytes transferred so far; see [`ObjectStore::transferred_bytes`].
    pub(super) fn moved_bytes(&self) -> u64 {
        self.0.transferred_bytes()
    }

    /// Fails if the store is a directory that does not exist. Only the first backup creates the
    /// directory.
    pub fn check_directory(&self) -> Result<(), Failure> {
        let url = self.0.location();
        if self.is_bucket() || Path::new(url).exists() {
            Ok(())
        } else {
            Err(Failure::new(Exit::NotFound, format!("directory {url} does not exist")))
        }
    }

    /// Returns the names of all backups.
    pub(crate) async fn names(&self) -> Result<Vec<String>, Failure> {
        let files = self.list("").await?;
        let names = files.iter().filter_map(|file| file.strip_suffix(MANIFEST_SUFFIX));
        Ok(names.map(str::to_owned).collect())
    }

    /// Returns the [`Content::name`] of all stored content, without partial and foreign files.
    pub(super) async fn content_names(&self) -> Result<Vec<String>, Failure> {
        let mut hashes = self.list("files").await?;
        hashes.retain(|name| name.len() == 32 && name.bytes().all(|byte| byte.is_ascii_hexdigit()));
        Ok(hashes.into_iter().map(|md5| Content { md5, bytes: 0 }.name()).collect())
    }

    /// Deletes the backup `name`, but not its files.
    pub(super) async fn delete_manifest(&self, name: &str) -> Result<(), Failure> {
        self.delete(&format!("{name}{MANIFEST_SUFFIX}")).await
    }

    /// Reads the manifest of the backup `name`.
    pub(crate) async fn manifest(&self, name: &str) -> Result<Vec<u8>, Failure> {
        let name = format!("{name}{MANIFEST_SUFFIX}");
        self.0.read(&name).await.map_err(|error| self.failed("read", &name, &error))
    }

    /// Commits the backup `name` by writing its manifest, and deletes partial files left by killed
    /// backups.
    pub(crate) async fn complete(&self, name: &str, manifest: &[u8]) -> Result<(), Failure> {
        self.write(&format!("{name}{MANIFEST_SUFFIX}"), manifest).await?;
        for folder in ["", "files"] {
            self.0.delete_unfinished(folder);
        }
        Ok(())
    }

    /// Stores `bytes`, unless identical content is already stored.
    pub(crate) async fn put(&self, bytes: &[u8]) -> Result<Content, Failure> {
        let content = Content { md5: md5(bytes), bytes: bytes.len() as u64 };
        // Without the permission to list the bucket, S3 reports a missing object as an error.
        // Ignoring errors is safe, because the write also fails if the store is broken.
        if !self.has(&content).await.unwrap_or(false) {
            self.write(&content.name(), bytes).await?;
        }
        Ok(content)
    }

    /// Returns whether `content` is stored and intact. Files in a bucket are not read back, because
    /// object stores verify integrity themselves and charge for reads.
    pub(crate) async fn has(&self, content: &Content) -> Result<bool, Failure> {
        let exists = self.exists(&content.name(), content.bytes).await?;
        Ok(exists && (self.is_bucket() || self.get(content).await.is_ok()))
    }

    /// Returns whether content that was just stored still exists. Only a directory can disappear in
    /// between, for example when a network share is unmounted.
    pub(crate) async fn still_has(&self, content: &Content) -> Result<bool, Failure> {
        Ok(self.is_bucket() || self.exists(&content.name(), content.bytes).await?)
    }

    /// Reads `content` and verifies its hash. Fails if the file is missing or corrupt.
    pub(crate) async fn get(&self, content: &Content) -> Result<Vec<u8>, Failure> {
        let name = content.name();
        let problem = match self.0.read(&name).await {
            Ok(bytes) if md5(&bytes) == content.md5 => return Ok(bytes),
            Ok(_) => "corrupt",
            Err(error) if error.kind() == io::ErrorKind::NotFound => "missing",
            Err(error) => return Err(self.failed("read", &name, &error)),
        };
        Err(Failure::failed(format!(
            "{name} in {} is {problem}: make a new backup with `raftmq backup create`; if the broker \
             group no longer exists, try another backup with --backup",
            self.0.location()
        )))
    }

    /// Checks that this store, which must be a broker group's tiered storage, has every object in
    /// `segments` with the expected size.
    pub(crate) async fn check_tiered(&self, segments: &[StoredObject]) -> Result<(), Failure> {
        let mut missing = Vec::new();
        for batch in segments.chunks(CHECK_CONCURRENCY) {
            let names: Vec<_> = batch.iter().map(object_name).collect();
            let checks =
                names.iter().zip(batch).map(|(name, object)| self.exists(name, object.bytes));
            for (name, found) in names.iter().zip(join_all(checks).await) {
                if !found? {
                    missing.push(name.clone());
                }
            }
        }
        let Some(first) = missing.first() else { return Ok(()) };
        let text = format!(
            "{} of the {} objects with the backup's old messages are missing from {} or have the \
             wrong size; the first is {first}",
            missing.len(),
            segments.len(),
            self.0.location()
        );
        Err(Failure::failed(text).hint(
            "a running broker group deletes them after the retention: restore them from the \
             bucket's object versions, or make a new backup",
        ))
    }

    /// Returns whether the store is a bucket URL rather than a directory.
    fn is_bucket(&self) -> bool {
        self.0.location().contains("://")
    }

    pub(super) async fn list(&self, folder: &str) -> Result<Vec<String>, Failure> {
        self.0.names(folder).await.map_err(|error| self.failed("list", "backups", &error))
    }

    pub(super) async fn read_if_exists(&self, name: &str) -> Result<Option<Vec<u8>>, Failure> {
        match self.0.read(name).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|error| self.failed("read", name, &error)),
        }
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), Failure> {
        self.0.delete(name).await.map_err(|error| self.failed("delete", name, &error))
    }

    pub(super) async fn exists(&self, name: &str, bytes: u64) -> Result<bool, Failure> {
        let exists = self.0.exists_with_size(name, bytes).await;
        exists.map_err(|error| self.failed("check", name, &error))
    }

    pub(super) async fn write(&self, name: &str, bytes: &[u8]) -> Result<(), Failure> {
        self.0.write(name, bytes).await.map_err(|error| self.failed("write", name, &error))
    }

    fn failed(&self, verb: &str, name: &str, error: &io::Error) -> Failure {
        Failure::failed(format!("failed to {verb} {name} in {}: {error}", self.0.location()))
    }
}

impl Content {
    /// Returns the file's name in the store.
    pub fn name(&self) -> String {
        format!("files/{}", self.md5)
    }
}

pub fn md5(bytes: &[u8]) -> String {
    hex::encode(Md5::digest(bytes))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    async fn check_round_trip(url: &str) {
        let store = BackupStore::open(url).unwrap();
        assert_eq!(store.names().await.unwrap(), Vec::<String>::new());
        let content = store.put(b"hello").await.unwrap();
        assert_eq!((&*content.md5, content.bytes), ("5d41402abc4b2a76b9719d911017c592", 5));
        assert_eq!(store.put(b"hello").await.unwrap(), content);
        assert_eq!(store.get(&content).await.unwrap(), b"hello");
        assert_eq!(store.content_names().await.unwrap(), [content.name()]);
        let missing = Content { md5: "0".to_owned(), bytes: 1 };
        assert!(store.get(&missing).await.is_err());
        assert_eq!(store.names().await.unwrap(), Vec::<String>::new(), "a backup needs a manifest");
        store.complete("group-1", b"{}").await.unwrap();
        assert_eq!(store.names().await.unwrap(), ["group-1"]);
        assert_eq!(store.manifest("group-1").await.unwrap(), b"{}");
    }

    #[tokio::test]
    async fn backups_round_trip_through_a_directory() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new");
        check_round_trip(path.to_str().unwrap()).await;
        assert!(BackupStore::open("").is_err());
        // Corrupt content is stored again.
        let store = BackupStore::open(path.to_str().unwrap()).unwrap();
        let content = store.put(b"hello").await.unwrap();
        std::fs::write(path.join(content.name()), "jello").unwrap();
        assert_eq!(store.put(b"hello").await.unwrap(), content);
        assert_eq!(store.get(&content).await.unwrap(), b"hello");
        // Only the age of a partial file tells a killed backup from a running one.
        let [killed, running] = ["1.part", "2.part"].map(|name| path.join("files").join(name));
        std::fs::write(&running, "").unwrap();
        let two_days_ago = SystemTime::now() - Duration::from_secs(2 * 86_400);
        std::fs::File::create(&killed).unwrap().set_modified(two_days_ago).unwrap();
        store.complete("group-2", b"{}").await.unwrap();
        assert!(!killed.exists() && running.exists());
    }

    #[cfg(feature = "object-store")]
    #[tokio::test]
    async fn backups_round_trip_through_an_object_store() {
        check_round_trip("memory:///backups").await;
    }

    #[cfg(not(feature = "object-store"))]
    #[test]
    fn bucket_url_is_rejected_without_the_object_store_feature() {
        assert!(BackupStore::open("s3://bucket").is_err());
    }
}
