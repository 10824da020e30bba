use super::*;
use crate::schema::Pairs;
use crate::source::{SourceColumn, SourceTable};

fn orders() -> MirrorTable {
    let column = |(name, declared): (&str, &str)| SourceColumn {
        name: name.into(),
        declared: declared.to_string(),
        default: None,
    };
    let columns = [
        ("id", "INTEGER"),
        ("status", "TEXT"),
        ("note", "BLOB"),
        ("created", "DATETIME"),
    ]
    .map(column);
    let table = SourceTable {
        name: "orders".into(),
        columns: columns.into(),
        key: vec![0],
        key_is_rowid: true,
        is_virtual: false,
        schema_rowid: 0,
    };
    MirrorTable::of_source(&table, &mut Names::default(), &Names::default())
}

fn pairs(pairs: &[(&str, &str)]) -> Pairs {
    Pairs(
        pairs
            .iter()
            .map(|(name, text)| (name.to_string(), text.to_string()))
            .collect(),
    )
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

/// The names of the mapped table's columns, or the key that is to blame.
fn shown(mapping: &Mapping, read: &[&str], in_lake: bool) -> Result<Vec<String>, String> {
    let mut table = orders();
    let read = read.iter().map(Name::from).collect();
    let applied = map_table(mapping, &mut table, &read, &Names::of_columns(in_lake));
    applied.map_err(|error| error.key)?;
    Ok(table
        .projection
        .unwrap()
        .outputs
        .iter()
        .map(|column| column.name.to_string())
        .collect())
}

#[test]
fn columns_are_chosen_renamed_and_computed() {
    let all = Mapping::default();
    assert_eq!(
        shown(&all, &[], false).unwrap(),
        ["id", "status", "note", "created"]
    );
    let mapping = Mapping {
        exclude: names(&["NOTE"]),
        rename: pairs(&[("id", "order_id")]),
        computed: pairs(&[("day", "created::DATE"), ("Status", "upper(status)")]),
        ..Mapping::default()
    };
    assert_eq!(
        shown(&mapping, &["created"], false).unwrap(),
        ["order_id", "Status", "created", "day"]
    );
    let few = Mapping {
        columns: names(&["s*"]),
        ..Mapping::default()
    };
    assert_eq!(
        shown(&few, &[], false).unwrap(),
        ["id", "status"],
        "the key is always there"
    );
}

#[test]
fn mapping_errors_name_their_key() {
    let refused = [
        (
            Mapping {
                columns: names(&["statsu"]),
                ..Mapping::default()
            },
            "columns",
        ),
        (
            Mapping {
                exclude: names(&["*x", "nota"]),
                ..Mapping::default()
            },
            "exclude_columns",
        ),
        (
            Mapping {
                exclude: names(&["ID"]),
                ..Mapping::default()
            },
            "exclude_columns",
        ),
        (
            Mapping {
                rename: pairs(&[("nota", "n")]),
                ..Mapping::default()
            },
            "rename.nota",
        ),
        (
            Mapping {
                rename: pairs(&[("id", "status")]),
                ..Mapping::default()
            },
            "rename.id",
        ),
        (
            Mapping {
                rename: pairs(&[("id", "")]),
                ..Mapping::default()
            },
            "rename.id",
        ),
        (
            Mapping {
                exclude: names(&["note"]),
                rename: pairs(&[("note", "n")]),
                ..Mapping::default()
            },
            "rename.note",
        ),
        (
            Mapping {
                computed: pairs(&[("ID", "1")]),
                ..Mapping::default()
            },
            "computed.ID",
        ),
        (
            Mapping {
                computed: pairs(&[("a", "1"), ("A", "2")]),
                ..Mapping::default()
            },
            "computed.a",
        ),
    ];
    for (mapping, key) in refused {
        assert_eq!(
            shown(&mapping, &[], false),
            Err(key.to_string()),
            "{mapping:?}"
        );
    }
    let reserved = Mapping {
        computed: pairs(&[("row_id", "1")]),
        ..Mapping::default()
    };
    assert_eq!(
        shown(&reserved, &[], true),
        Err("computed.row_id".to_string())
    );
    assert!(shown(&reserved, &[], false).is_ok());
}

#[test]
fn only_needed_columns_have_types_of_their_own() {
    let mapping = Mapping {
        columns: names(&["status"]),
        ..Mapping::default()
    };
    let mut table = orders();
    map_table(
        &mapping,
        &mut table,
        &[Name::from("created")].into(),
        &Names::default(),
    )
    .unwrap();
    let types: Vec<String> = table.types().iter().map(ToString::to_string).collect();
    assert_eq!(types, ["BIGINT", "VARCHAR", "VARCHAR", "TIMESTAMP"]);
    // A column that was not requested makes no difference.
    let before = table.clone();
    table.columns.remove(2);
    map_table(
        &mapping,
        &mut table,
        &[Name::from("created")].into(),
        &Names::default(),
    )
    .unwrap();
    assert!(table.has_same_output(&before));
    map_table(&mapping, &mut table, &BTreeSet::new(), &Names::default()).unwrap();
    assert!(!table.has_same_output(&before));
}
