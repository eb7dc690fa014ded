//! Runs a single Apache RocketMQ broker without replicas and with mostly default settings.

use std::path::Path;

use raftmq_test_cluster::process::Process;

use super::config::render;
use super::servers::{Kind, Servers};
use super::{broker_ports, free_port};

/// A RocketMQ name server and one broker.
pub struct RocketMq {
    /// The name server's address as `host:port`.
    pub name_server: String,
    _processes: [Process; 2],
}

impl RocketMq {
    /// Starts both servers with all their files in `directory`. The broker registers with the name
    /// server a few seconds later.
    pub fn start(directory: &Path) -> anyhow::Result<Self> {
        Self::start_with(directory, "")
    }

    /// Like [`Self::start`], with `key=value` lines that override the broker's settings.
    pub fn start_with(directory: &Path, overrides: &str) -> anyhow::Result<Self> {
        let servers = Servers::fetch()?;
        let (name_server_process, name_server) =
            start_name_server(&servers, directory, free_port())?;
        let mut settings = broker_settings(directory, &name_server, broker_ports());
        settings.push(("mappedFileSizeCommitLog", (64 << 20).to_string()));
        let settings = render(&settings) + overrides;
        let broker = servers.configure_and_start(Kind::Broker, "broker", directory, &settings)?;
        Ok(Self { name_server, _processes: [name_server_process, broker] })
    }
}

/// Starts a name server and returns its process and address.
fn start_name_server(
    servers: &Servers,
    directory: &Path,
    port: u16,
) -> anyhow::Result<(Process, String)> {
    let settings = render(&[("listenPort", port.to_string())]);
    let process = servers.configure_and_start(Kind::NameServer, "namesrv", directory, &settings)?;
    Ok((process, format!("127.0.0.1:{port}")))
}

fn broker_settings(
    directory: &Path,
    name_server: &str,
    (port, replicas): (u16, u16),
) -> Vec<(&'static str, String)> {
    vec![
        ("brokerName", "old".to_owned()),
        ("brokerId", "0".to_owned()),
        ("namesrvAddr", name_server.to_owned()),
        ("brokerIP1", "127.0.0.1".to_owned()),
        ("listenPort", port.to_string()),
        ("haListenPort", replicas.to_string()),
        ("storePathRootDir", directory.join("store").display().to_string()),
        ("storePathCommitLog", directory.join("store/commitlog").display().to_string()),
        ("autoCreateTopicEnable", "false".to_owned()),
    ]
}
