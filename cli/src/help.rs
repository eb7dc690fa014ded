//! Lists the commands in sections in the top-level help, because clap has only one list.

use std::fmt::Write;

use clap::Command;
use clap::builder::StyledStr;

/// The heading and the commands of each section.
const SECTIONS: &[(&str, &[&str])] = &[
    ("Servers", &["dev", "namesrv", "broker"]),
    (
        "Messaging",
        &[
            "topic",
            "group",
            "subscription",
            "message",
            "dlq",
            "lite-topic",
            "transaction",
            "client",
        ],
    ),
    ("Security", &["user", "policy", "team", "audit", "init-security"]),
    ("Cluster", &["cluster", "catalog", "site", "config", "export", "apply"]),
    ("Backup and migration", &["backup", "migrate"]),
    ("Diagnostics", &["doctor", "verify", "bench", "debug", "log"]),
    ("Setup", &["profile", "completions", "man", "version"]),
];

/// Returns `cli` with a help text that lists its commands by section.
pub fn with_sections(cli: Command) -> Command {
    let names = SECTIONS.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    let heading = *cli.get_styles().get_header();
    let mut template = StyledStr::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (title, names) in SECTIONS {
        // The names are padded, so that the descriptions of all sections start in one column.
        let entries = names.iter().filter_map(|name| {
            let about = cli.find_subcommand(name)?.get_about()?.clone();
            Some(Command::new(format!("{name:width$}")).about(about))
        });
        let list = Command::new("section")
            .subcommands(entries)
            .disable_help_subcommand(true)
            .max_term_width(crate::output::COLUMNS_MAX)
            .help_template("{subcommands}")
            .render_help();
        write!(template, "\n{heading}{title}:{heading:#}\n{}", list.ansi())
            .expect("writing to a string succeeds");
    }
    write!(template, "\n{heading}Options:{heading:#}\n{{options}}{{after-help}}")
        .expect("writing to a string succeeds");
    cli.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn every_command_is_in_one_section() {
        let cli = crate::Cli::command();
        let visible = cli.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<_> = visible.map(Command::get_name).collect();
        let mut listed: Vec<_> = SECTIONS.iter().flat_map(|(_, names)| *names).copied().collect();
        commands.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, commands);
    }
}
