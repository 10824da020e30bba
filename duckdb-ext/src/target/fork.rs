//! A table of a mirror as it stays for the mirror of another branch, and the names of what that is made of.

#[derive(Clone, Debug, PartialEq)]
pub struct Fork {
    /// The schema of the mirror that has the table.
    pub schema: String,
    /// No other fork has it in a schema of that name.
    pub number: i64,
    /// How many rows the table had.
    pub rows: u64,
}

impl Fork {
    /// In the table's schema: the rows, but for those that changed since.
    pub fn unchanged(&self) -> String {
        format!("_maniac_fork_{}", self.number)
    }

    /// In the table's schema: those that changed since, as they were.
    pub fn kept(&self) -> String {
        format!("_maniac_kept_{}", self.number)
    }

    /// In the branch's schema: the branch's own rows. While it is there, the fork is in use.
    pub fn own(&self) -> String {
        format!("_maniac_own_{}_{}", self.number, self.schema)
    }
}
