//! Finds options that resolve the conflicts of a refused command, by trying them in previews.
//!
//! People run the command that we suggest. It therefore only declares rules, and a policy, which
//! picks a side, is left to the user.

use std::collections::BTreeSet;
use std::io::{Write, stdout};

use crate::args::Policy;
use crate::context::Session;
use crate::failure::Result;
use crate::output::conflicts::{ConflictState, Conflicts, MAX_LISTED, Resolution};
use crate::output::terminal::{Style, Terminal, width_of};

/// The search for rules ends after this many previews.
const MAX_PREVIEWS: usize = 8;

const CHOICE_BY_COLUMN: &str = "- Decide a column with --rule TABLE.COLUMN=ours, =theirs, or for a counter =sum. No \
    choice is right for values that depend on other rows, such as the bounds of a tree.";

/// The first word of each advised rule, and what it assumes.
const MEANINGS: [(&str, &str); 8] = [
    (
        "renumber",
        "keeps both rows of one id. Only declared references follow the new id.",
    ),
    (
        "references",
        "declares that the column holds ids of that table.",
    ),
    (
        "indexed",
        "declares that the index has the rowids of that table.",
    ),
    (
        "sum",
        "treats the column as a counter, and keeps the differences of both sides.",
    ),
    (
        "default",
        "fills the column in the rows that lack it. Put in the right value.",
    ),
    (
        "identified",
        "treats two rows with this key as one, with the children of both.",
    ),
    (
        "ours",
        "keeps this side's values, which suits times and random values.",
    ),
    (
        "theirs",
        "keeps the other side's values, which suits times and random values.",
    ),
];

/// Runs the command without a change. The session then has its conflicts.
type Preview<'p> = &'p dyn Fn(&Policy) -> Result;

/// The last preview of a search for rules.
struct Attempt {
    policy: Policy,
    conflicts: Conflicts,
    succeeds: bool,
}

impl Attempt {
    /// Previews the command under `policy`, and reads the conflicts that this leaves.
    fn run(session: &Session, policy: Policy, preview: Preview<'_>) -> Result<Attempt> {
        let succeeds = preview(&policy).is_ok();
        let conflicts = Conflicts::read(session)?;
        Ok(Attempt {
            policy,
            conflicts,
            succeeds,
        })
    }

    /// Adds the rules that the conflicts suggest, until they suggest no more, or need a migration.
    fn with_rules(session: &Session, policy: Policy, preview: Preview<'_>) -> Result<Attempt> {
        let mut attempt = Attempt::run(session, policy, preview)?;
        for _ in 1..MAX_PREVIEWS {
            let mut rules = BTreeSet::from_iter(attempt.conflicts.rules());
            rules.retain(|rule| !attempt.policy.rules.contains(rule));
            // A remedy is the advice to migrate a branch first, for which no rule can substitute.
            if rules.is_empty() || attempt.conflicts.remedy().is_some() {
                break;
            }
            let mut policy = attempt.policy.clone();
            policy.rules.extend(rules);
            let next = Attempt::run(session, policy, preview)?;
            // Rules that would break a working attempt are not advised.
            if attempt.succeeds && !next.succeeds {
                break;
            }
            attempt = next;
        }
        Ok(attempt)
    }

    /// Returns these rules with another value of `--on-conflict`.
    fn policy_with(&self, on_conflict: &str) -> Policy {
        Policy {
            on_conflict: on_conflict.into(),
            rules: self.policy.rules.clone(),
        }
    }
}

/// Prints the running merge, pull or undo with the rules under which it succeeds, or else the
/// choices.
pub(crate) fn print(session: &Session, given: &Policy, preview: Preview<'_>) -> Result {
    let attempt = Attempt::with_rules(session, given.clone(), preview)?;
    if attempt.succeeds {
        return print_command(given, &attempt);
    }
    if attempt.conflicts.concern_database() {
        return Ok(());
    }
    // There is a remedy if a conflict comes from different schemas: to migrate a branch first.
    if let Some(remedy) = attempt.conflicts.remedy() {
        return print_paragraph(&format!(
            "A merge cannot run a migration on the other branch's rows, so {remedy}."
        ));
    }

    let mut terminal = Terminal::new();
    // A line without spans is blank. The numbers are the indentation of continuation lines.
    terminal.line(0, [])?;
    terminal.paragraph(
        0,
        Style::Plain,
        "Only you can know the right result. The choices are:",
    )?;
    terminal.paragraph(
        4,
        Style::Plain,
        "- Correct the conflicting rows on one side, and try again.",
    )?;
    if attempt.conflicts.has_two_values() {
        terminal.paragraph(4, Style::Plain, CHOICE_BY_COLUMN)?;
    }
    for on_conflict in ["ours", "theirs"] {
        let choice = Attempt::with_rules(session, attempt.policy_with(on_conflict), preview)?;
        if choice.succeeds {
            let rules = added_options(given, &choice.policy);
            let our_losses = choice.conflicts.count(Resolution::Replaced);
            let their_losses = choice.conflicts.count(Resolution::Omitted);
            let text = format!(
                "- Add {rules}--on-conflict {on_conflict}, which discards {our_losses} of our changes and \
                 {their_losses} of theirs. --dry-run lists them."
            );
            terminal.paragraph(4, Style::Plain, &text)?;
        }
    }
    terminal.flush()
}

fn print_paragraph(text: &str) -> Result {
    let mut terminal = Terminal::new();
    terminal.line(0, [])?;
    terminal.paragraph(0, Style::Plain, text)?;
    terminal.flush()
}

/// An option that we advise the user to add.
struct AdvisedOption {
    /// The option as it is typed in a shell.
    text: String,
    /// What the option does or assumes.
    meaning: &'static str,
}

/// Returns an option for each rule that `advised` has beyond the given ones.
fn added_rules(given: &Policy, advised: &Policy) -> Vec<AdvisedOption> {
    // A search only appends rules, so the given ones come first.
    advised.rules[given.rules.len()..]
        .iter()
        .map(|(target, rule)| {
            let meaning = MEANINGS.iter().find(|(word, _)| rule.starts_with(word));
            AdvisedOption {
                text: format!("--rule {}", quote(&format!("{target}={rule}"))),
                meaning: meaning.map_or("", |(_, meaning)| meaning),
            }
        })
        .collect()
}

/// Returns the options of [`added_rules`] as one text, with a space after each.
fn added_options(given: &Policy, advised: &Policy) -> String {
    added_rules(given, advised)
        .into_iter()
        .map(|option| option.text + " ")
        .collect()
}

/// Prints what the added options mean and lose, and then the running command with them. It prints
/// no command if the losses are too many to list.
fn print_command(given: &Policy, working: &Attempt) -> Result {
    let mut added = added_rules(given, &working.policy);
    // Options with the same meaning become adjacent, and share one paragraph below.
    added.sort_by_key(|option| option.meaning);

    let mut terminal = Terminal::new();
    terminal.line(0, [])?;
    for group in added.chunk_by(|one, next| one.meaning == next.meaning) {
        let options = Vec::from_iter(group.iter().map(|option| option.text.as_str())).join(" ");
        terminal.paragraph(4, Style::Plain, &format!("{options} {}", group[0].meaning))?;
    }
    terminal.flush()?;
    let losses = &working.conflicts;
    if losses.0.len() > MAX_LISTED {
        return print_paragraph(&format!(
            "These options would lose or change {} rows. Read them with --dry-run first.",
            losses.0.len()
        ));
    }
    losses.print(
        Some("These options would lose the following values:"),
        ConflictState::Resolved,
    )?;
    terminal.paragraph(0, Style::Plain, "If that is right, run:")?;
    terminal.flush()?;

    // Print the command, and break its lines with backslashes so that it can be pasted.
    let arguments = std::env::args_os()
        .skip(1)
        .map(|word| quote(&word.to_string_lossy()));
    let mut line = "  maniac".to_owned();
    for word in arguments.chain(added.into_iter().map(|option| option.text)) {
        // Leave three columns: a space before the word, and a space and a backslash after it.
        if width_of(&line) + width_of(&word) + 3 > terminal.width {
            writeln!(stdout(), "{line} \\")?;
            line = "   ".into();
        }
        line = format!("{line} {word}");
    }
    writeln!(stdout(), "{line}")?;
    Ok(())
}

/// Quotes a word for a POSIX shell.
fn quote(word: &str) -> String {
    let is_safe = |letter: char| letter.is_alphanumeric() || "-_./=:+,@".contains(letter);
    if !word.is_empty() && word.chars().all(is_safe) {
        word.to_owned()
    } else if word.contains(['"', '$', '`', '\\', '!']) {
        format!("'{}'", word.replace('\'', r"'\''"))
    } else {
        format!("\"{word}\"")
    }
}
