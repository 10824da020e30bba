//! Queries the mirrors of several branches together.

mod all_branches;
mod difference;

pub use all_branches::AllBranchesQuery;
pub use difference::BranchDifference;
mod view_difference;
