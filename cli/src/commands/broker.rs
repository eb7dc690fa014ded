//! `raftmq broker`: runs one node of a broker group.

use std::sync::Arc;

use clap::Args;
use raftmq_broker::{Broker, FatalError};
use raftmq_proto::raftmq::setting::Source;

use crate::config::{
    BrokerSettings, ConfigArgs, EnvArgIds, RuntimeSettings, broker_to_file, removed,
};
use crate::descriptors::raise_limit;
use crate::exit::Failure;
use crate::{logging, memory, output, recorder, stop, systemd};

const AFTER_HELP: &str = "\
For a three-node broker group, give each machine a different node_id, client_advertise and data_dir:
  raftmq broker --node-id 1 --client-listen 0.0.0.0:8081 --client-advertise broker-1:8081 \\
    --peer-listen 0.0.0.0:8082 --name-servers namesrv-1:8081,namesrv-2:8081 \\
    --members 1=broker-1:8082,2=broker-2:8082,3=broker-3:8082

Every setting is available as a flag, an environment variable and a config file key (with _ for -):
  RAFTMQ_NODE_ID=1 raftmq broker --config broker.toml
Flags override variables, which override the file. Show the result with --print-config.";

/// Run one node of a broker group.
///
/// On SIGTERM, a leader transfers its leadership to another node before it exits.
#[derive(Args)]
#[command(after_long_help = AFTER_HELP)]
pub struct BrokerArgs {
    #[command(flatten)]
    sources: SettingArgs,
}

// The sources of a broker's settings, which `raftmq dev` shares. A doc comment would become help text.
#[derive(Args)]
pub struct SettingArgs {
    #[command(flatten)]
    pub variables: EnvArgIds,
    #[command(flatten)]
    pub file: ConfigArgs,
    #[command(flatten)]
    overrides: BrokerSettings,
}

impl SettingArgs {
    /// Merges the flags, the variables and the file, and applies the log level.
    pub fn load(&self) -> Result<BrokerSettings, Failure> {
        removed::check_variables()?;
        let settings = self.overrides.clone().with_file(&self.file)?;
        if let Some(level) = settings.log_level() {
            let source = match self.overrides.log_level() {
                Some(_) if self.variables.contains(logging::LOG_LEVEL) => Source::Variable,
                Some(_) => Source::Flag,
                None => Source::File,
            };
            logging::set_initial_level(level, source).map_err(Failure::usage)?;
        }
        Ok(settings)
    }
}

pub(crate) async fn run(args: BrokerArgs) -> Result<(), Failure> {
    let mut config = args.sources.load()?.into_config()?;
    let SettingArgs { variables, file, overrides } = args.sources;
    if file.print_config {
        return output::print(&broker_to_file(&config)?);
    }
    for port in config.open_port_warnings() {
        tracing::warn!(risk = %port, "a port is not secured; see `raftmq init-security --help`");
    }
    let mut stop = std::pin::pin!(stop::requested()?);
    config.descriptors = raise_limit(1);
    config.settings = Some(Arc::new(RuntimeSettings::new(overrides, &variables, file, &config)));
    config.memory_limit_bytes = config.memory_limit_bytes.or_else(memory::detect_limit);
    let name = config.broker_name();
    // A killed process logs no shutdown, so only this line shows where a restart begins.
    tracing::info!(version = env!("CARGO_PKG_VERSION"), broker = %name, "starting the broker");
    let metrics = recorder::install(&config.metric_labels())?;
    loop {
        let starting = Broker::start(config.clone(), metrics.clone());
        let broker = tokio::select! {
            started = starting => started
                .map_err(|error| Failure::failed(format!("failed to start {name}: {error}")))?,
            // Startup can block while the node waits for a peer to supply data that its disk has lost.
            () = &mut stop => return Ok(()),
        };
        systemd::notify_listening();
        tokio::select! {
            () = &mut stop => {
                broker.shutdown().await;
                return Ok(());
            }
            error = broker.failed() => match error {
                FatalError::Restart => broker.stop().await,
                FatalError::Rejected(reason) => {
                    broker.stop().await;
                    return Err(Failure::usage(reason));
                }
                FatalError::Failed(reason) => {
                    raftmq_broker::fatal_exit(&format!("{name} failed: {reason}"))
                }
            },
        }
    }
}
