//! Implements the functions for clones. `catalog` describes each of them.

use std::cell::RefCell;
use std::time::Duration;

use maniac_base::duration;
use maniac_sync::{Location, Origin, Transfer};
use rusqlite::Result;
use rusqlite::functions::Context;

use super::caller::{optional, should_continue, with_own_transaction};
use super::progress::Progress;
use super::transfer::check_is_path;
use crate::apply::{Options, Summary};
use crate::connection::with_database_of;
use crate::errors::{VfsError, invalid_call, sql};
use crate::sync;
use crate::vfs::PROCESS;

const MIN_INTERVAL: Duration = Duration::from_millis(10);

fn progress(verb: &'static str) -> impl Fn(u64, u64) {
    let bar = RefCell::new(Progress::new(verb));
    move |done, total| bar.borrow_mut().report(done, total)
}

pub fn clone(context: &Context<'_>) -> Result<i64> {
    let (url, path, options): (String, String, _) = (context.get(0)?, context.get(1)?, optional(context, 2)?);
    check_is_path(&path).map_err(sql)?;
    let location = Location::new(&url, &options.unwrap_or_default()).map_err(sql)?;
    let version =
        maniac_sync::clone(&PROCESS, location, path.as_ref(), &should_continue(context)?, &progress("cloned"));
    Ok(version.map_err(sql)?.0 as i64)
}

pub fn pull(context: &Context<'_>) -> Result<String> {
    let (words, renames) = (optional(context, 0)?, optional(context, 1)?);
    with_own_transaction(context, "maniac_pull", |db, should_continue| {
        let (options, store, progress) = (
            Options::parse(words.as_deref(), true)?.with_renames(renames.as_deref())?,
            sync::store_of(db)?,
            progress("pulled"),
        );
        let origin = Origin::open(&PROCESS, &store, Location::of(&store)?, should_continue, &progress)?;
        let mut summary = sync::pull(db, &origin, &options, should_continue)?;
        let Transfer { commits, bytes } = origin.transfer();
        summary.0.extend([("fetched", commits.into()), ("bytes", bytes.into())]);
        Ok(summary.to_json())
    })
}

pub fn push(context: &Context<'_>) -> Result<String> {
    let (url, options) = (optional(context, 0)?, optional(context, 1)?);
    if url.is_none() && options.is_some() {
        return Err(invalid_call("maniac_push takes options only together with a URL"));
    }
    with_own_transaction(context, "maniac_push", |db, should_continue| {
        let (store, progress) = (sync::store_of(db)?, progress("pushed"));
        let location = url
            .as_ref()
            .map_or_else(|| Location::of(&store), |url| Location::new(url, &options.unwrap_or_default()))?;
        let origin = Origin::open(&PROCESS, &store, location, should_continue, &progress)?;
        if url.is_some() {
            origin.adopt()?;
        }
        let pushed = origin.push()?;
        Ok(Summary(vec![("pushed", pushed.into()), ("bytes", origin.transfer().bytes.into())]).to_json())
    })
}

pub fn background(context: &Context<'_>) -> Result<Option<String>> {
    let (interval, words) = (optional(context, 0)?, optional(context, 1)?);
    with_own_transaction(context, "maniac_sync", |db, _| {
        let options = Options::parse(words.as_deref(), true)?;
        if options.is_dry_run {
            return Err(VfsError::input("maniac_sync has no dry run; use maniac_pull('dry run')"));
        }
        let parse = |text: &String| duration::parse_option("interval", text, MIN_INTERVAL).map_err(VfsError::input);
        let thread = interval.as_ref().map(|text| sync::start(db, parse(text)?, options)).transpose()?;
        drop(with_database_of(db, |database| Ok(std::mem::replace(&mut database.background_sync, thread)))?);
        Ok(interval)
    })
}
