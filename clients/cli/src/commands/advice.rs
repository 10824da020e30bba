//! Finds options that resolve the conflicts of a refused command, by trying them in previews.

use std::io::{Write, stdout};

use crate::args::Policy;
use crate::context::Session;
use crate::failure::Result;
use crate::output::conflicts::Conflicts;
use crate::output::terminal::{Style, Terminal, width_of};

const MAX_PREVIEWS: usize = 8;

/// The first word of each advised rule, and what it assumes.
const MEANINGS: [(&str, &str); 7] = [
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
        "theirs",
        "keeps the other side's values, which suits times and random values.",
    ),
];

/// Prints the running command with the options under which `preview` succeeds, or else the
/// conflicts that remain. `session` has the conflicts of the last call of `preview`.
pub fn print(
    session: &Session,
    given: &Policy,
    is_undo: bool,
    preview: &dyn Fn(&Policy) -> Result,
) -> Result {
    let (mut policy, mut working, mut remaining) = (given.clone(), None, Conflicts(Vec::new()));
    for _ in 0..MAX_PREVIEWS {
        let (works, conflicts) = (preview(&policy).is_ok(), Conflicts::read(session)?);
        let mut rules = Vec::from_iter(
            conflicts
                .rules()
                .filter(|rule| !policy.rules.contains(rule)),
        );
        rules.sort();
        rules.dedup();
        match works {
            true => working = Some(policy.clone()),
            false if policy != *given && policy.on_conflict != "theirs" => remaining = conflicts,
            false => {}
        }
        // An undo overwrites later values only if the user thinks of that.
        policy.on_conflict = match policy.on_conflict.as_str() {
            _ if !rules.is_empty() => {
                policy.rules.append(&mut rules);
                continue;
            }
            _ if working.is_some() || given.on_conflict != "abort" => break,
            "abort" => "ours".into(),
            "ours" if !is_undo => "theirs".into(),
            _ => break,
        };
    }
    if let Some(working) = working {
        return print_command(given, &working, is_undo);
    }
    remaining.0.retain(|conflict| {
        conflict["resolution"] == "aborted" && conflict["table_name"] == "sqlite_schema"
            || conflict["kind"] != "both changed"
    });
    remaining.print(
        Some("No options were found that resolve the conflicts. These would remain:"),
        false,
    )?;
    policy.on_conflict = "theirs".into();
    if is_undo && preview(&policy).is_ok() {
        let mut terminal = Terminal::new();
        terminal.paragraph(
            0,
            Style::Plain,
            "Only --on-conflict theirs succeeds. It overwrites the later changes, so read its preview first.",
        )?;
        terminal.flush()?;
    }
    Ok(())
}

fn print_command(given: &Policy, working: &Policy, is_undo: bool) -> Result {
    let mut added = Vec::from_iter(working.rules[given.rules.len()..].iter().map(
        |(target, rule)| {
            let meaning = MEANINGS
                .iter()
                .find(|(word, _)| rule.starts_with(word))
                .map_or("", |(_, meaning)| meaning);
            (
                format!("--rule {}", quote(&format!("{target}={rule}"))),
                meaning,
            )
        },
    ));
    let meaning = match (is_undo, working.on_conflict.as_str()) {
        (true, _) => {
            "keeps the later values, and undoes the rest. A counter needs --rule TABLE.COLUMN=sum."
        }
        (_, "ours") => {
            "keeps our values and loses theirs; `theirs` does the opposite. --dry-run lists the losses."
        }
        _ => "takes their values, and loses ours. --dry-run lists the losses.",
    };
    added.extend(
        (working.on_conflict != given.on_conflict)
            .then(|| (format!("--on-conflict {}", working.on_conflict), meaning)),
    );
    let mut terminal = Terminal::new();
    terminal.line(0, [])?;
    added.sort_by_key(|(option, meaning)| (!option.starts_with("--rule"), *meaning));
    for group in added.chunk_by(|one, next| one.1 == next.1) {
        let options = Vec::from_iter(group.iter().map(|(option, _)| &**option)).join(" ");
        terminal.paragraph(4, Style::Plain, &format!("{options} {}", group[0].1))?;
    }
    terminal.paragraph(0, Style::Plain, "If that is right, run:")?;
    terminal.flush()?;
    let (mut line, arguments) = (
        "  maniac".to_owned(),
        std::env::args_os()
            .skip(1)
            .map(|word| quote(&word.to_string_lossy())),
    );
    for word in arguments.chain(added.into_iter().map(|(option, _)| option)) {
        if width_of(&line) + width_of(&word) + 3 > terminal.width {
            writeln!(
                stdout(),
                "{} \\",
                std::mem::replace(&mut line, "   ".into())
            )?;
        }
        line = format!("{line} {word}");
    }
    Ok(writeln!(stdout(), "{line}")?)
}

/// Quotes a word for a POSIX shell.
fn quote(word: &str) -> String {
    if !word.is_empty()
        && word
            .chars()
            .all(|letter| letter.is_alphanumeric() || "-_./=:+,@".contains(letter))
    {
        word.to_owned()
    } else if word.contains(['"', '$', '`', '\\', '!']) {
        format!("'{}'", word.replace('\'', r"'\''"))
    } else {
        format!("\"{word}\"")
    }
}
