//! `raftmq namesrv`: runs a name server.

use clap::Args;
use raftmq_namesrv::config::Plaintext;
use raftmq_namesrv::{NameServer, StartError};

use crate::config::removed;
use crate::config::{ConfigArgs, NamesrvSettings, namesrv_to_file};
use crate::descriptors::raise_limit;
use crate::exit::Failure;
use crate::{output, recorder, stop, systemd};

const AFTER_HELP: &str = "\
Every setting is available as a flag, an environment variable and a config file key (with _ for -):
  raftmq namesrv --listen 0.0.0.0:8081
  RAFTMQ_LISTEN=0.0.0.0:8081 raftmq namesrv
  echo 'listen = \"0.0.0.0:8081\"' > namesrv.toml && raftmq namesrv --config namesrv.toml
Flags override variables, which override the file. Show the result with --print-config.";

/// Run a name server, which keeps the routes that brokers register, in memory only.
///
/// Run two or three independent name servers; brokers register with all of them.
#[derive(Args)]
#[command(after_long_help = AFTER_HELP)]
pub struct NamesrvArgs {
    #[command(flatten)]
    source: ConfigArgs,
    #[command(flatten)]
    settings: NamesrvSettings,
}

pub(crate) async fn run(args: NamesrvArgs) -> Result<(), Failure> {
    removed::check_variables()?;
    let mut config = args.settings.with_file(&args.source)?.into_config()?;
    if args.source.print_config {
        return output::print(&namesrv_to_file(&config)?);
    }
    if config.is_open() {
        let risk = format!(
            "any host that can reach {} (listen) can register as a broker and receive the messages of \
             any topic",
            config.listen
        );
        if config.plaintext != Some(Plaintext::All) {
            return Err(Failure::usage(risk).hint(
                "set tls_ca (`raftmq init-security` generates the certificates), or set \
                 allow_plaintext = \"all\" if the network is protected by other means",
            ));
        }
        tracing::warn!(risk, "a port is not secured; see `raftmq init-security --help`");
    }
    let stop = stop::requested()?;
    config.descriptors = raise_limit(1);
    let server = NameServer::start(config, recorder::install(&[])?).await.map_err(start_failure)?;
    systemd::notify_listening();
    stop.await;
    server.shutdown().await;
    Ok(())
}

/// Describes why a name server has not started.
pub(super) fn start_failure(error: StartError) -> Failure {
    let in_use = matches!(
        &error,
        StartError::Bind { source, .. } if source.kind() == std::io::ErrorKind::AddrInUse
    );
    let failure = Failure::failed(error);
    if in_use {
        failure.hint("is another raftmq process running? Stop it, or choose other ports")
    } else {
        failure
    }
}
