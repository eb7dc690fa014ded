//! Builds and runs the unmodified Spring Boot example in `examples/spring-boot`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use raftmq_chaos_tests::cluster::{Cluster, ClusterSize};
use raftmq_chaos_tests::process::Process;
use raftmq_chaos_tests::site::ServerPlacement;
use raftmq_chaos_tests::{eventually, paths};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/spring-boot");
/// The time allowed for the application to start and to resolve its transaction, which the broker
/// checks after 6 s.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test]
async fn the_application_sends_and_receives_its_orders() -> anyhow::Result<()> {
    let directory = paths::scratch("spring")?;
    let copied = Command::new("cp").args(["-r", EXAMPLE, "."]).current_dir(&directory).status()?;
    let source = directory.join("spring-boot");
    let mut build = Command::new("mvn");
    let built = build.args(["--batch-mode", "--quiet", "package"]).current_dir(&source).status()?;
    ensure!(copied.success() && built.success(), "failed to build the example");

    let options = ["--auto-create-topics=true", "--auto-create-groups=true"];
    let site_for = |name: &str| ServerPlacement::loopback(&directory, name);
    let cluster = Cluster::start_at(&directory, ClusterSize::default(), &options, site_for).await?;
    let mut application = start(&directory, &cluster.endpoint())?;
    eventually("all orders", RECEIVE_TIMEOUT, async || {
        let printed = application.stdout()?;
        for order in ["a book", "a map", "a lamp"] {
            let count = printed.lines().filter(|line| *line == format!("received {order}")).count();
            ensure!(count == 1, "{order} was received {count} times\n{}", application.log_tail());
        }
        Ok(())
    })
    .await?;
    application.kill()
}

fn start(directory: &Path, name_server: &str) -> anyhow::Result<Process> {
    let mut run = Command::new("java");
    run.args(["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-jar"]);
    run.arg(directory.join("spring-boot/target/shop.jar"));
    run.arg(format!("--rocketmq.name-server={name_server}"));
    Process::start("shop", directory, run)
}
