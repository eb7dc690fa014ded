//! The servers of Apache RocketMQ: fetched as they were released, and started.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

use crate::paths;
use crate::process::Process;

/// The servers that a group consists of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Keeps routes; here with a controller inside.
    NameServer,
    /// Keeps messages.
    Broker,
    /// Speaks gRPC with clients.
    Proxy,
    /// Both in one process, as Apache's quick start has them.
    BrokerWithProxy,
}

impl Kind {
    fn main_class(self) -> &'static str {
        match self {
            Self::NameServer => "org.apache.rocketmq.namesrv.NamesrvStartup",
            Self::Broker => "org.apache.rocketmq.broker.BrokerStartup",
            Self::Proxy | Self::BrokerWithProxy => "org.apache.rocketmq.proxy.ProxyStartup",
        }
    }

    fn heap(self) -> [&'static str; 2] {
        match self {
            Self::NameServer => ["-Xms128m", "-Xmx256m"],
            Self::Broker | Self::Proxy => ["-Xms512m", "-Xmx512m"],
            Self::BrokerWithProxy => ["-Xms4g", "-Xmx4g"],
        }
    }

    fn file_option(self) -> &'static str {
        match self {
            Self::NameServer | Self::Broker => "-c",
            Self::Proxy | Self::BrokerWithProxy => "-pc",
        }
    }
}

/// What every server is started with, besides its heap. Released scripts ask for 8 GiB of heap in
/// each broker, which a machine that has all servers has not.
const JAVA_OPTIONS: [&str; 5] = [
    "-XX:+UseSerialGC",
    "-XX:MaxDirectMemorySize=1g",
    "--add-exports=java.base/jdk.internal.ref=ALL-UNNAMED",
    "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED",
    "--add-opens=java.base/java.lang=ALL-UNNAMED",
];

/// The released servers, in the target directory.
#[derive(Debug)]
pub struct Servers {
    library: PathBuf,
}

impl Servers {
    /// Fetches them. Quick when they are there.
    pub fn fetch() -> anyhow::Result<Self> {
        let out = paths::target()?.join("rocketmq-servers");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("rocketmq/build.sh");
        let fetched = Command::new(script).env("SERVERS_OUT", &out).output();
        let fetched = fetched.context("could not run rocketmq/build.sh")?;
        ensure!(
            fetched.status.success(),
            "could not fetch Apache RocketMQ\n{}",
            String::from_utf8_lossy(&fetched.stderr)
        );
        Ok(Self { library: out.join("lib") })
    }

    /// Writes the configuration of a server, and starts it.
    pub fn configure(
        &self,
        kind: Kind,
        name: &str,
        directory: &Path,
        configuration: &str,
    ) -> anyhow::Result<Process> {
        std::fs::write(configuration_file(directory, name), configuration)?;
        self.start(kind, name, directory)
    }

    /// Starts a server that was configured before. It writes to the folder `name` of `directory`, and prints to files
    /// beside that.
    pub fn start(&self, kind: Kind, name: &str, directory: &Path) -> anyhow::Result<Process> {
        let home = directory.join(name).join("home");
        std::fs::create_dir_all(&home)?;
        let mut command = Command::new("java");
        command
            .args(kind.heap())
            .args(JAVA_OPTIONS)
            // Where logs go.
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
