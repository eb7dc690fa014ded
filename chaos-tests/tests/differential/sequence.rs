//! Parses the request templates and the sequences. `chaos-tests/differential/README.md` describes
//! their format.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, bail, ensure};
use serde::Deserialize;

/// The kind of server that a request is exchanged with.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "snake_case")]
pub enum Server {
    #[default]
    Broker,
    NameServer,
}

/// The direction of a request, and whether it gets a response.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum Exchange {
    /// The client sends the request and waits for the response.
    #[default]
    Call,
    /// The client sends the request and expects no response.
    OneWay,
    /// The client waits until the server sends the request.
    FromServer,
}

/// A request template from `requests.toml`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    pub code: i32,
    #[serde(default)]
    pub server: Server,
    #[serde(default)]
    pub exchange: Exchange,
    /// The default arguments, in the syntax of a step.
    #[serde(default)]
    arguments: String,
    /// The names of the arguments that are not header fields.
    #[serde(default)]
    pub parameters: Vec<String>,
    #[serde(default)]
    pub body: String,
    /// The header field that holds the message properties.
    pub properties_field: Option<String>,
    /// Whether each word of the body is one message of a batch.
    #[serde(default)]
    pub is_batch: bool,
    /// Whether the response also lists the topics, groups or users of other sequences.
    #[serde(default)]
    pub lists_all: bool,
    /// The patterns of the response paths of which only the presence is compared.
    #[serde(default)]
    pub opaque: Vec<String>,
}

/// A list of requests that is played on its own connections, topics and groups.
pub struct Sequence {
    /// The name as `file/sequence`.
    pub name: String,
    pub steps: Vec<Step>,
}

/// One line of a sequence.
pub struct Step {
    /// The line without its response code. It identifies the step in reports.
    pub text: String,
    /// The name by which later steps refer to the response.
    pub label: Option<String>,
    /// Whether the request is repeated until the response has the code `code`.
    pub repeats: bool,
    pub request: Request,
    /// The template's arguments, overridden by those of the step.
    pub arguments: BTreeMap<String, String>,
    /// The response code of RocketMQ.
    pub code: i32,
}

/// Reads all sequences, ordered by file name.
pub fn load() -> anyhow::Result<Vec<Sequence>> {
    let directory = crate::data_directory();
    let requests = toml::from_str(&crate::read(&directory.join("requests.toml"))?)?;
    let entries = fs::read_dir(directory.join("sequences"))?;
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<anyhow::Result<Vec<_>>>()?;
    paths.sort();
    let mut sequences = Vec::new();
    for path in paths {
        let file = path.file_stem().unwrap_or_default().to_string_lossy();
        for line in crate::read(&path)?.lines() {
            if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                sequences.push(Sequence { name: format!("{file}/{name}"), steps: Vec::new() });
            } else if !line.is_empty() && !line.starts_with('#') {
                let step = parse_step(line, &requests);
                let step = step.with_context(|| format!("invalid step in {file}: {line}"))?;
                sequences.last_mut().context("the first sequence has no name")?.steps.push(step);
            }
        }
    }
    Ok(sequences)
}

/// Parses `[label:] [eventually] request [name=value]… [-> code]`.
fn parse_step(line: &str, requests: &BTreeMap<String, Request>) -> anyhow::Result<Step> {
    let (text, code) = line.rsplit_once(" -> ").unwrap_or((line, "0"));
    let mut words = split_words(text)?.into_iter().peekable();
    let label = words.next_if(|word| word.ends_with(':')).map(|word| word.replace(':', ""));
    let repeats = words.next_if(|word| word == "eventually").is_some();
    let name = words.next().context("the request is missing")?;
    let request = requests.get(&name).context("requests.toml has no such request")?.clone();
    let mut arguments = BTreeMap::new();
    for word in split_words(&request.arguments)?.into_iter().chain(words) {
        let Some((name, value)) = word.split_once('=') else { bail!("{word} has no value") };
        arguments.insert(name.to_owned(), value.to_owned());
    }
    Ok(Step { text: text.to_owned(), label, repeats, request, arguments, code: code.parse()? })
}

/// Splits at whitespace outside of double quotes, and removes the quotes.
fn split_words(text: &str) -> anyhow::Result<Vec<String>> {
    let mut is_quoted = false;
    let words = text.split(|c: char| {
        is_quoted ^= c == '"';
        c.is_whitespace() && !is_quoted
    });
    let words = words.filter(|word| !word.is_empty()).map(|word| word.replace('"', "")).collect();
    ensure!(!is_quoted, "a quote is not closed");
    Ok(words)
}
