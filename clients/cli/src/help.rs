//! Lays out `maniac --help`, which groups the commands by task.
//!
//! Clap lists all subcommands under one heading, so the list is written into its template instead.

use clap::Subcommand;

/// The headings and their commands. The main job comes first.
const GROUPS: [(&str, &[&str]); 8] = [
    (
        "Bring commits to DuckDB, a lake or a stream",
        &["query", "serve", "follow", "publish"],
    ),
    ("Work with a store", &["status", "sql", "import", "export"]),
    ("Read the history", &["log", "show", "blame", "diff"]),
    (
        "Branch, merge and undo",
        &["branch", "tag", "merge", "revert", "reset", "migrate"],
    ),
    (
        "Back up and restore",
        &["run", "backup", "restore", "histories", "verify"],
    ),
    (
        "Replicate between machines",
        &["cluster", "clone", "pull", "push", "sync"],
    ),
    ("Check and clean up", &["fsck", "gc", "erase"]),
    ("Set up a shell", &["completions"]),
];

/// Returns the template of the main help. Panics if a group names a command that `C` lacks.
pub(crate) fn template<C: Subcommand>() -> String {
    let commands = C::augment_subcommands(clap::Command::default());
    let header = commands.get_styles().get_header();
    let literal = commands.get_styles().get_literal();
    let name_lengths = commands
        .get_subcommands()
        .map(|command| command.get_name().len());
    let width = name_lengths.max().unwrap_or_default();

    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        text += &format!("{header}{heading}:{header:#}\n");
        for name in names {
            let about = commands
                .find_subcommand(name)
                .and_then(clap::Command::get_about)
                .expect("a group has only commands with a description");
            text += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
        text += "\n";
    }
    text += &format!("{header}Options:{header:#}\n");
    text + "{options}{after-help}"
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::GROUPS;
    use crate::args::Args;

    #[test]
    fn each_visible_command_is_in_one_group() {
        let args = Args::command();
        let mut visible: Vec<&str> = args
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(clap::Command::get_name)
            .collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();

        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }
}
