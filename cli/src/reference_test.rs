//! Generates the reference pages of the commands and the settings from the clap definitions, and
//! checks the commands on all other pages.

use std::error::Error;
use std::{fs, io};

use clap::error::ErrorKind;
use clap::{Arg, Args, Command, CommandFactory, Parser};

use crate::Cli;
use crate::config::{BrokerSettings, NamesrvSettings};
use crate::output::COMMON_OPTIONS;
use crate::repository::{files, root};

/// The line that separates the handwritten part of a page from the generated rest.
const MARKER: &str =
    "<!-- The rest of this page is generated from the help texts in cli/src. -->\n";

/// Replaces the generated part of `page`, and fails if that changes it.
fn update(page: &str, generated: &str) {
    let path = root().join(page);
    let text = fs::read_to_string(&path).unwrap();
    let (handwritten, current) = text.split_once(MARKER).unwrap();
    if current != generated {
        fs::write(&path, format!("{handwritten}{MARKER}{generated}")).unwrap();
        panic!("{page} was out of date and has been regenerated; commit it");
    }
}

/// Escapes the characters of a help text that have a meaning in Markdown, except in code spans.
fn escape(text: &str) -> String {
    let escape_part = |(index, part): (usize, &str)| match index % 2 {
        0 => part.replace('\\', r"\\").replace('*', r"\*").replace('<', "&lt;"),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(escape_part).collect::<Vec<_>>().join("`")
}

/// Returns a row of a Markdown table.
fn row(cells: &[&str]) -> String {
    let cell = |text: &&str| escape(text).replace('|', r"\|").replace('\n', " ");
    format!("| {} |\n", cells.iter().map(cell).collect::<Vec<_>>().join(" | "))
}

fn possible_values(argument: &Arg) -> Vec<String> {
    let values = argument.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
    values.map(|value| value.get_name().to_owned()).collect()
}

fn settings<K: Args>() -> Command {
    K::augment_args(Command::new("settings"))
}

fn settings_section(server: &str, settings: &Command) -> String {
    let mut text =
        format!("\n## {server}\n\n| key | value | default | description |\n|---|---|---|---|\n");
    for argument in settings.get_arguments() {
        let help = argument.get_help().unwrap().to_string();
        let (description, default) = help.trim_end_matches(']').split_once(" [default: ").unwrap();
        let mut values = possible_values(argument);
        if values.is_empty() {
            let names = argument.get_value_names().unwrap_or_default();
            values.extend(names.iter().map(ToString::to_string));
        }
        let key = format!("`{}`", argument.get_id());
        text += &row(&[&key, &values.join(", "), default, description]);
    }
    text
}

#[test]
fn settings_page_matches_the_help_text() {
    let broker = settings_section("Broker", &settings::<BrokerSettings>());
    let name_server = settings_section("Name server", &settings::<NamesrvSettings>());
    update("docs/reference/settings.md", &(broker + &name_server));
}

/// Returns the table row for an argument, with the same details as in `--help`.
fn argument_row(argument: &Arg) -> String {
    let short = argument.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let help = argument.get_long_help().or(argument.get_help());
    let mut help = help.map(ToString::to_string).unwrap_or_default().replace("\n\n", " ");
    if argument.get_action().takes_values() {
        let values = possible_values(argument);
        if !values.is_empty() && !argument.is_hide_possible_values_set() {
            help += &format!(" [values: {}]", values.join(", "));
        }
        let defaults = argument.get_default_values().iter().map(|value| value.to_string_lossy());
        let defaults = defaults.collect::<Vec<_>>().join(",");
        if !defaults.is_empty() && !argument.is_hide_default_value_set() {
            help += &format!(" [default: {defaults}]");
        }
    }
    if !argument.is_hide_env_set()
        && let Some(variable) = argument.get_env()
    {
        help += &format!(" [env: {}]", variable.to_string_lossy());
    }
    row(&[&format!("`{short}{argument}`"), help.trim()])
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|inner| inner.get_name() != "help" && !inner.is_hide_set())
}

/// Returns a table row for the command `name` and for each of its subcommands, except for those
/// that require a subcommand.
fn command_rows(name: &str, command: &Command) -> String {
    let mut rows = String::new();
    if !command.is_subcommand_required_set() {
        rows += &row(&[&format!("`{name}`"), &command.get_about().unwrap().to_string()]);
    }
    for inner in subcommands(command) {
        rows += &command_rows(&format!("{name} {}", inner.get_name()), inner);
    }
    rows
}

/// Adds the common options of `command` and its subcommands to `options`, each flag once.
fn collect_common_options<'a>(command: &'a Command, options: &mut Vec<&'a Arg>) {
    for argument in command.get_arguments().filter(|argument| !argument.is_hide_set()) {
        let is_new = options.iter().all(|known| known.get_long() != argument.get_long());
        if is_new && argument.get_help_heading() == Some(COMMON_OPTIONS) {
            options.push(argument);
        }
    }
    subcommands(command).for_each(|inner| collect_common_options(inner, options));
}

#[test]
fn cli_page_matches_the_help_text() {
    let mut cli = Cli::command();
    cli.build();
    let mut options = Vec::new();
    collect_common_options(&cli, &mut options);
    let mut text = String::from("\n## Common options\n\n| option | description |\n|---|---|\n");
    text.extend(options.into_iter().map(argument_row));
    text += "\n## Commands\n\n| command | description |\n|---|---|\n";
    text += &command_rows("raftmq", &cli);
    update("docs/reference/cli.md", &text);
}

#[test]
fn cli_page_lists_every_exit_code_and_client_variable() {
    let page = fs::read_to_string(root().join("docs/reference/cli.md")).unwrap();
    let (handwritten, _) = page.split_once(MARKER).unwrap();
    let first_words = crate::EXIT_CODES.lines().filter_map(|line| line.split_whitespace().next());
    for code in first_words.filter(|word| word.parse::<u8>().is_ok()) {
        assert!(handwritten.contains(&format!("\n| {code} | ")), "exit code {code} is missing");
    }
    for name in crate::variables::CLIENT_VARIABLES {
        assert!(handwritten.contains(&format!("`RAFTMQ_{name}`")), "RAFTMQ_{name} is missing");
    }
}

/// Splits a shell command into its words, up to the first comment, operator or redirection.
fn arguments(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    for character in line.chars().chain([' ']) {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (None, '\'' | '"') => quote = Some(character),
            (None, ' ') if word.is_empty() => (),
            (None, ' ') => words.push(std::mem::take(&mut word)),
            (None, '#') if word.is_empty() => break,
            (None, '|' | '&' | ';' | '<' | '>' | '\\') => break,
            _ => word.push(character),
        }
    }
    words
}

#[test]
fn commands_in_the_documentation_parse() {
    let mut count = 0;
    let mut failures = Vec::new();
    for page in files(&["md"]) {
        let text = fs::read_to_string(&page).unwrap();
        // `cli/tests/processes/examples.rs` runs the examples of the help texts.
        let text = text.split(MARKER).next().unwrap();
        let quoted = text.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
        let lines = text.lines().chain(quoted).map(|line| line.trim().trim_start_matches("$ "));
        for line in lines.filter(|line| line.starts_with("raftmq ")) {
            let words = arguments(line);
            count += 1;
            // With `--help`, clap stops before it checks for missing required arguments.
            let parsed = Cli::try_parse_from(words.iter().map(String::as_str).chain(["--help"]));
            let Err(error) = parsed else { continue };
            let has_placeholder = words.iter().any(|word| {
                word.contains('$') || word.chars().all(|letter| letter.is_ascii_uppercase())
            });
            match error.kind() {
                ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => (),
                ErrorKind::InvalidValue | ErrorKind::ValueValidation if has_placeholder => (),
                // The command names a file on the reader's machine.
                _ if error.source().is_some_and(|cause| cause.is::<io::Error>()) => (),
                _ => failures.push(format!("{}: {line}\n{error}", page.display())),
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(count > 100, "only {count} commands were found: has the notation changed?");
}
