//! `raftmq dev`: runs a name server and a broker group in a single process.

mod demo;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::{fs, io};

use clap::builder::ArgPredicate;
use clap::{Arg, Args};
use futures::future::{join_all, select_all, try_join_all};
use raftmq_broker::{Broker, Config, Member, cluster_setting_texts, differing_settings};
use raftmq_namesrv::NameServer;
use raftmq_proto::raftmq::ClusterSettings;
use raftmq_transport::NamedListener;

use self::demo::Demo;
use super::broker::SettingArgs;
use crate::config::{RuntimeSettings, broker_to_file, remoting_address};
use crate::descriptors::raise_limit;
use crate::exit::Failure;
use crate::{memory, output, recorder, stop};

const HOST: &str = "127.0.0.1";

/// The default client port of the name server. With this port, remoting clients are served on
/// RocketMQ's standard ports, 9876 and 10911.
const PORT_DEFAULT: u16 = 8081;
const REMOTING_NAME_SERVER_PORT: u16 = 9876;
const REMOTING_BROKER_PORT: u16 = 10_911;
/// The standard AMQP port, which the first node opens if the name server has its default port.
const AMQP_PORT: u16 = 5672;
/// The name of the listener that `--listen` adds to the name server and the first node.
const LISTENER: &str = "published";

/// The settings that `dev` derives from its own flags, or cannot give to the name server.
const REJECTED_SETTINGS: [&str; 19] = [
    "node_id",
    "members",
    "founder",
    "name_servers",
    "listeners",
    "load_balancer",
    "client_listen",
    "client_advertise",
    "remoting_listen",
    "remoting_advertise_port",
    "amqp_listen",
    "peer_listen",
    "admin_listen",
    "admin_advertise",
    "http_listen",
    "tls_certificate",
    "tls_key",
    "tls_ca",
    "allow_plaintext",
];

const AFTER_HELP: &str = "\
Every setting of `raftmq broker` works as a flag, a variable or a key of --config, apart from the
topology, the addresses and the certificates, which are rejected. auto_create_topics defaults to
true, and those topics are mixed. A cluster-wide setting, such as retention, stays in effect when a
later run omits it; the banner lists these.

Ports, with --port 8081:
  8081               client endpoint; configure your application with this port
  8080               metrics and health probes of the name server
  8181, 8281, 8381   client ports of nodes 1, 2 and 3; each is followed by the node's
                     peer port, admin port (--admin) and HTTP port (console and metrics)
  9876               RocketMQ 4 clients; with a different --port, they use that port instead
  5672               JMS and AMQP 1.0 clients; with a different --port, they use a client port

With --listen, node 1 serves port 8081, and the ports 8081, 5672 and 8184 work behind any port
mapping. RocketMQ 4 clients also need the ports 9876 and 10911.

Ctrl-C shuts down gracefully; a restart with the same --data-dir keeps all data.";

/// Run a name server and a broker group in one process, for development and tests.
#[derive(Args)]
#[command(after_long_help = AFTER_HELP, mut_args = hide_setting)]
pub struct DevArgs {
    /// Number of brokers in the broker group, typically 1, 3 or 5; with --listen, the default is 1
    #[arg(long, default_value_t = 3, value_name = "COUNT",
          default_value_if("listen", ArgPredicate::IsPresent, "1"),
          value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,

    /// Client port of the name server, from which all other ports are derived
    #[arg(long, default_value_t = PORT_DEFAULT, value_name = "PORT",
          value_parser = clap::value_parser!(u16).range(2..=64_000))]
    port: u16,

    /// Serve clients and the console on this address, without authentication; the container image
    /// sets 0.0.0.0
    #[arg(long, env = "RAFTMQ_DEV_LISTEN", value_name = "IP")]
    listen: Option<IpAddr>,

    /// Address at which RocketMQ 4 (remoting) clients reach port 10911 of --listen [default:
    /// 127.0.0.1:10911]
    #[arg(long, requires = "listen", value_name = "HOST:PORT", value_parser = remoting_address)]
    advertise: Option<(String, u16)>,

    /// Add sample topics and consumer groups with steady traffic
    #[arg(long)]
    demo: bool,

    #[command(flatten)]
    settings: SettingArgs,
}

/// Keeps the broker's settings out of the help, apart from the data directory. It also ignores the TLS
/// variables, which a user exports for the commands that manage another cluster.
fn hide_setting(argument: Arg) -> Arg {
    let for_commands = ["tls_ca", "tls_certificate", "tls_key", "allow_plaintext"];
    if for_commands.contains(&argument.get_id().as_str()) {
        return argument.env(None).hide(true);
    }
    let is_own = argument.get_env().is_none()
        || ["listen", "data_dir"].contains(&argument.get_id().as_str());
    argument.hide(!is_own)
}

pub(crate) async fn run(args: DevArgs) -> Result<(), Failure> {
    let mut stop = std::pin::pin!(stop::requested()?);
    let common = common_config(&args)?;
    let Servers { name_server: name_server_config, nodes } = Servers::new(&args, &common);
    if args.settings.file.print_config {
        return output::print(&broker_to_file(&nodes[0])?);
    }
    prepare(&common.data_dir, args.nodes)?;
    let endpoint = name_server_config.listen.clone();
    // The nodes share the recorder, so its series belong to none of them.
    let [cluster, broker_group, (node, _)] = nodes[0].metric_labels();
    let metrics = recorder::install(&[cluster, broker_group, (node, "dev".to_owned())])?;
    let descriptors = raise_limit(args.nodes as usize + 1);
    let config = raftmq_namesrv::Config { descriptors, ..name_server_config };
    let name_server =
        NameServer::start(config, metrics.clone()).await.map_err(super::namesrv::start_failure)?;
    let memory_limit_bytes = memory::detect_limit().map(|bytes| bytes / args.nodes);
    let start = |config| {
        let mut config = Config { descriptors, ..config };
        let node_id = config.node_id;
        let SettingArgs { variables, file, .. } = &args.settings;
        let settings = RuntimeSettings::for_dev(variables, file.clone(), &config);
        config.settings = Some(Arc::new(settings));
        config.memory_limit_bytes = config.memory_limit_bytes.or(memory_limit_bytes);
        let metrics = metrics.clone();
        async move {
            Broker::start(config, metrics).await.map_err(|error| {
                Failure::failed(format!("failed to start node {node_id}: {error}"))
            })
        }
    };
    let brokers = tokio::select! {
        brokers = try_join_all(nodes.into_iter().map(start)) => brokers?,
        () = &mut stop => return Ok(()),
    };

    let result = tokio::select! {
        () = stop => Ok(()),
        result = serve(&args, &common, endpoint, &name_server, &brokers) => result,
    };
    // Stop all brokers concurrently and without a leadership transfer, because no node remains to
    // take over.
    join_all(brokers.into_iter().map(Broker::stop)).await;
    name_server.shutdown().await;
    result
}

/// Returns the configuration that all nodes share: the ordinary settings, with the defaults of `dev`.
fn common_config(args: &DevArgs) -> Result<Config, Failure> {
    let settings = args.settings.load()?;
    let stated = settings.stated_keys();
    if let Some(key) = REJECTED_SETTINGS.into_iter().find(|key| stated.contains(*key)) {
        return Err(Failure::usage(format!("`raftmq dev` does not support the setting {key}"))
            .hint("use --nodes, --port, --listen and --advertise, or run `raftmq broker`"));
    }
    let mut config = settings.into_config()?;
    check_demo(args, config.require_auth)?;
    config.founder.clone_from(&config.broker_group);
    // No password is checked without `require_auth`, and a mapped port hides that a client is local.
    let is_open = args.listen.is_some() && !config.require_auth;
    config.amqp_plaintext_passwords |= is_open && !stated.contains("amqp_plaintext_passwords");
    config.allow_anonymous |= is_open && !stated.contains("allow_anonymous");
    config.open_console |= is_open && !stated.contains("open_console");
    config.auto_create_topics |= !stated.contains("auto_create_topics");
    // A stated value replaces the one that an earlier run has stored.
    let derived = ["auto_create_topics", "auto_create_groups", "amqp_plaintext_passwords"];
    config.stated_keys.extend(derived.map(str::to_owned));
    config.auto_creates_mixed_topics = true;
    Ok(config)
}

fn check_demo(args: &DevArgs, requires_auth: bool) -> Result<(), Failure> {
    if args.demo && requires_auth {
        return Err(Failure::usage(
            "--demo has no credentials, so it cannot run with require_auth",
        )
        .hint("omit --demo, or use a new --data-dir without that setting"));
    }
    Ok(())
}

/// Prints the startup banner once clients can find a leader, and runs the demo. Exits the process
/// if a node fails.
async fn serve(
    args: &DevArgs,
    common: &Config,
    name_server_address: String,
    name_server: &NameServer,
    brokers: &[Broker],
) -> Result<(), Failure> {
    let failed = select_all(brokers.iter().map(|broker| Box::pin(broker.failed())));
    let announce = async {
        join_all(brokers.iter().map(Broker::ready)).await;
        name_server.ready().await;
        let effective = brokers.iter().find_map(Broker::leader_settings);
        let effective = effective.unwrap_or_else(|| common.cluster_settings());
        check_demo(args, effective.require_auth())?;
        let demo =
            if args.demo { Some(Box::pin(Demo::start(name_server_address)).await?) } else { None };
        output::print(&banner(args, common, &effective, &program()))?;
        if let Some(demo) = demo {
            demo.run().await;
        }
        std::future::pending().await
    };
    tokio::select! {
        result = announce => result,
        (error, index, _) = failed => {
            raftmq_broker::fatal_exit(&format!("node {} failed: {error}", index + 1))
        }
    }
}

/// Creates the data directories. Rejects a directory created for a different number of nodes,
/// because the broker group persists its membership.
fn prepare(data_dir: &Path, nodes: u64) -> Result<(), Failure> {
    let unusable = |error: io::Error| {
        Failure::failed(format!("failed to prepare {}: {error}", data_dir.display()))
    };
    fs::create_dir_all(data_dir).map_err(unusable)?;
    let mut found: u64 = 0;
    for entry in fs::read_dir(data_dir).map_err(unusable)? {
        let name = entry.map_err(unusable)?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix("node-")?.parse().ok());
        // Use the highest node id, not the directory count, because a node may have lost its disk.
        found = found.max(number.unwrap_or(0));
    }
    if found != 0 && found != nodes {
        let message = format!("{} was created for {found} nodes", data_dir.display());
        let hint = format!(
            "use --nodes {found} or a different --data-dir. If node-{nodes} was lost, create it as \
             an empty directory"
        );
        return Err(Failure::usage(message).hint(hint));
    }
    // Create every directory before the first node starts, so that the next run finds the same node
    // count even if this run is interrupted.
    for node_id in 1..=nodes {
        fs::create_dir_all(directory(data_dir, node_id)).map_err(unusable)?;
    }
    Ok(())
}

fn directory(data_dir: &Path, node_id: u64) -> PathBuf {
    data_dir.join(format!("node-{node_id}"))
}

/// The configurations of all servers.
struct Servers {
    name_server: raftmq_namesrv::Config,
    /// The brokers, in the order of their node IDs.
    nodes: Vec<Config>,
}

impl Servers {
    fn new(args: &DevArgs, common: &Config) -> Self {
        let name_server = raftmq_namesrv::Config {
            listen: address(args.port),
            http_listen: address(args.port - 1),
            remoting_listen: (args.port == PORT_DEFAULT)
                .then(|| address(REMOTING_NAME_SERVER_PORT)),
            tls: common.tls.clone(),
            ..raftmq_namesrv::Config::default()
        };
        let nodes = (1..=args.nodes).map(|node_id| node_config(args, common, node_id)).collect();
        let mut servers = Self { name_server, nodes };
        if let Some(ip) = args.listen {
            servers.publish(args, ip);
        }
        servers
    }

    /// Moves the ports for clients from loopback to `ip`. The first node takes the name server's
    /// client port, so that a gRPC client needs only one mapped port.
    fn publish(&mut self, args: &DevArgs, ip: IpAddr) {
        let published = |port| SocketAddr::new(ip, port).to_string();
        self.name_server.listen = address(args.port + 1);
        if self.name_server.remoting_listen.take().is_some() {
            self.name_server.listeners.push(NamedListener {
                name: LISTENER.to_owned(),
                listen: published(REMOTING_NAME_SERVER_PORT),
                ..NamedListener::default()
            });
        }
        for node in &mut self.nodes {
            node.name_servers = vec![self.name_server.listen.clone()];
        }

        let first = &mut self.nodes[0];
        let remoting = remoting_port(args, 1);
        let (host, mapped_port) = args.advertise.clone().unwrap_or((HOST.to_owned(), remoting));
        // The other nodes lack this listener, so its routes list only the first node, which forwards
        // requests to the leader.
        first.listeners.push(NamedListener {
            name: LISTENER.to_owned(),
            listen: published(args.port),
            advertise: Some(format!("{host}:{}", args.port)),
            remoting_listen: Some(published(remoting)),
            remoting_advertise_port: Some(mapped_port),
            echoes_endpoints: true,
            ..NamedListener::default()
        });
        first.remoting_listen = None;
        first.amqp_listen = first.amqp_listen.is_some().then(|| published(AMQP_PORT));
        first.http_listen = published(client_port(args, 1) + 3);
    }
}

fn client_port(args: &DevArgs, node_id: u64) -> u16 {
    args.port + 100 * node_id as u16
}

/// Returns the remoting port of a node.
fn remoting_port(args: &DevArgs, node_id: u64) -> u16 {
    match args.port {
        PORT_DEFAULT => REMOTING_BROKER_PORT + 10 * (node_id as u16 - 1),
        _ => client_port(args, node_id) + 10,
    }
}

fn node_config(args: &DevArgs, common: &Config, node_id: u64) -> Config {
    let member =
        |node_id| Member { node_id, peer_address: address(client_port(args, node_id) + 1) };
    let client = client_port(args, node_id);
    Config {
        node_id,
        members: (1..=args.nodes).map(member).collect(),
        client_listen: address(client),
        client_advertise: address(client),
        remoting_listen: Some(address(remoting_port(args, node_id))),
        amqp_listen: (args.port == PORT_DEFAULT && node_id == 1).then(|| address(AMQP_PORT)),
        peer_listen: address(client + 1),
        admin_listen: address(client + 2),
        http_listen: address(client + 3),
        name_servers: vec![address(args.port)],
        data_dir: directory(&common.data_dir, node_id),
        // Each node can change its own rate at run time.
        recovery_bytes_per_second: Arc::new(common.recovery_bytes_per_second.load(Relaxed).into()),
        ..common.clone()
    }
}

fn address(port: u16) -> String {
    format!("{HOST}:{port}")
}

/// Returns the words with which the user runs this binary in another terminal.
fn program() -> String {
    // Docker and Podman mark their containers with these files. With another path than the image's, the user
    // works inside the container.
    let engines = [("/.dockerenv", "docker"), ("/run/.containerenv", "podman")];
    let engine = engines.into_iter().find(|(marker, _)| Path::new(marker).exists());
    let path = std::env::args_os().next().unwrap_or_default();
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    if let (Some((_, engine)), Some(id)) = (engine, container_id(&mounts))
        && path == "/usr/bin/raftmq"
    {
        return format!("{engine} exec {id} raftmq");
    }
    raftmq_proto::names::shell_quote(&path.to_string_lossy()).to_string()
}

/// Returns the container's short ID. The engine mounts `/etc/hostname` from a directory that is named after the full ID.
fn container_id(mountinfo: &str) -> Option<&str> {
    let mount = mountinfo.lines().find(|line| line.contains(" /etc/hostname "))?;
    let is_id = |name: &&str| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    mount.rsplit('/').find(is_id).map(|id| &id[..12])
}

/// Describes the `effective` settings that differ from the configured ones, because an earlier run has stored them.
fn kept_settings(common: &Config, effective: &ClusterSettings) -> String {
    let kept = cluster_setting_texts(&differing_settings(effective, &common.cluster_settings()));
    if kept.is_empty() {
        return String::new();
    }
    let kept: Vec<_> = kept.iter().map(|(key, value)| format!("{key} = {value}")).collect();
    format!(
        "An earlier run has left {}. To change a setting, state it at startup. If it is then still \
         listed here, `cluster status` shows the remedy.\n",
        kept.join(", ")
    )
}

fn banner(args: &DevArgs, common: &Config, effective: &ClusterSettings, program: &str) -> String {
    let nodes = match args.nodes {
        1 => "1 node".to_owned(),
        nodes => format!("{nodes} nodes"),
    };
    // With the default port, the suggested commands need no address flags.
    let endpoint = match args.port {
        PORT_DEFAULT => String::new(),
        port => format!(" --endpoint {HOST}:{port}"),
    };
    let exposure = match args.listen {
        _ if effective.require_auth() => {
            "Commands also need RAFTMQ_ACCESS_KEY and RAFTMQ_SECRET_KEY.\n".to_owned()
        }
        Some(ip) => format!(
            "These ports listen on {ip} without authentication. Behind a port mapping, use the \
             mapped ports.\n"
        ),
        None => String::new(),
    };
    let commands = [
        (!effective.auto_create_topics()).then_some("topic create demo"),
        (!effective.auto_create_groups()).then_some("group create readers"),
        Some("message send demo 'hello'"),
        Some("message receive demo --group readers"),
    ];
    let commands = commands.iter().flatten().map(|words| format!("  {program} {words}{endpoint}"));
    format!(
        "\
RaftMQ is ready: {nodes}, data in {data_dir}
  endpoint for RocketMQ 5 clients   {HOST}:{port}
  name server for RocketMQ 4        {remoting_host}:{remoting}
  URI for JMS and AMQP 1.0 clients  amqp://{HOST}:{amqp}
  console, in a browser             http://{HOST}:{http}
  metrics                           http://{HOST}:{http}/metrics
{exposure}{kept}
Next, in another terminal:
{commands}

Press Ctrl-C to stop; all data is kept.
",
        data_dir = common.data_dir.display(),
        commands = commands.collect::<Vec<_>>().join("\n"),
        kept = kept_settings(common, effective),
        port = args.port,
        remoting_host = args.advertise.as_ref().map_or(HOST, |(host, _)| host),
        remoting = if args.port == PORT_DEFAULT { REMOTING_NAME_SERVER_PORT } else { args.port },
        amqp = if args.port == PORT_DEFAULT { AMQP_PORT } else { client_port(args, 1) },
        http = client_port(args, 1) + 3,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(flags: &str) -> DevArgs {
        let command = DevArgs::augment_args(clap::Command::new("dev").no_binary_name(true));
        let matches = command.try_get_matches_from(flags.split_whitespace()).unwrap();
        clap::FromArgMatches::from_arg_matches(&matches).unwrap()
    }

    fn node(flags: &str, node_id: u64) -> Config {
        let args = args(flags);
        node_config(&args, &common_config(&args).unwrap(), node_id)
    }

    fn text(flags: &str) -> String {
        let common = common_config(&args(flags)).unwrap();
        banner(&args(flags), &common, &common.cluster_settings(), "bin/raftmq")
    }

    #[test]
    fn ports_match_the_documentation() {
        let second = node("--data-dir data", 2);
        assert_eq!(second.client_listen, "127.0.0.1:8281");
        assert_eq!(second.peer_listen, "127.0.0.1:8282");
        assert_eq!(second.admin_listen, "127.0.0.1:8283");
        assert_eq!(second.http_listen, "127.0.0.1:8284");
        assert_eq!(second.members.len(), 3);
        assert_eq!(second.members[1].peer_address, second.peer_listen);
        assert_eq!(second.data_dir, Path::new("data/node-2"));
        node("--nodes 9 --port 64000", 9);
        assert_eq!(node("", 1).remoting_listen.as_deref(), Some("127.0.0.1:10911"));
        assert!(text("").contains("127.0.0.1:9876"));
    }

    #[test]
    fn every_setting_takes_effect_or_is_rejected() {
        let settings =
            |config: &Config| broker_to_file(config).unwrap().parse::<toml::Table>().unwrap();
        let args = args("--listen 0.0.0.0 --nodes 3");
        let common = common_config(&args).unwrap();
        let stated = settings(&common);
        for node in Servers::new(&args, &common).nodes {
            for (key, value) in settings(&node) {
                let is_derived = REJECTED_SETTINGS.contains(&&*key) || key == "data_dir";
                assert!(is_derived || stated.get(&key) == Some(&value), "{key} is overwritten");
            }
        }
        let rejected = common_config(&self::args("--peer-listen a:1")).unwrap_err().to_string();
        assert!(rejected.contains("does not support the setting peer_listen"), "{rejected}");
    }

    #[test]
    fn settings_override_the_defaults() {
        let default = node("--listen 0.0.0.0", 1);
        assert!(default.auto_create_topics && default.open_console);
        let stated = node("--listen 0.0.0.0 --auto-create-topics=false --open-console=false", 1);
        assert!(!stated.auto_create_topics && !stated.open_console);
        assert_eq!(node("--retention 1h", 2).retention.as_secs(), 3600);
    }

    #[test]
    fn only_the_first_node_of_the_default_cluster_opens_the_amqp_port() {
        assert_eq!(node("", 1).amqp_listen.as_deref(), Some("127.0.0.1:5672"));
        assert_eq!(node("", 2).amqp_listen, None);
        assert_eq!(node("--port 9081", 1).amqp_listen, None);
        assert!(text("").contains("amqp://127.0.0.1:5672\n"));
        assert!(text("--port 9081").contains("amqp://127.0.0.1:9181\n"));
    }

    #[test]
    fn banner_adds_address_flags_for_non_default_ports() {
        assert!(text("").contains("bin/raftmq message send demo 'hello'\n"));
        assert!(text("--port 9081").contains("--group readers --endpoint 127.0.0.1:9081\n"));
        assert!(text("--listen 0.0.0.0 --advertise mq:10911").contains(" mq:9876\n"));
    }

    #[test]
    fn banner_creates_the_topic_only_if_the_send_would_not() {
        assert!(!text("").contains(" create "));
        assert!(text("--auto-create-topics=false").contains("raftmq topic create demo\n"));
    }

    #[test]
    fn container_id_comes_from_the_mount_of_the_host_name() {
        let id = "0123456789abcdef".repeat(4);
        let volume =
            format!("1 2 8:1 /volumes/{}/_data /data rw - ext4 /dev/sda1 rw", "f".repeat(64));
        for source in [format!("containers/{id}"), format!("overlay-containers/{id}/userdata")] {
            let mounts = format!(
                "{volume}\n3 2 8:1 /{source}/hostname /etc/hostname rw - ext4 /dev/sda1 rw"
            );
            assert_eq!(container_id(&mounts), Some("0123456789ab"));
        }
        assert_eq!(container_id(&volume), None);
    }

    #[test]
    fn data_dir_with_a_different_node_count_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("new");
        prepare(&data, 3).unwrap();
        prepare(&data, 3).unwrap();
        let failure = prepare(&data, 1).unwrap_err().to_string();
        assert!(failure.contains("--nodes 3"), "{failure}");
        fs::remove_dir(data.join("node-2")).unwrap();
        prepare(&data, 3).unwrap();
        fs::remove_dir(data.join("node-3")).unwrap();
        let failure = prepare(&data, 3).unwrap_err().to_string();
        assert!(failure.contains("If node-3 was lost"), "{failure}");
    }
}
