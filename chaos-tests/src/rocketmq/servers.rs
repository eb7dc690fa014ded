//! Fetches and starts the released servers of Apache RocketMQ.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use raftmq_test_cluster::paths;
use raftmq_test_cluster::process::Process;

/// The kind of a RocketMQ server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A name server, which may embed a controller.
    NameServer,
    /// A broker.
    Broker,
    /// A standalone gRPC proxy.
    Proxy,
}

impl Kind {
    fn main_class(self) -> &'static str {
        match self {
            Self::NameServer => "org.apache.rocketmq.namesrv.NamesrvStartup",
            Self::Broker => "org.apache.rocketmq.broker.BrokerStartup",
            Self::Proxy => "org.apache.rocketmq.proxy.ProxyStartup",
        }
    }

    /// Returns the JVM heap options. Apache's start scripts request 8 GiB per broker, which is too
    /// much when one machine runs all servers.
    fn heap(self) -> [&'static str; 2] {
        match self {
            Self::NameServer => ["-Xms128m", "-Xmx256m"],
            Self::Broker | Self::Proxy => ["-Xms512m", "-Xmx512m"],
        }
    }

    fn file_option(self) -> &'static str {
        match self {
            Self::NameServer | Self::Broker => "-c",
            Self::Proxy => "-pc",
        }
    }
}

/// The JVM options of every server, except for the heap size.
const JAVA_OPTIONS: [&str; 5] = [
    "-XX:+UseSerialGC",
    "-XX:MaxDirectMemorySize=1g",
    "--add-exports=java.base/jdk.internal.ref=ALL-UNNAMED",
    "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED",
    "--add-opens=java.base/java.lang=ALL-UNNAMED",
];

/// The RocketMQ release in Cargo's target directory.
#[derive(Debug)]
pub struct Servers {
    library: PathBuf,
}

impl Servers {
    /// Fetches the release. Returns quickly if it is already cached.
    pub fn fetch() -> anyhow::Result<Self> {
        let out = paths::target()?.join("rocketmq-servers");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("rocketmq/build.sh");
        let fetched = Command::new(script).env("SERVERS_OUT", &out).output();
        let fetched = fetched.context("failed to run rocketmq/build.sh")?;
        ensure!(
            fetched.status.success(),
            "failed to fetch Apache RocketMQ\n{}",
            String::from_utf8_lossy(&fetched.stderr)
        );
        Ok(Self { library: out.join("lib") })
    }

    /// Writes a server's configuration file and starts the server.
    pub fn configure_and_start(
        &self,
        kind: Kind,
        name: &str,
        directory: &Path,
        configuration: &str,
    ) -> anyhow::Result<Process> {
        std::fs::write(configuration_file(directory, name), configuration)?;
        self.start(kind, name, directory)
    }

    /// Starts a server whose configuration file already exists. Its home directory is
    /// `<directory>/<name>/home`, and its output goes to files in `directory`.
    pub fn start(&self, kind: Kind, name: &str, directory: &Path) -> anyhow::Result<Process> {
        let home = directory.join(name).join("home");
        std::fs::create_dir_all(&home)?;
        let mut command = Command::new("java");
        command
            .args(kind.heap())
            .args(JAVA_OPTIONS)
            // RocketMQ writes its logs below `user.home`.
            .arg(format!("-Duser.home={}", home.display()))
            .arg("-cp")
            .arg(self.library.join("*"))
            .arg(kind.main_class())
            .arg(kind.file_option())
            .arg(configuration_file(directory, name))
            .env("ROCKETMQ_HOME", &home)
            .env_remove("NAMESRV_ADDR");
        Process::start(name, directory, command)
    }
}

fn configuration_file(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.conf"))
}
