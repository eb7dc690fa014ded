//! Builds and runs the applications in `chaos-tests/ecosystem`, which use frameworks from Maven
//! Central. Each application prints one line of the form `source: value` per event.

use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::process::Process;
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_test_cluster::{eventually, paths};

const APPLICATIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/ecosystem");
/// The time allowed for each expected output. It includes the start of the application, and a
/// refresh of its routes, which takes up to 30 s.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(180);

/// A running application and its cluster.
struct Application {
    process: Process,
    cluster: Cluster,
}

impl Application {
    /// Builds the application `name`, and starts it on a new cluster that has only these topics.
    /// The cluster creates other topics automatically, like `raftmq dev`.
    async fn start(name: &str, topics: &[&str]) -> anyhow::Result<Self> {
        let directory = paths::scratch(&format!("ecosystem-{name}"))?;
        let mut copy = Command::new("cp");
        let copied = copy.args(["-r", APPLICATIONS, "."]).current_dir(&directory).status()?;
        ensure!(copied.success(), "failed to copy {APPLICATIONS}");
        let source = directory.join("ecosystem").join(name);
        let mut build = Command::new("mvn");
        let built = build.args(["--batch-mode", "--quiet", "compile"]).current_dir(&source);
        ensure!(built.status()?.success(), "failed to build the application {name}");

        let options = ["--auto-create-topics=true", "--auto-create-groups=true"];
        let site_for = |name: &str| ServerPlacement::loopback(&directory, name);
        let size = ClusterSize::default();
        let cluster = Cluster::start_at(&directory, size, &options, site_for).await?;
        let topics: Vec<_> = topics.iter().map(ToString::to_string).collect();
        cluster.create_topics_and_groups(&topics, &[]).await?;
        cluster.wait_for_routes(1).await?;

        let mut run = Command::new("java");
        run.args(["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]);
        // The client writes its logs and the offsets of broadcasting consumers to this directory.
        run.arg(format!("-Duser.home={}", directory.display()));
        run.args(["-cp", "target/classes:target/lib/*", "raftmq.Main", &cluster.endpoint()]);
        run.current_dir(&source);
        Ok(Self { process: Process::start(name, &directory, run)?, cluster })
    }

    /// Returns the values that the application has printed for `source`, in order.
    fn printed(&self, source: &str) -> anyhow::Result<Vec<String>> {
        let output = self.process.stdout()?;
        let prefix = format!("{source}: ");
        Ok(output.lines().filter_map(|line| line.strip_prefix(&prefix)).map(Into::into).collect())
    }

    /// Waits until the application has printed exactly these values for `source`, in any order.
    async fn expect(&self, source: &str, expected: &[impl ToString]) -> anyhow::Result<()> {
        let mut expected: Vec<_> = expected.iter().map(ToString::to_string).collect();
        expected.sort();
        eventually(&format!("{source} to print {expected:?}"), OUTPUT_TIMEOUT, async || {
            let mut printed = self.printed(source)?;
            printed.sort();
            ensure!(printed == expected, "it printed {printed:?}\n{}", self.process.log_tail());
            Ok(())
        })
        .await
    }
}

#[tokio::test]
async fn spring_cloud_stream_bindings_receive_their_messages() -> anyhow::Result<()> {
    let topics = ["orders", "steps", "reminders", "payments"];
    let application = Application::start("stream", &topics).await?;
    // The slowest results come first, so that unwanted messages have time to arrive at the others.
    application.expect("committed", &["accepted", "pending"]).await?;
    application.expect("delayed", &["due"]).await?;
    eventually("one dead letter", OUTPUT_TIMEOUT, async || {
        let dead_letters = application.cluster.messages("%DLQ%failing").await?;
        ensure!(dead_letters.len() == 1, "there are {} dead letters", dead_letters.len());
        Ok(())
    })
    .await?;
    application.expect("failing", &["lamp", "lamp"]).await?;
    application.expect("tagged", &["book", "map"]).await?;
    application.expect("selected", &["map", "lamp"]).await?;
    for binding in ["first", "second", "polled"] {
        application.expect(binding, &["book", "map", "lamp"]).await?;
    }
    let steps = ["created", "paid", "packed", "shipped"];
    application.expect("ordered", &steps).await?;
    assert_eq!(application.printed("ordered")?, steps);
    Ok(())
}

#[tokio::test]
async fn camel_requests_get_their_replies() -> anyhow::Result<()> {
    let application = Application::start("camel", &["requests", "replies"]).await?;
    application.expect("reply", &["ONE", "TWO", "THREE"]).await
}

#[tokio::test]
async fn calls_of_rocketmq_connect_succeed_on_an_empty_cluster() -> anyhow::Result<()> {
    let application = Application::start("connect", &[]).await?;
    application.expect("cluster", &["joined"]).await?;
    application.expect("configuration", &["a connector"]).await?;
    application.expect("sink", &(0..20).collect::<Vec<u32>>()).await?;
    let topics = ["connector-cluster-topic", "connector-config-topic", "records"];
    application.expect("created", &topics).await
}
