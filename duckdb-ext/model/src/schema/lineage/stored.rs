//! Reads a stored lineage, also that of a release without records. See docs/format.md.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer};

use super::Lineage;
use super::record::Record;
use super::slots::Slots;

/// The fields of a [`Lineage`], followed by those from which its records are made if it has none.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredLineage {
    is_started: bool,
    records: BTreeMap<String, Record>,
    slots: Slots,
    waiting: BTreeSet<String>,
    renamed: BTreeMap<String, String>,
    lost: BTreeSet<String>,
    suspects: BTreeMap<String, String>,
    renamed_exclusions: BTreeMap<String, String>,
    mask_key: Option<String>,

    tables: BTreeMap<String, Vec<String>>,
    types: BTreeMap<String, Vec<String>>,
    withholdings: BTreeMap<String, Withholding>,
    appended: BTreeMap<String, usize>,
}

#[derive(Default, Deserialize)]
struct Withholding {
    columns: Vec<String>,
    dropped: Vec<String>,
}

impl<'de> Deserialize<'de> for Lineage {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Lineage, D::Error> {
        let mut stored = StoredLineage::deserialize(deserializer)?;
        if !stored.tables.is_empty() {
            stored.is_started = true;
            let present = stored.tables.keys();
            let present = present.filter(|name| !stored.lost.contains(*name));
            stored.slots = Slots::unknown(present.cloned());
        }
        for (name, columns) in stored.tables {
            let withholding = stored.withholdings.remove(&name).unwrap_or_default();
            let record = Record {
                columns,
                types: stored.types.remove(&name).unwrap_or_default(),
                waiting: withholding.columns,
                dropped: withholding.dropped,
                appended: stored.appended.remove(&name).unwrap_or_default(),
                ..Record::default()
            };
            stored.records.insert(name, record);
        }
        Ok(Lineage {
            is_started: stored.is_started,
            records: stored.records,
            slots: stored.slots,
            waiting: stored.waiting,
            renamed: stored.renamed,
            lost: stored.lost,
            suspects: stored.suspects,
            renamed_exclusions: stored.renamed_exclusions,
            mask_key: stored.mask_key,
        })
    }
}
