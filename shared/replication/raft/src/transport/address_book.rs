//! Chooses the address at which a node looks for another member.
//!
//! The log and the setting `members` may disagree, and either may be the outdated one: the log if
//! all addresses have changed at once, and the setting until this node is restarted with a new one.
//! The node therefore tries both in turn. A wrong address does no harm, because each request names
//! its receiver. See docs/design/cluster.md#membership.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use crate::membership::MemberRecord;

pub(crate) struct AddressBook {
    /// The setting `members`, which is tried first.
    configured: BTreeMap<String, String>,
    /// The members that are looked for at the address in the log.
    at_recorded_address: Mutex<BTreeSet<u64>>,
}

impl AddressBook {
    pub(crate) fn new(configured: BTreeMap<String, String>) -> AddressBook {
        AddressBook {
            configured,
            at_recorded_address: Mutex::default(),
        }
    }

    pub(crate) fn address_of(&self, id: u64, record: &MemberRecord) -> String {
        if let Some(name) = &record.name
            && let Some(address) = self.configured.get(name)
            && !self.at_recorded_address.lock().contains(&id)
        {
            return address.clone();
        }
        record.address.clone()
    }

    /// Switches to the member's other address, because it has not answered at this one.
    pub(crate) fn try_other_address(&self, id: u64) {
        let mut at_recorded_address = self.at_recorded_address.lock();
        if !at_recorded_address.remove(&id) {
            at_recorded_address.insert(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_addresses_are_tried_in_turn() {
        let book = AddressBook::new([("a".into(), "new:1".into())].into());
        let record = |name: &str| MemberRecord {
            address: "old:1".into(),
            name: Some(name.into()),
        };
        for expected in ["new:1", "old:1", "new:1"] {
            assert_eq!(book.address_of(1, &record("a")), expected);
            assert_eq!(book.address_of(2, &record("unlisted")), "old:1");
            book.try_other_address(1);
        }
    }
}
