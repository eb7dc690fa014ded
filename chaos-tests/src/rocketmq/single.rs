//! Runs a single Apache RocketMQ broker without replicas and with mostly default settings.

use std::path::Path;

use tokio::net::TcpStream;

use super::config::render;
use super::servers::{Kind, Servers};
use super::{START_TIMEOUT, broker_ports, create_topic_and_group, free_port};
use crate::eventually;
use crate::process::Process;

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

    /// Starts a name server and a broker with an embedded proxy, and creates a topic and a consumer
    /// group named `topic`. Also returns the gRPC endpoint.
    pub async fn with_proxy(directory: &Path, topic: &str) -> anyhow::Result<(Self, String)> {
        let servers = Servers::fetch()?;
        let (name_server_port, grpc_port, ports) = (free_port(), free_port(), broker_ports());
        let (name_server_process, name_server) =
            start_name_server(&servers, directory, name_server_port)?;
        let broker_file = directory.join("broker.conf");
        std::fs::write(&broker_file, render(&broker_settings(directory, &name_server, ports)))?;
        let proxy = serde_json::json!({
            "proxyMode": "LOCAL",
            "brokerConfigPath": broker_file,
            "namesrvAddr": name_server,
            "grpcServerPort": grpc_port,
            "remotingListenPort": free_port(),
        });
        let broker_process = servers.configure_and_start(
            Kind::BrokerWithProxy,
            "proxy",
            directory,
            &proxy.to_string(),
        )?;
        let endpoint = format!("127.0.0.1:{grpc_port}");
        eventually("the proxy", START_TIMEOUT, async || Ok(TcpStream::connect(&endpoint).await?))
            .await?;
        create_topic_and_group(ports.0, &[name_server_port], topic).await?;
        Ok((Self { name_server, _processes: [name_server_process, broker_process] }, endpoint))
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
