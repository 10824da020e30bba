//! Checks options without opening anything, for the extension and for `maniac serve --check`.

use super::document::Document;
use super::options::{OptionError, Options, Scope};
use super::tier_rules::TierRules;

/// The tenants' threads take connections, of which half remain for other mirrors.
const MAX_TENANT_THREADS: u32 = 16;

type Checked = Result<(), OptionError>;

fn refuse(key: &str, message: impl Into<String>) -> Checked {
    Err(OptionError::new(key, message))
}

impl Options {
    /// Checks the values and their combination.
    ///
    /// # Errors
    /// Returns the first option that is refused.
    pub fn validate(&self, scope: Scope) -> Checked {
        if self.ingestion.batch_size == Some(0) {
            return refuse("ingestion.batch_size", "0 is too small: give 1 or more");
        }
        match scope {
            Scope::Mirror => self.check_single_mirror()?,
            Scope::Tenants => self.validate_tenants()?,
        }
        self.check_lake()?;
        self.check_tiers()
    }

    /// Returns the first key of a section that is given, apart from a switch that is off.
    fn first_key_in(&self, section: &str) -> Option<String> {
        let mut given = self.clone();
        if given.tiers.tiered == Some(false) {
            given.tiers.tiered = None;
        }
        if given.maintenance.iceberg == Some(false) {
            given.maintenance.iceberg = None;
        }
        given
            .keys()
            .into_iter()
            .find(|key| key.starts_with(&format!("{section}.")))
    }

    /// Refuses the options that only a set of tenants can have.
    fn check_single_mirror(&self) -> Checked {
        match self.first_key_in("tenants") {
            Some(key) => refuse(
                &key,
                "only a set of tenants has this option: call maniac_attach_all",
            ),
            None => Ok(()),
        }
    }

    /// Runs the checks of [`Options::validate`] that concern tenants, and need no target.
    ///
    /// # Errors
    /// Returns the first option that is refused.
    pub fn validate_tenants(&self) -> Checked {
        if let Some(key) = self.first_key_in("tiers") {
            return refuse(&key, "a tenant cannot have tiers: leave this option out");
        }
        for (key, is_given) in [
            ("mirror.base_mirror", self.mirror.base_mirror.is_some()),
            ("mirror.store_dir", self.mirror.store_dir.is_some()),
            ("mirror.routing", self.mirror.routing == Some(true)),
        ] {
            if is_given {
                return refuse(key, "a tenant cannot have this option: leave it out");
            }
        }
        if self.tenants.branches.is_some() && self.mirror.branch.is_some() {
            return refuse(
                "tenants.branches",
                "this makes a tenant of each branch, so leave branch out",
            );
        }
        let threads = self.tenant_threads();
        if !(1..=MAX_TENANT_THREADS).contains(&threads) {
            let message = format!("{threads} is out of range: give 1 to {MAX_TENANT_THREADS}");
            return refuse("tenants.threads", message);
        }
        if let Some(path) = &self.tenants.tenant_config
            && !(path.contains(Options::TENANT_PLACEHOLDER) && Document::is_path(path))
        {
            return refuse(
                "tenants.tenant_config",
                "must be a path such as 'configs/{tenant}.toml'",
            );
        }
        Ok(())
    }

    /// Refuses maintenance options without a lake, and two targets for a mirror that is not tiered.
    fn check_lake(&self) -> Checked {
        if self.mirror.lake.is_none() {
            return match self.first_key_in("maintenance") {
                Some(key) => refuse(
                    &key,
                    "only a mirror in a DuckLake has this option: give lake := '...' too",
                ),
                None => Ok(()),
            };
        }
        // Only a tiered mirror needs both: the database for its hot tier, and the lake.
        if self.mirror.database.is_some() && !self.is_tiered() {
            return refuse(
                "mirror.database",
                "lake := and database := name two targets; give one of them",
            );
        }
        Ok(())
    }

    /// Refuses tiering options on a mirror that is not tiered, and checks those of one that is.
    fn check_tiers(&self) -> Checked {
        if !self.is_tiered() {
            return match self.first_key_in("tiers") {
                Some(key) => refuse(
                    &key,
                    "only a tiered mirror has this option: give tiered := true too",
                ),
                None => Ok(()),
            };
        }
        if self.mirror.lake.is_none() {
            return refuse("tiers.tiered", "tiers need a lake: give lake := '...' too");
        }
        if self.mirror.base_mirror.is_some() {
            return refuse(
                "mirror.base_mirror",
                "a tiered mirror cannot have this option: omit it, or the tiers",
            );
        }
        // Only the errors matter here. The lake's batch interval merely sets a default, so it is
        // omitted.
        TierRules::new(self, None)?;
        Ok(())
    }
}
