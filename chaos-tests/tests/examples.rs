//! Runs the commands of `examples/README.md` in a copy of each example, against a real broker, and
//! checks that the consumer receives what the producer sent.

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use libtest_mimic::{Arguments, Trial};
use raftmq_chaos_tests::driver::Client;
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::process::Process;
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_test_cluster::{eventually, paths};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples");
/// The time allowed for a command to finish, including downloads and compilation.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// The time allowed for a consumer to start and to receive all messages.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(120);
const MESSAGE_COUNT: usize = 3;
/// The example that is only compiled, because it needs a container engine.
const TESTCONTAINERS: &str = "testcontainers";

/// Runs before each command. Tools such as `go run` start child processes, so the whole process
/// group is killed when the test closes the shell's standard input or exits. The variables that
/// `cargo test` sets would make Cargo compile the Rust driver's dependencies again.
const PRELUDE: &str = r#"
(read -r; kill -KILL 0) <&0 &
exec < /dev/null
unset "${!CARGO_PKG_@}" CARGO_MANIFEST_DIR RUSTC_WORKSPACE_WRAPPER
"#;

fn main() -> anyhow::Result<ExitCode> {
    let mut trials = Vec::new();
    for entry in fs::read_dir(EXAMPLES)? {
        let entry = entry?;
        if entry.file_name() == TESTCONTAINERS {
            let run = || compile_testcontainers().map_err(|error| format!("{error:#}").into());
            trials.push(Trial::test("testcontainers_example_compiles", run));
        } else if entry.file_type()?.is_dir() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let test = format!("{}_example_receives_what_it_sent", name.replace('-', "_"));
            let run = move || run_example(&name).map_err(|error| format!("{error:#}").into());
            trials.push(Trial::test(test, run));
        }
    }
    // The examples use the clients' default timeouts, which a JVM can exceed while a compiler runs.
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(1);
    Ok(libtest_mimic::run(&arguments, trials).exit_code())
}

#[tokio::main(flavor = "current_thread")]
async fn run_example(name: &str) -> anyhow::Result<()> {
    let commands = documented_commands(name)?;
    let [setup @ .., send, receive] = commands.as_slice() else {
        bail!("the commands of {name} must end with a producer and a consumer");
    };
    let directory = copy_example(name)?;

    // As with `raftmq dev`, nothing creates the topic and the consumer group beforehand.
    let options = ["--auto-create-topics=true", "--auto-create-groups=true"];
    let size = ClusterSize { name_servers: 1, brokers: 1 };
    let site_for = |server: &str| ServerPlacement::loopback(&directory, server);
    let cluster = Cluster::start_at(&directory, size, &options, site_for).await?;
    cluster.wait_for_routes(1).await?;
    let mut environment = build_environment(name)?;
    environment.push(("RAFTMQ_ENDPOINT", cluster.endpoint().into()));
    environment.push(("AMQP_URL", format!("amqp://{}", cluster.client_addresses()[0]).into()));
    let shell = Shell { working_directory: directory.join(name), logs: directory, environment };

    for command in setup {
        shell.run("setup", command).await?;
    }
    if name == "python" {
        run_features(&shell, &cluster).await?;
    }
    let output = shell.run("producer", send).await?;
    let sent = messages(&output, "sent ");
    ensure!(sent.len() == MESSAGE_COUNT, "expected {MESSAGE_COUNT} sent messages:\n{output}");
    let consumer = shell.start("consumer", receive)?;
    eventually(&format!("the messages {sent:?}"), RECEIVE_TIMEOUT, async || {
        let output = consumer.stdout()?;
        ensure!(messages(&output, "received ") == sent, "{output}\n{}", consumer.log_tail());
        Ok(())
    })
    .await
}

#[tokio::main(flavor = "current_thread")]
async fn compile_testcontainers() -> anyhow::Result<()> {
    let directory = copy_example(TESTCONTAINERS)?;
    let environment = build_environment(TESTCONTAINERS)?;
    let shell =
        Shell { working_directory: directory.join(TESTCONTAINERS), logs: directory, environment };
    shell.run("compile", "mvn --quiet test-compile").await.map(drop)
}

/// Copies an example into a new directory, and returns that directory.
fn copy_example(name: &str) -> anyhow::Result<PathBuf> {
    let directory = paths::scratch(&format!("example-{name}"))?;
    let mut copy = Command::new("cp");
    copy.arg("-R").arg(format!("{EXAMPLES}/{name}")).arg(&directory);
    ensure!(copy.status()?.success(), "failed to copy the example: {copy:?}");
    Ok(directory)
}

/// Runs the README's sections on single features, which reuse the Python example's installation.
async fn run_features(shell: &Shell, cluster: &Cluster) -> anyhow::Result<()> {
    let output = run_section(shell, "Idempotent sends").await?;
    ensure!(messages(&output, "sent ").len() == 2 * MESSAGE_COUNT, "a send is missing:\n{output}");
    let stored_count = cluster.stored_messages("payments").await?.len();
    ensure!(stored_count == MESSAGE_COUNT, "the topic stores {stored_count} messages");
    let output = run_section(shell, "Canary lanes").await?;
    ensure!(messages(&output, "received ").len() == 2, "a message is missing:\n{output}");
    Ok(())
}

/// Runs the commands of the README's section with this title, and returns their output.
async fn run_section(shell: &Shell, title: &str) -> anyhow::Result<String> {
    let readme = fs::read_to_string(format!("{EXAMPLES}/README.md"))?;
    let section = readme.lines().skip_while(|line| line.strip_prefix("## ") != Some(title));
    let block = section.skip_while(|line| *line != "```sh").skip(1);
    let raftmq = format!("raftmq() {{ '{}' \"$@\"; }}", paths::binary()?.display());
    let mut output = String::new();
    for (number, command) in block.take_while(|line| *line != "```").enumerate() {
        let name = format!("{}-{number}", title.replace(' ', "-"));
        output += &shell.run(&name, &format!("{raftmq}; {command}")).await?;
    }
    Ok(output)
}

/// Returns the lines of the README's code block that follow `cd examples/<name>`.
fn documented_commands(name: &str) -> anyhow::Result<Vec<String>> {
    let readme = fs::read_to_string(format!("{EXAMPLES}/README.md"))?;
    let first = format!("cd examples/{name}");
    let (_, rest) = readme
        .split_once(&format!("\n{first}\n"))
        .with_context(|| format!("examples/README.md has no code block with `{first}`"))?;
    Ok(rest.lines().take_while(|line| *line != "```").map(str::to_owned).collect())
}

/// Returns the variables that make an example reuse what its client's driver has already
/// downloaded or compiled. Maven shares its local repository by default.
fn build_environment(name: &str) -> anyhow::Result<Vec<(&'static str, OsString)>> {
    Ok(match name {
        "go" => vec![("GOFLAGS", "-trimpath".into())],
        "nodejs" => {
            vec![("npm_config_prefer_offline", "true".into()), ("npm_config_audit", "false".into())]
        }
        "python" => {
            Client::Python.build()?;
            let mut path = paths::client_output("python")?.join("venv/bin:").into_os_string();
            path.push(std::env::var_os("PATH").unwrap_or_default());
            // Without an index, pip fails instead of replacing the driver's version of the client.
            vec![("PATH", path), ("PIP_NO_INDEX", "1".into()), ("PIP_NO_DEPS", "1".into())]
        }
        "rust" => vec![("CARGO_TARGET_DIR", paths::client_output("rust")?.into())],
        // These options shorten the start of a JVM.
        _ => vec![("JAVA_TOOL_OPTIONS", "-XX:+UseSerialGC -XX:TieredStopAtLevel=1".into())],
    })
}

/// Returns the sorted lines that start with `prefix`, without it. Each identifies a message.
fn messages<'a>(output: &'a str, prefix: &str) -> Vec<&'a str> {
    let mut messages: Vec<_> =
        output.lines().filter_map(|line| line.strip_prefix(prefix)).collect();
    messages.sort_unstable();
    messages
}

struct Shell {
    working_directory: PathBuf,
    logs: PathBuf,
    environment: Vec<(&'static str, OsString)>,
}

impl Shell {
    fn start(&self, name: &str, command: &str) -> anyhow::Result<Process> {
        let mut bash = Command::new("bash");
        bash.arg("-c").arg(format!("{PRELUDE}{command}")).process_group(0);
        bash.current_dir(&self.working_directory).envs(self.environment.iter().cloned());
        Process::start(name, &self.logs, bash)
    }

    /// Runs `command` to completion and returns its standard output.
    async fn run(&self, name: &str, command: &str) -> anyhow::Result<String> {
        let mut process = self.start(name, command)?;
        let status = process.wait_for_exit(COMMAND_TIMEOUT).await?;
        let output = process.stdout()?;
        ensure!(status.success(), "`{command}` failed: {status}\n{output}{}", process.log_tail());
        Ok(output)
    }
}
