//! Implements the functions that need no store. `catalog` describes each of them.

use super::call::Call;
use crate::errors::VfsResult;
use crate::last_error::{id_of, message};
use crate::vfs;

pub(crate) fn version(_: &Call<'_>) -> VfsResult<String> {
    Ok(env!("CARGO_PKG_VERSION").to_owned())
}

pub(crate) fn last_error(call: &Call<'_>) -> VfsResult<Option<String>> {
    Ok(message(id_of(call.db)))
}

pub(crate) fn default_vfs(_: &Call<'_>) -> VfsResult<String> {
    Ok(vfs::become_default()?.to_owned())
}
