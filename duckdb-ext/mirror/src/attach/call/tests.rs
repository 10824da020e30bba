//! Checks which stored schemas a call resumes, and when that is a move.

use maniac_model::config::{Attachment, Options};

use super::existing::{Candidate, Existing};
use super::given::Call;
use crate::stored::Database;

/// Parses a schema such as `lake tier 1`: its database, and then its properties. A database whose
/// name begins with `lake` is one, and a number is the generation.
fn candidate(text: &str) -> Candidate {
    let mut words = text.split(' ');
    let name = words.next().unwrap();
    let kind = if name.starts_with("lake") {
        "ducklake"
    } else {
        "duckdb"
    };
    let mut database = Database::for_test(name, kind);
    let mut attachment = Attachment {
        source: "/shop.maniac".into(),
        ..Attachment::default()
    };
    for word in words {
        match word {
            "tier" => attachment.options.tiers.tiered = Some(true),
            "moved" => attachment.moved_to = Some("elsewhere".into()),
            "read_only" => database.is_read_only = true,
            generation => attachment.generation = generation.parse().unwrap(),
        }
    }
    Candidate {
        database,
        name: "shop".into(),
        attachment: Some(attachment),
    }
}

/// Returns the databases and the generation of a call that names some databases, or its error.
fn resolve(schemas: &str, given: &str) -> String {
    let mut call = Call::default();
    let mut named = Options::default();
    for word in given.split_whitespace() {
        match word {
            "move" => call.arguments.call.may_move = Some(true),
            lake if lake.starts_with("lake") => named.mirror.lake = Some(lake.into()),
            database => named.mirror.database = Some(database.into()),
        }
    }
    let candidates = schemas.split(", ").map(candidate).collect();
    let existing = match Existing::choose(candidates, &named) {
        Ok(existing) => existing.unwrap(),
        Err(error) => return error.to_string(),
    };

    let options = if named == Options::default() {
        &existing.attachment.options
    } else {
        &named
    };
    let homes = [&options.mirror.database, &options.mirror.lake];
    let homes = Vec::from_iter(homes.into_iter().flatten().cloned()).join(" and ");
    match existing.generation_in(options, &call) {
        Ok(generation) => format!("{homes}, generation {generation}"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn a_call_resumes_the_newest_generation_or_names_the_obstacle() {
    #[rustfmt::skip]
    let cases = [
        ("db", "", "db, generation 0"),
        ("db, lake 1", "", "lake, generation 1"),
        ("db tier, lake tier", "", "db and lake, generation 0"),
        ("db, lake", "lake", "lake, generation 0"),
        ("db", "lake move", "lake, generation 1"),
        ("db, lake", "", "each of db and lake has its own mirror"),
        ("db", "lake", "this call would continue it only in lake"),
        ("db moved", "", "has moved to elsewhere"),
        ("db moved", "move", "has moved to elsewhere"),
        ("db read_only", "lake move", "is attached read-only"),
    ];
    for (schemas, given, expected) in cases {
        let outcome = resolve(schemas, given);
        assert!(outcome.contains(expected), "{schemas}; {given}: {outcome}");
    }
}
