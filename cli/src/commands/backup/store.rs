//! Where backups lie: a directory, or a bucket of an object store.
//!
//! A backup exists when its manifest does, which is written last. Everything else lies in `files/`, under the MD5 of
//! its content and once for all backups that have it: `md5sum` can check it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures::future::join_all;
use md5::Digest as _;
use md5::Md5;
use raftmq_proto::raftmq::StoredObject;
use raftmq_raft_store::objects::Objects;
use raftmq_raft_store::objects::name_of;
use serde::Deserialize;
use serde::Serialize;

use crate::exit::Exit;
use crate::exit::Failure;

const MANIFEST: &str = ".json";
/// Objects of tiered storage that are looked for at a time.
const ASKED_TOGETHER: usize = 16;

/// What a file holds.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub struct Content {
    pub md5: String,
    pub bytes: u64,
}

pub struct Store(Arc<Objects>);

impl Store {
    /// `place` is a directory, or a URL such as `s3://bucket/folder`.
    pub fn open(place: &str) -> Result<Self, Failure> {
        if place.is_empty() {
            // For example an unset variable in a script. The files would go to the current directory.
            return Err(Failure::usage("PLACE is an empty text: name a directory or a URL"));
        }
        Objects::open(place).map(|objects| Self(Arc::new(objects))).map_err(Failure::usage)
    }

    pub fn objects(&self) -> &Arc<Objects> {
        &self.0
    }

    /// See [`Objects::moved_bytes`].
    pub fn moved_bytes(&self) -> u64 {
        self.0.moved_bytes()
    }

    /// Fails when this is a directory that does not exist. The first backup makes it.
    pub fn check_directory(&self) -> Result<(), Failure> {
        let place = self.0.place();
        match self.is_bucket() || Path::new(place).exists() {
            true => Ok(()),
            false => Err(Failure::new(Exit::NotFound, format!("there is no directory {place}"))),
        }
    }

    /// Names of all backups.
    pub async fn names(&self) -> Result<Vec<String>, Failure> {
        let listed = self.0.names().await;
        let files = listed.map_err(|error| self.failed("list", "backups", &error))?;
        let names = files.iter().filter_map(|file| file.strip_suffix(MANIFEST));
        Ok(names.map(str::to_owned).collect())
    }

    /// The manifest of the backup `name`.
    pub async fn manifest(&self, name: &str) -> Result<Vec<u8>, Failure> {
        self.read(&format!("{name}{MANIFEST}")).await
    }

    /// Completes the backup `name`, and deletes what killed ones have left unfinished.
    pub async fn complete(&self, name: &str, manifest: &[u8]) -> Result<(), Failure> {
        self.write(&format!("{name}{MANIFEST}"), manifest).await?;
        for folder in ["", "files"] {
            self.0.delete_unfinished(folder);
        }
        Ok(())
    }

    /// Stores content, unless it is there.
    pub async fn put(&self, bytes: &[u8]) -> Result<Content, Failure> {
        let content = Content { md5: md5(bytes), bytes: bytes.len() as u64 };
        // S3 refuses to tell some users that a file is missing. If the store fails, so does the write.
        if !self.has(&content).await.unwrap_or(false) {
            self.write(&content.name(), bytes).await?;
        }
        Ok(content)
    }

    /// Whether content is there, undamaged. Object stores check that themselves, and to read from them costs money.
    pub async fn has(&self, content: &Content) -> Result<bool, Failure> {
        let is_there = self.finds(&content.name(), content.bytes).await?;
        Ok(is_there && (self.is_bucket() || self.get(content).await.is_ok()))
    }

    /// Whether content that was there a moment ago still is. Only a directory can go away in between, with a share that is
    /// unmounted.
    pub async fn still_has(&self, content: &Content) -> Result<bool, Failure> {
        Ok(self.is_bucket() || self.finds(&content.name(), content.bytes).await?)
    }

    /// Reads content back. A failure when it is not what was stored.
    pub async fn get(&self, content: &Content) -> Result<Vec<u8>, Failure> {
        let name = content.name();
        let what = match self.0.read(&name).await {
            Ok(bytes) if md5(&bytes) == content.md5 => return Ok(bytes),
            Ok(_) => "damaged",
            Err(error) if error.kind() == io::ErrorKind::NotFound => "missing",
            Err(error) => return Err(self.failed("read", &name, &error)),
        };
        Err(Failure::failed(format!(
            "{name} in {} is {what}: make a new backup with `raftmq backup create`; if the broker group is gone, try \
             another one with --backup",
            self.0.place()
        )))
    }

    /// Checks that this place, the `tier_to` of a group, has the objects of `segments` in their full length.
    pub async fn check_tiered(&self, segments: &[StoredObject]) -> Result<(), Failure> {
        let mut missing = Vec::new();
        for some in segments.chunks(ASKED_TOGETHER) {
            let names = Vec::from_iter(some.iter().map(name_of));
            let asked = names.iter().zip(some).map(|(name, it)| self.finds(name, it.bytes));
            for (name, found) in names.iter().zip(join_all(asked).await) {
                if !found? {
                    missing.push(name.clone());
                }
            }
        }
        let Some(first) = missing.first() else { return Ok(()) };
        let text = format!(
            "{} of the {} objects with old messages of the backup are missing in {} or have another size, the first is {first}",
            missing.len(),
            segments.len(),
            self.0.place()
        );
        Err(Failure::failed(text).hint(
            "a living group deletes them after retention_ms: bring them back from the versions that the store keeps, or make \
             a new backup",
        ))
    }

    /// Whether this is a URL, not a directory.
    fn is_bucket(&self) -> bool {
        self.0.place().contains("://")
    }

    async fn finds(&self, name: &str, bytes: u64) -> Result<bool, Failure> {
        self.0.has(name, bytes).await.map_err(|error| self.failed("look for", name, &error))
    }

    async fn read(&self, name: &str) -> Result<Vec<u8>, Failure> {
        self.0.read(name).await.map_err(|error| self.failed("read", name, &error))
    }

    async fn write(&self, name: &str, bytes: &[u8]) -> Result<(), Failure> {
        self.0.write(name, bytes).await.map_err(|error| self.failed("write", name, &error))
    }

    fn failed(&self, verb: &str, name: &str, error: &io::Error) -> Failure {
        Failure::failed(format!("could not {verb} {name} in {}: {error}", self.0.place()))
    }
}

impl Content {
    /// Returns the name of its file in the store.
    pub fn name(&self) -> String {
        format!("files/{}", self.md5)
    }
}

pub fn md5(bytes: &[u8]) -> String {
    format!("{:x}", Md5::digest(bytes))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;
    use std::time::SystemTime;

    use super::*;

    async fn keeps_what_it_is_given(place: &str) {
        let store = Store::open(place).unwrap();
        assert_eq!(store.names().await.unwrap(), Vec::<String>::new());
        let content = store.put(b"hello").await.unwrap();
        assert_eq!((&*content.md5, content.bytes), ("5d41402abc4b2a76b9719d911017c592", 5));
        assert_eq!(store.put(b"hello").await.unwrap(), content);
        assert_eq!(store.get(&content).await.unwrap(), b"hello");
        let missing = Content { md5: "0".to_owned(), bytes: 1 };
        assert!(store.get(&missing).await.is_err());
        assert_eq!(store.names().await.unwrap(), Vec::<String>::new(), "no manifest, no backup");
        store.complete("group-1", b"{}").await.unwrap();
        assert_eq!(store.names().await.unwrap(), ["group-1"]);
        assert_eq!(store.manifest("group-1").await.unwrap(), b"{}");
    }

    #[tokio::test]
    async fn a_directory_keeps_backups() {
        let directory = tempfile::tempdir().unwrap();
        let place = directory.path().join("new");
        keeps_what_it_is_given(place.to_str().unwrap()).await;
        assert!(Store::open("").is_err());
        // Damaged data is stored again.
        let store = Store::open(place.to_str().unwrap()).unwrap();
        let content = store.put(b"hello").await.unwrap();
        std::fs::write(place.join(content.name()), "jello").unwrap();
        assert_eq!(store.put(b"hello").await.unwrap(), content);
        assert_eq!(store.get(&content).await.unwrap(), b"hello");
        // One backup was killed, and another one is running.
        let [killed, running] = ["1.part", "2.part"].map(|name| place.join("files").join(name));
        std::fs::write(&running, "").unwrap();
        let two_days_ago = SystemTime::now() - Duration::from_secs(2 * 86_400);
        std::fs::File::create(&killed).unwrap().set_modified(two_days_ago).unwrap();
        store.complete("group-2", b"{}").await.unwrap();
        assert!(!killed.exists() && running.exists());
    }

    #[cfg(feature = "object-store")]
    #[tokio::test]
    async fn an_object_store_keeps_backups() {
        keeps_what_it_is_given("memory:///backups").await;
    }

    #[cfg(not(feature = "object-store"))]
    #[test]
    fn without_object_stores_that_is_said() {
        assert!(Store::open("s3://bucket").is_err());
    }
}
