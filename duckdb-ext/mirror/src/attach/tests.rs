//! Checks the plan of an attach without DuckDB.
//!
//! A case is a list of words, each of which changes one fact or one option. Without any, a mirror
//! in the native database `db` has the source's commit, and the call gives no option.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{Presence, Version};
use maniac_model::config::{Attachment, Options, TierRules};
use maniac_model::schema::{Mapping, Mappings, OnMismatch, Selection, TimeZone};
use maniac_model::source::Identity;
use maniac_sink::Target;
use maniac_sink::state::StateRow;
use maniac_sink::tiered::TierLink;

use super::found::{Found, Stored, StoredState};
use super::inspection::Occasion;
use super::plan::{AttachPlan, Outcome, Reopening, TierChange, decide};
use super::predecessor::Predecessor;
use super::refusal::Refusal;
use super::request::Request;
use crate::definition::Definition;
use crate::options::MirrorOptions;
use crate::role::Role;

const APPLIED: Version = Version(5);

/// The facts and the request of one case.
struct Case {
    found: Found,
    target: Target,
    role: Role,
    source: Identity,
    options: MirrorOptions,
    occasion: Occasion,
}

fn target(database: &str) -> Target {
    let kind = if database == "lake" {
        "ducklake"
    } else {
        "duckdb"
    };
    Target::for_reading(database, "shop", kind)
}

fn state_row(attachment: &Attachment) -> StateRow {
    StateRow {
        store: "store".into(),
        version: APPLIED,
        on_mismatch: OnMismatch::Null,
        selection: Selection {
            tables: vec!["stored".into()],
            ..Selection::default()
        },
        attachment_json: Some(serde_json::to_string(attachment).unwrap()),
        ..StateRow::default()
    }
}

fn attachment(generation: u32, is_tier: bool) -> Attachment {
    let mut attachment = Attachment {
        source: "/shop.maniac".into(),
        generation,
        ..Attachment::default()
    };
    attachment.options.tiers.tiered = Some(is_tier);
    attachment
}

/// Returns a schema of the mirror, whose definition has the given number.
fn schema(database: &str, attachment: Attachment, number: u64) -> Predecessor {
    Predecessor {
        target: target(database),
        state: state_row(&attachment),
        is_lake_tier: database == "lake" && attachment.options.is_tiered(),
        attachment,
        other_process: None,
        definition: Definition {
            number,
            version: APPLIED.0,
            ..Definition::default()
        },
    }
}

/// Returns a mirror in a third database that is further ahead, and excludes a column.
fn stricter_schema() -> Predecessor {
    let mut other = schema("other", attachment(0, false), 1);
    let mapping = Mapping {
        exclude: vec!["secret".into()],
        ..Mapping::default()
    };
    other.definition.version += 1;
    other.definition.mappings.set("users", mapping);
    let lineage = r#"{"records": {"users": {"columns": ["secret"]}}}"#;
    other.definition.lineage = serde_json::from_str(lineage).unwrap();
    other
}

fn stored_state(has: &dyn Fn(&str) -> bool, attachment: &Attachment) -> StoredState {
    let mut row = state_row(attachment);
    let mut presence = Presence::Present;
    if has("pruned") {
        presence = Presence::Unknown;
    }
    if has("restored") {
        presence = Presence::Absent { common: Version(3) };
    }
    if has("other_store") {
        row.store = "another".into();
        presence = Presence::Absent { common: Version(0) };
    }
    StoredState {
        row,
        applied: APPLIED,
        presence,
        source_head: Version(9),
        other_process: has("running").then_some(77),
        hot_version: has("unflushed").then_some(APPLIED.next()),
    }
}

fn found(has: &dyn Fn(&str) -> bool, database: &str) -> Found {
    let mut own = attachment(0, has("was_tier"));
    own.cluster = has("left_cluster").then_some(1);
    let mut found = Found {
        schema_exists: true,
        stored: Stored::Mirror(Box::new(stored_state(has, &own))),
        lacks_metadata: has("lost_files") || has("lost_state"),
        has_tier_definition: has("was_tier") && database == "lake",
        ..Found::default()
    };
    if has("empty") {
        found.stored = Stored::Nothing;
        found.has_tier_definition = false;
    }
    if has("lost_state") {
        found.stored = Stored::LostState;
    }

    let others = [
        ("successor", schema("other", attachment(1, false), 1)),
        ("stricter", stricter_schema()),
        ("its_lake", schema("lake", attachment(0, true), 1)),
        ("stale_hot", schema("db", attachment(0, true), 0)),
        ("newer_hot", schema("db", attachment(0, true), 2)),
        (
            "newer_hot_elsewhere",
            schema("other", attachment(0, true), 2),
        ),
    ];
    for (word, mut other) in others {
        other.other_process = has("other_running").then_some(78);
        if has(word) && other.target.catalog != database {
            found.schemas.push(other);
        }
    }
    if let Some(state) = found.state()
        && !found.schemas.is_empty()
    {
        let mut own = schema(database, own, if has("changed_since") { 2 } else { 1 });
        own.state = state.row.clone();
        own.other_process = state.other_process;
        found.schemas.push(own);
    }
    found
}

impl Case {
    fn of(words: &str) -> Case {
        let has = |word: &str| words.split(' ').any(|other| other == word);
        let link = || {
            let rules = TierRules::new(&Options::default(), None).unwrap();
            Arc::new(TierLink::new(rules, target("lake"), target("db")))
        };
        let (database, role) = if has("lake_tier") {
            ("lake", Role::LakeTier(link()))
        } else if has("hot_tier") {
            ("db", Role::HotTier(link()))
        } else if has("lake") {
            ("lake", Role::Whole)
        } else {
            ("db", Role::Whole)
        };
        let mut target = target(database);
        if has("utc") {
            target.time_zone = TimeZone::Utc;
        }
        Case {
            found: found(&has, database),
            target,
            role,
            source: Identity {
                store: "store".into(),
                branch_id: 0,
                branch: "main".into(),
                location: "shop.maniac".into(),
                directory: None,
                cluster: None,
                is_encrypted: false,
            },
            options: MirrorOptions {
                resync: has("resync"),
                on_mismatch: has("widen").then_some(OnMismatch::Widen),
                mappings: has("config").then(Mappings::default),
                ..MirrorOptions::default()
            },
            occasion: if has("recovery") {
                Occasion::Recovery
            } else {
                Occasion::Attach
            },
        }
    }

    fn decide(&self) -> Result<AttachPlan<'_>, Refusal<'_>> {
        let request = Request {
            target: &self.target,
            role: &self.role,
            source: &self.source,
            options: &self.options,
            occasion: self.occasion,
        };
        decide(&self.found, request)
    }

    /// Returns the steps of the plan, or the name of the refusal.
    fn describe(&self) -> String {
        let plan = match self.decide() {
            Ok(plan) => plan,
            Err(refusal) => {
                let text = format!("{refusal:?}");
                return text.split([' ', '(']).next().unwrap().to_owned();
            }
        };
        let outdated = plan.succession.iter().flat_map(|it| &it.outdated);
        let mut steps =
            Vec::from_iter(outdated.map(|schema| format!("empty {}", schema.target.catalog)));
        match plan.outcome {
            Outcome::Create => steps.push("create".into()),
            Outcome::Move { from } => steps.push(format!("move from {}", from.target.catalog)),
            Outcome::Reopen(reopening, tiers) => {
                steps.push(describe_reopening(reopening));
                steps.extend(describe_tiers(tiers));
            }
        }
        steps.join(", ")
    }
}

fn describe_reopening(reopening: Reopening<'_>) -> String {
    match reopening {
        Reopening::Resume(_) => "resume".into(),
        Reopening::Reload(_) => "reload".into(),
        Reopening::Resync { common: None, .. } => "resync".into(),
        Reopening::Resync {
            common: Some(common),
            ..
        } => format!("resync after {common}"),
        Reopening::Salvage { .. } => "salvage".into(),
    }
}

fn describe_tiers(tiers: TierChange<'_>) -> Option<String> {
    Some(match tiers {
        TierChange::None => return None,
        TierChange::Add => "add tiers".into(),
        TierChange::Leave {
            former_hot_tier: None,
        } => "leave tiers".into(),
        TierChange::Leave {
            former_hot_tier: Some(hot),
        } => format!("flush {}, leave tiers", hot.catalog),
        TierChange::Replace { former_hot_tier } => format!("flush {}", former_hot_tier.catalog),
    })
}

#[test]
fn each_outcome() {
    for (words, expected) in [
        ("empty", "create"),
        ("empty successor", "move from other"),
        ("empty hot_tier its_lake", "move from lake"),
        ("successor", "empty db, move from other"),
        ("successor restored", "empty db, move from other"),
        ("", "resume"),
        ("widen", "resume"),
        ("left_cluster", "resume"),
        ("stricter config", "resume"),
        ("hot_tier was_tier its_lake", "resume"),
        ("pruned", "reload"),
        ("resync", "resync"),
        ("resync utc pruned left_cluster", "resync"),
        ("resync restored", "resync after 3"),
        ("resync other_store", "resync after 0"),
        ("lake lost_files", "salvage"),
        ("lake lost_state resync successor", "salvage"),
        ("lake recovery utc", "resume"),
        ("lake recovery empty", "create"),
        ("lake_tier", "resume, add tiers"),
        ("lake_tier was_tier", "resume"),
        ("lake_tier was_tier unflushed", "resume"),
        ("lake_tier was_tier stale_hot", "empty db, resume"),
        ("lake_tier was_tier newer_hot", "resume"),
        (
            "lake_tier was_tier newer_hot_elsewhere",
            "resume, flush other",
        ),
        ("lake was_tier", "resume, leave tiers"),
        ("lake was_tier newer_hot", "resume, flush db, leave tiers"),
    ] {
        assert_eq!(Case::of(words).describe(), expected, "{words}");
    }
}

#[test]
fn each_refusal_and_its_remedy() {
    #[rustfmt::skip]
    let cases = [
        ("successor changed_since", "DivergedDefinition", "drop the schema"),
        ("stricter", "RevealedColumn", "excludes users.secret"),
        ("lake_tier was_tier unflushed widen", "UnflushedPolicy", "call maniac_flush"),
        ("utc", "OtherTimeZone", "resync := true"),
        ("other_store", "OtherSource", "resync := true"),
        ("restored", "LostCommit", "went back to a backup"),
        ("lake recovery restored", "LostCommit", "resync := true"),
        ("pruned left_cluster", "UnprovenCommit", "resync := true"),
        ("running", "OtherProcess", "process 77"),
        ("successor running", "OtherProcess", "changes to db.shop"),
        ("empty successor other_running", "OtherProcess", "changes to other.shop"),
        ("running resync", "OtherProcess", "maniac_detach"),
        ("lake lost_files running", "OtherProcess", "maniac_detach"),
    ];
    for (words, expected, remedy) in cases {
        let case = Case::of(words);
        assert_eq!(case.describe(), expected, "{words}");
        let refusal = case.decide().err().unwrap();
        let message = refusal.to_error(&case.target, &case.source).to_string();
        assert!(message.contains(remedy), "{words}: {message}");
    }
}

#[test]
fn omitted_options_come_from_the_target_or_from_its_predecessor() {
    for (words, tables, on_mismatch, needs_audit) in [
        ("empty", vec![], OnMismatch::default(), false),
        ("", vec!["stored"], OnMismatch::Null, true),
        ("widen", vec!["stored"], OnMismatch::Widen, false),
        ("resync", vec!["stored"], OnMismatch::Null, false),
        ("empty successor", vec!["stored"], OnMismatch::Null, false),
    ] {
        let mut case = Case::of(words);
        case.options.maintenance.keep = Some(Duration::from_secs(7));
        let plan = case.decide().unwrap();
        assert_eq!(plan.options.selection.tables, tables, "{words}");
        assert_eq!(plan.options.on_mismatch, on_mismatch, "{words}");
        assert_eq!(plan.options.maintenance.keep.as_secs(), 7, "{words}");
        assert_eq!(plan.needs_audit, needs_audit, "{words}");
    }
}

/// Returns every combination of one word from each dimension.
fn product(dimensions: &[&[&str]]) -> Vec<String> {
    let mut cases = vec![String::new()];
    for words in dimensions {
        let extend = |case: &String| Vec::from_iter(words.iter().map(|it| format!("{case} {it}")));
        cases = cases.iter().flat_map(extend).collect();
    }
    cases
}

#[test]
fn no_combination_loses_rows_unasked_or_takes_a_running_mirror() {
    let stored = ["", "empty", "lost_state", "lost_files", "running"];
    let form = ["", "was_tier", "changed_since"];
    let others = [
        "",
        "successor",
        "stricter",
        "its_lake",
        "stale_hot",
        "newer_hot",
    ];
    let target = ["", "lake", "lake_tier", "hot_tier"];
    let options = ["", "resync", "config", "utc", "widen unflushed", "recovery"];
    let source = [
        "",
        "pruned",
        "pruned left_cluster",
        "restored",
        "other_store",
    ];

    let mut seen = BTreeSet::new();
    for words in product(&[&stored, &form, &others, &target, &options, &source]) {
        let case = Case::of(&words);
        let description = case.describe();
        seen.extend(description.split([' ', ',']).map(str::to_owned));
        let Ok(plan) = case.decide() else {
            assert!(case.found.state().is_some(), "{words}: {description}");
            continue;
        };

        let other_process = case.found.state().and_then(|state| state.other_process);
        assert_eq!(other_process, None, "{words}");

        // Only a target that inherits may be emptied, and never the schema that it inherits from.
        let mut is_emptied = false;
        if let Some(succession) = &plan.succession {
            let empties = |target| succession.outdated.iter().any(|it| it.is_in(target));
            assert!(!empties(&succession.newest.target), "{words}");
            is_emptied = empties(&case.target);
        }
        let Outcome::Reopen(reopening, tiers) = plan.outcome else {
            assert_eq!(is_emptied, case.found.has_mirror(), "{words}");
            continue;
        };
        assert!(!is_emptied && case.found.has_mirror(), "{words}");

        // Afterwards, exactly a lake tier stores the definition of a tiered mirror.
        let has_tier_definition = match tiers {
            TierChange::Add => true,
            TierChange::Leave { .. } => false,
            TierChange::None | TierChange::Replace { .. } => case.found.has_tier_definition,
        };
        assert_eq!(has_tier_definition, case.role.is_lake_tier(), "{words}");

        let Some(state) = case.found.state() else {
            assert!(matches!(reopening, Reopening::Salvage { .. }), "{words}");
            continue;
        };
        let is_lost = matches!(state.presence, Presence::Absent { .. });
        assert!(case.options.resync || !is_lost, "{words}");
        let can_continue = state.presence == Presence::Present
            && !case.options.resync
            && !case.found.lacks_metadata;
        let continues = matches!(reopening, Reopening::Resume(_));
        assert_eq!(continues, can_continue, "{words}");
    }

    let outcomes = "create move empty resume reload resync salvage add leave flush";
    let refusals = "DivergedDefinition RevealedColumn UnflushedPolicy OtherTimeZone OtherSource \
                    LostCommit UnprovenCommit OtherProcess";
    for word in outcomes.split(' ').chain(refusals.split(' ')) {
        assert!(seen.contains(word), "no case has {word}");
    }
}
