//! The lake of a tiered mirror while `maniac_attach` makes it: it comes first, and the hot half begins with what it has.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::apply::{Applier, Choices, Occasion};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::instance::Instance;
use crate::load::copy::Tally;
use crate::mirror::{self, Mirror, Settings};
use crate::target::new_owner;
use crate::target::tiering::Link;

/// A flush takes whatever there is, as far as memory goes.
pub const SETTINGS: Settings =
    Settings { batch_size: 1_000_000, batch_timeout: Some(Duration::ZERO), direct_writes: false };

/// It is detached again unless it is started.
pub struct LakeHalf {
    mirror: Arc<Mirror>,
    applier: Option<Applier>,
    is_started: bool,
}

impl LakeHalf {
    pub fn new(mirror: &Arc<Mirror>) -> LakeHalf {
        LakeHalf { mirror: mirror.clone(), applier: None, is_started: false }
    }

    /// Attaches it with the choices of the call. What these leave open, the hot half is to have as the lake has it.
    pub fn attach(
        &mut self,
        instance: &Instance,
        link: &Link,

        choices: &mut Choices,
        progress: &dyn Fn(&str, Arc<Tally>),
    ) -> Result<()> {
        let Mirror { source, target, turn, .. } = &*self.mirror;
        let (selection, config, session) =
            (choices.selection.clone(), choices.config.clone(), instance.sessions.lease()?);
        let config = config.map(|config| Config { tables: config.tables.without_histories(), ..config });
        let own = Choices { selection, config, over: None, link: choices.link.clone(), ..*choices };
        let (applier, attached) =
            Applier::attach(session, source.clone(), target.clone(), new_owner(), own, turn.as_deref(), progress)?;
        let applier = self.applier.insert(applier);
        // The rules may have names that the lake gets with its next flush. If they are wrong, that flush tells.
        let is_outdated = source.tables(applier.version()).ok() != Some(source.tables(source.head()?)?);
        let named = link.rules.age_by.0.iter().map(|(table, _)| ("age_by", table));
        for (parameter, table) in named.chain(link.rules.warm_up.0.iter().map(|(table, _)| ("warm_up", table))) {
            if !is_outdated && !attached.iter().any(|known| known.table.eq_ignore_ascii_case(table)) {
                let known: Vec<&str> = attached.iter().map(|known| known.table.as_str()).collect();
                return Err(Error::input(format!(
                    "{parameter}: the mirror has no table {table}, only {}",
                    known.join(", ")
                )));
            }
        }
        (choices.selection, choices.on_mismatch) =
            (applier.terms().selection.clone(), Some(applier.terms().on_mismatch));
        let _turn = turn.as_deref().map(Mutex::lock);
        // A mirror that was no tiered one may have left its version to its snapshots.
        applier.settle()?;
        let surveyed = applier.survey(Occasion::Call);
        if is_outdated && link.survey().is_some() { Ok(()) } else { surveyed }
    }

    pub fn start(mut self, instance: &Instance) -> Result<()> {
        self.applier.take().map_or(Ok(()), |applier| mirror::start(&instance.sessions, &self.mirror, applier))?;
        self.is_started = true;
        Ok(())
    }
}

impl Drop for LakeHalf {
    fn drop(&mut self) {
        if !self.is_started {
            let _turn = self.mirror.turn.as_deref().map(Mutex::lock);
            // The next applier finds out that this one is gone.
            drop(self.applier.take().map(Applier::detach));
            self.mirror.end();
        }
    }
}
