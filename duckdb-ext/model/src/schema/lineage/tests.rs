use super::*;
use crate::source::{SourceColumn, TableChange};

/// Returns a table with the key `id`, and these columns of text.
fn table(schema_rowid: i64, name: &str, columns: &str) -> SourceTable {
    let column = |name: &str| SourceColumn {
        name: name.into(),
        declared: "TEXT".to_owned(),
        default: None,
    };
    let names = ["id"].into_iter().chain(columns.split(' '));
    SourceTable {
        name: name.into(),
        columns: names.map(column).collect(),
        key: vec![0],
        key_is_rowid: true,
        is_virtual: false,
        schema_rowid,
    }
}

fn users() -> SourceTable {
    table(1, "users", "name password")
}

fn orders() -> SourceTable {
    table(2, "orders", "item")
}

/// The definition of a mirror of [`users`] and [`orders`].
#[derive(Default)]
struct Mirror {
    lineage: Lineage,
    mappings: Mappings,
    selection: Selection,
    admit: Vec<String>,
}

impl Mirror {
    fn without_passwords() -> Mirror {
        let mut mirror = Mirror::default();
        let mapping = Mapping {
            exclude: vec!["password".to_owned()],
            ..Mapping::default()
        };
        mirror.mappings.set("users", mapping);
        mirror.start()
    }

    fn without_users() -> Mirror {
        let mut mirror = Mirror::default();
        mirror.selection.exclude = vec!["users".to_owned()];
        mirror.start()
    }

    fn start(mut self) -> Mirror {
        self.lineage = Lineage::start(&self.selection, &[users(), orders()], &self.lineage);
        self
    }

    fn follow(&mut self, tables: &[SourceTable], renames: &[TableChange]) {
        let rules = AdmissionRules {
            selection: &self.selection,
            admit: &self.admit,
        };
        let next = NextSchema {
            renames,
            ..NextSchema::of(tables)
        };
        self.lineage.follow(&mut self.mappings, rules, next);
    }

    fn waiting(&self) -> Vec<String> {
        let tables = self.lineage.waiting_tables().map(str::to_owned);
        let columns = self.lineage.waiting_columns();
        let columns = columns.map(|(table, column)| format!("{table}.{column}"));
        tables.chain(columns).collect()
    }

    fn is_held_back(&self, table: &str) -> bool {
        self.lineage.held_back(&self.mappings, table).is_some()
    }
}

fn migrated() -> [SourceTable; 3] {
    [
        users(),
        table(2, "orders", "item note"),
        table(3, "coupons", "code"),
    ]
}

#[test]
fn a_concealed_column_lets_tables_and_columns_wait_until_they_are_admitted() {
    let mut mirror = Mirror::without_passwords();
    mirror.follow(&migrated(), &[]);
    assert_eq!(mirror.waiting(), ["coupons", "orders.note"]);

    mirror.lineage.admit(&["orders.*".to_owned()], &migrated());
    mirror.follow(&migrated(), &[]);
    assert_eq!(mirror.waiting(), ["coupons"]);
}

#[test]
fn no_pattern_admits_a_column_that_may_be_a_renamed_secret() {
    let mut mirror = Mirror::without_passwords();
    let tables = [table(1, "users", "name pw"), orders()];
    mirror.follow(&tables, &[]);

    mirror.lineage.admit(&["*".to_owned()], &tables);
    assert_eq!(mirror.waiting(), ["users.pw"]);

    mirror.lineage.admit(&["users.pw".to_owned()], &tables);
    assert!(mirror.waiting().is_empty());
}

#[test]
fn an_excluded_table_lets_only_tables_wait() {
    let mut mirror = Mirror::without_users();
    mirror.follow(&migrated(), &[]);
    assert_eq!(mirror.waiting(), ["coupons"]);
}

#[test]
fn nothing_waits_in_a_mirror_that_conceals_nothing_or_admits_all() {
    let mut admitting = Mirror::without_passwords();
    admitting.admit = vec!["*".to_owned()];
    for mut mirror in [Mirror::default().start(), admitting] {
        mirror.follow(&migrated(), &[]);
        assert!(mirror.waiting().is_empty());
    }
}

#[test]
fn a_mapping_follows_a_rotation_and_the_new_table_is_held_back() {
    let mut mirror = Mirror::without_passwords();
    let archive = table(1, "archive", "name password");
    let rename = TableChange {
        before: Some("users".into()),
        after: Some(archive.clone()),
    };
    mirror.follow(
        &[archive, orders(), table(3, "users", "name password")],
        &[rename],
    );
    assert!(!mirror.mappings.shows("archive", "password"));
    assert!(mirror.is_held_back("users"));
}

#[test]
fn a_swap_without_proof_holds_the_table_back_that_may_have_the_secret() {
    let swapped = [
        table(1, "orders", "name password"),
        table(2, "users", "item"),
    ];
    for mut mirror in [Mirror::without_passwords(), Mirror::without_users()] {
        mirror.follow(&swapped, &[]);
        assert!(mirror.is_held_back("orders"));
    }
}

#[test]
fn lower_rowids_after_a_vacuum_raise_no_doubt() {
    let mut mirror = Mirror::without_passwords();
    mirror.follow(
        &[
            table(4, "users", "name password"),
            table(5, "orders", "item"),
        ],
        &[],
    );
    mirror.follow(&[users(), orders()], &[]);
    assert!(!mirror.is_held_back("users") && !mirror.is_held_back("orders"));
}

#[test]
fn a_lineage_without_records_keeps_what_it_has_shown_and_withheld() {
    let stored = r#"{"tables": {"users": ["name", "password"], "orders": ["item", "card"]},
        "withholdings": {"orders": {"columns": ["card"], "dropped": []}}}"#;
    let mut mirror = Mirror::without_passwords();
    mirror.lineage = serde_json::from_str(stored).unwrap();

    mirror.follow(&[users(), table(2, "orders", "item card")], &[]);

    assert_eq!(mirror.waiting(), ["orders.card"]);
    assert!(!mirror.is_held_back("users") && !mirror.is_held_back("orders"));
    let written = serde_json::to_string(&mirror.lineage).unwrap();
    assert_eq!(mirror.lineage, serde_json::from_str(&written).unwrap());
}
